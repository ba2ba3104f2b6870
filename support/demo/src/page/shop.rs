//! The customers of the page.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use e2e_tests::{Clients, Service};
use serde::Deserialize;
use uuid::Uuid;

/// What a button asks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Wish {
    One,
    Hundred,
    Declined,
    Cancel,
}

/// The newest order.
#[derive(Debug, Clone, Copy)]
pub struct Newest {
    pub amount: i64,
    /// `None` until order-service has answered.
    pub id: Option<Uuid>,
    key: Uuid,
}

/// Customers who repeat a request until it is answered.
pub struct Shop {
    clients: Clients,
    promised: Mutex<BTreeSet<Uuid>>,
    newest: Mutex<Option<Newest>>,
}

impl Shop {
    pub fn new(orders: &Service) -> Self {
        Self {
            clients: Clients::new(vec![orders.url("/orders")]),
            promised: Mutex::default(),
            newest: Mutex::default(),
        }
    }

    /// The orders that order-service has promised to a customer.
    pub fn promised(&self) -> BTreeSet<Uuid> {
        lock(&self.promised).clone()
    }

    pub fn newest(&self) -> Option<Newest> {
        *lock(&self.newest)
    }

    /// Does what a button asks for, and returns before it is done.
    pub fn serve(self: &Arc<Self>, wish: Wish) {
        match wish {
            Wish::One => self.order(fastrand::i64(10..1_000) * 100),
            // The sandbox declines amounts that end in 13.
            Wish::Declined => self.order(fastrand::i64(10..1_000) * 100 + 13),
            Wish::Hundred => (0..100).for_each(|_| self.order(fastrand::i64(10..1_000) * 100)),
            Wish::Cancel => self.cancel(),
        }
    }

    fn order(self: &Arc<Self>, amount: i64) {
        let (shop, key) = (Arc::clone(self), Uuid::new_v4());
        *lock(&self.newest) = Some(Newest { amount, id: None, key });
        tokio::spawn(async move {
            // An answer against the contract is no promise; the page shows that the order has no id.
            let Ok(id) = shop.clients.order(key, Uuid::new_v4(), amount, 0).await else { return };
            lock(&shop.promised).insert(id);
            if let Some(newest) = lock(&shop.newest).as_mut().filter(|newest| newest.key == key) {
                newest.id = Some(id);
            }
        });
    }

    fn cancel(self: &Arc<Self>) {
        let Some(id) = self.newest().and_then(|newest| newest.id) else { return };
        let shop = Arc::clone(self);
        tokio::spawn(async move { shop.clients.cancel(id, 0).await });
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
