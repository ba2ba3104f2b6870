//! Places and cancels the demo's orders.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

use e2e_tests::{Clients, Service};
use serde::Deserialize;
use uuid::Uuid;

use super::faults::lock;
use crate::stack::PENDING_AMOUNT;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum OrderAction {
    One,
    Hundred,
    Declined,
    Pending,
    Cancel,
}

#[derive(Debug, Clone, Copy)]
pub struct Newest {
    pub amount: i64,
    /// `None` until order-service has responded.
    pub id: Option<Uuid>,
    key: Uuid,
}

/// Clients that retry until they get a response.
pub struct Shop {
    clients: Clients,
    accepted: Mutex<BTreeSet<Uuid>>,
    newest: Mutex<Option<Newest>>,
}

impl Shop {
    pub fn new(orders: &Service) -> Self {
        Self {
            clients: Clients::new(vec![orders.url("/orders")]),
            accepted: Mutex::default(),
            newest: Mutex::default(),
        }
    }

    pub fn accepted(&self) -> BTreeSet<Uuid> {
        lock(&self.accepted).clone()
    }

    pub fn newest(&self) -> Option<Newest> {
        *lock(&self.newest)
    }

    /// Runs the action in the background.
    pub fn serve(self: &Arc<Self>, action: OrderAction) {
        match action {
            OrderAction::One => self.order(fastrand::i64(10..1_000) * 100),
            // The sandbox declines amounts that end in 13.
            OrderAction::Declined => self.order(fastrand::i64(10..1_000) * 100 + 13),
            OrderAction::Pending => self.order(PENDING_AMOUNT),
            OrderAction::Hundred => {
                (0..100).for_each(|_| self.order(fastrand::i64(10..1_000) * 100))
            }
            OrderAction::Cancel => self.cancel(),
        }
    }

    fn order(self: &Arc<Self>, amount: i64) {
        let shop = Arc::clone(self);
        let key = Uuid::new_v4();
        *lock(&self.newest) = Some(Newest {
            amount,
            id: None,
            key,
        });
        tokio::spawn(async move {
            // The UI shows a failed order without an id.
            let Ok(id) = shop.clients.order(key, Uuid::new_v4(), amount, 0).await else {
                return;
            };
            lock(&shop.accepted).insert(id);
            if let Some(newest) = lock(&shop.newest)
                .as_mut()
                .filter(|newest| newest.key == key)
            {
                newest.id = Some(id);
            }
        });
    }

    fn cancel(self: &Arc<Self>) {
        let Some(id) = self.newest().and_then(|newest| newest.id) else {
            return;
        };
        let shop = Arc::clone(self);
        tokio::spawn(async move { shop.clients.cancel(id, 0).await });
    }
}
