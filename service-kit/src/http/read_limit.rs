//! Limits the requests that read, so that slow reads leave connections to writes and handlers.

use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use axum::extract::{FromRequestParts, Request, State};
use axum::http::request::Parts;
use axum::middleware::Next;
use axum::response::Response;
use outbox_core::db::DbErrorClass;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

use crate::http::load_shed::LoadShed;
use crate::http::problem::Problem;
use crate::http::refusals::Refusal;

/// How long a read waits for its turn at the connections.
const READ_QUEUE_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug, Clone)]
pub struct ReadLimits {
    load: LoadShed,
    connections: Arc<Semaphore>,
}

impl ReadLimits {
    pub fn new(connections: u32) -> Self {
        Self {
            load: LoadShed::new(connections),
            connections: Arc::new(Semaphore::new(connections as usize)),
        }
    }
}

/// The permits of one read, for [`NoDatabase`]. The reference is weak, so that a route which keeps its
/// request, for example in a stream of events, does not keep the permits too.
#[derive(Clone)]
struct Permits(Weak<Mutex<Vec<OwnedSemaphorePermit>>>);

/// Writes are limited in `run_detached`, after their body has arrived, so that a slow client holds
/// no permit.
pub async fn limit_reads(
    State(limits): State<ReadLimits>,
    mut request: Request,
    next: Next,
) -> Result<Response, Problem> {
    if !request.method().is_safe() {
        return Ok(next.run(request).await);
    }
    let admitted = limits.load.admit().await?;
    let turn = timeout(READ_QUEUE_TIMEOUT, limits.connections.acquire_owned());
    let Ok(Ok(connection)) = turn.await else {
        let refusal = Refusal::Database(DbErrorClass::Unavailable);
        let detail = "the service has no free connection to its database; retry later";
        return Err(Problem::refused(refusal, detail));
    };
    let permits = Arc::new(Mutex::new(vec![admitted, connection]));
    request
        .extensions_mut()
        .insert(Permits(Arc::downgrade(&permits)));
    Ok(next.run(request).await)
}

/// Says that a route which reads uses no database, so that the route does not count as a running read.
///
/// Only a fifth of `DATABASE_POOL` may read at once, and a `GET` counts until its route returns. So
/// four requests that wait for another service would make all other reads wait. Do not use this
/// extractor in a route that runs SQL, because that route could then take every connection.
///
/// The request still waits for its turn, and passes the turn on when it reaches the route. From then
/// on, nothing limits how many such requests wait, so give your call a short timeout. Otherwise,
/// while the other service hangs, they fill all connections of the listener, and other reads are cut.
///
/// # Examples
///
/// ```
/// # async fn ask_the_bank() -> String { String::new() }
/// use service_kit::http::NoDatabase;
///
/// async fn exchange_rates(_: NoDatabase) -> String {
///     ask_the_bank().await
/// }
/// ```
#[derive(Debug)]
pub struct NoDatabase;

impl<S: Send + Sync> FromRequestParts<S> for NoDatabase {
    type Rejection = !;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, !> {
        if let Some(Permits(permits)) = parts.extensions.get()
            && let Some(permits) = permits.upgrade()
        {
            let mut permits = permits.lock().unwrap_or_else(PoisonError::into_inner);
            permits.clear();
        }
        Ok(Self)
    }
}
