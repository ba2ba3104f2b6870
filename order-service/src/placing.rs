//! Places the orders of clients. Orders that come at the same time share one transaction, because a commit costs more
//! than an order.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use outbox_core::{AppendError, Fault, timeout_error, with_second_try};
use service_kit::Together;
use sqlx::PgPool;
use tokio::time::timeout;
use uuid::Uuid;

use crate::idempotency::{Key, find_key};
use crate::order::{self, Order, Request};

/// After this time, each order of a shared transaction gets one of its own: many clients must not wait for one connection.
const PLACED_WITHIN: Duration = Duration::from_secs(1);

/// If the commit has no answer after this time, the orders may be stored or not. A client can safely repeat its request with its
/// idempotency key.
const COMMITTED_WITHIN: Duration = Duration::from_secs(5);

/// Places orders in one database.
#[derive(Debug)]
pub(crate) struct Placing {
    db: PgPool,
    together: Together<Request, Result<Option<Order>, PlaceError>>,
}

/// What became of a request.
#[derive(Debug)]
pub(crate) enum Placed {
    /// It placed the order.
    New(Order),
    /// An earlier request with the same key had placed the order.
    Before(Order),
}

/// Why an order was not placed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PlaceError {
    #[error("the Idempotency-Key was used for another request")]
    KeyTaken,
    #[error("cannot store the order")]
    Database(#[from] sqlx::Error),
    #[error("cannot append the event of the order")]
    Append(#[from] AppendError),
    /// Of a transaction that several orders shared.
    #[error(transparent)]
    Shared(Arc<Self>),
}

/// One order, one transaction: all that the promise needs. The rest of this file only lets orders of the same moment share a
/// commit.
async fn place_alone(db: &PgPool, request: &Request) -> Result<Placed, PlaceError> {
    loop {
        let mut tx = db.begin().await?;
        if let Some(order) = order::place(&mut tx, std::slice::from_ref(request)).await?.pop() {
            tx.commit().await?;
            return Ok(Placed::New(order));
        }
        match find_key(&mut tx, request.key.as_deref().unwrap_or_default(), &request.order).await? {
            Some(Key::Used(id)) => {
                let order = order::find(&mut *tx, id).await?.ok_or(sqlx::Error::RowNotFound)?;
                return Ok(Placed::Before(order));
            }
            Some(Key::Taken) => return Err(PlaceError::KeyTaken),
            // Retention removed the key between the two statements.
            None => {}
        }
    }
}

impl Placing {
    pub(crate) fn new(db: PgPool) -> Self {
        Self { db, together: Together::default() }
    }

    /// Places an order. A request with a known key gets the order that the key stands for.
    pub(crate) async fn place(&self, request: Request) -> Result<Placed, PlaceError> {
        let placing = |requests| place_together(&self.db, requests);
        match self.together.run(request.clone(), placing).await {
            Some(Ok(Some(order))) => Ok(Placed::New(order)),
            Some(Ok(None)) => with_second_try(|| place_alone(&self.db, &request)).await,
            Some(Err(error)) => Err(error),
            None => Err(timeout_error().into()),
        }
    }
}

/// Returns `None` for an order that needs a transaction of its own: its key is known, or another order may have made
/// this transaction fail.
async fn place_together(db: &PgPool, requests: Vec<Request>) -> Vec<Result<Option<Order>, PlaceError>> {
    match try_to_place_together(db, &requests).await {
        Ok(mut placed) => requests.iter().map(|request| Ok(placed.remove(&request.id))).collect(),
        Err(error) => {
            let error = Arc::new(error);
            requests.iter().map(|_| Err(PlaceError::Shared(Arc::clone(&error)))).collect()
        }
    }
}

async fn try_to_place_together(db: &PgPool, requests: &[Request]) -> Result<HashMap<Uuid, Order>, PlaceError> {
    let placing = async {
        // If another transaction holds a key, only the order with this key must wait for it.
        let mut tx = db.begin_with("BEGIN; SET LOCAL lock_timeout = '100ms'").await?;
        let placed = order::place(&mut tx, requests).await?;
        Ok::<_, PlaceError>((tx, placed))
    };
    match timeout(PLACED_WITHIN, placing).await {
        Ok(Ok((tx, placed))) => {
            timeout(COMMITTED_WITHIN, tx.commit()).await.unwrap_or_else(|_elapsed| Err(timeout_error()))?;
            Ok(placed.into_iter().map(|order| (order.id(), order)).collect())
        }
        // The database gives no answer, so a transaction for each order would fail too.
        Ok(Err(error)) if Fault::of(&error) == Some(Fault::Interruption) => Err(error),
        // Perhaps only this connection is dead.
        Ok(Err(_)) | Err(_) => Ok(HashMap::new()),
    }
}
