//! Extractors, errors and helpers for HTTP handlers.

pub(crate) mod admin;
pub(crate) mod auth;
mod body;
mod connections;
mod headers;
mod incoming;
pub(crate) mod load_shed;
pub(crate) mod middleware;
mod objects_only;
mod observe;
mod openapi;
pub(crate) mod probe;
mod problem;
mod read_limit;
mod refusals;
pub(crate) mod routes;
pub(crate) mod server;
#[cfg(test)]
mod tests;
mod validation;

use std::time::Duration;

use axum::extract::{FromRequestParts, Query};
use futures::FutureExt;
use outbox_core::db::timeout_error;
use outbox_core::db::with_db_timeout;
use serde::Deserialize;
use tokio::time::{Instant, timeout_at};
use tokio_util::task::TaskTracker;
use tracing::Instrument;

pub use self::auth::Caller;
pub use self::body::{JsonBody, RawBody};
pub use self::headers::{is_visible_ascii, single};
use self::load_shed::LoadShed;
pub use self::problem::Problem;
pub use self::read_limit::NoDatabase;

/// Rejects any query parameter with 400.
#[derive(Debug, Deserialize, FromRequestParts)]
#[from_request(via(Query), rejection(Problem))]
#[serde(deny_unknown_fields)]
pub struct NoParameters {}

/// The writes in flight: see [`run_detached`].
#[derive(Debug, Clone)]
pub struct WriteTasks {
    pub(crate) tracker: TaskTracker,
    pub(crate) limit: LoadShed,
    pub(crate) response_timeout: Duration,
}

/// Runs a write to its end even if the client hangs up. The shutdown of the process waits for it.
///
/// # Errors
/// The error of the write; 500 if it panicked; 503 after `HTTP_RESPONSE_TIMEOUT`, when it may still
/// commit; 503 without an attempt if the service is overloaded.
pub async fn run_detached<T, E, F>(tasks: &WriteTasks, write: F) -> Result<T, Problem>
where
    F: Future<Output = Result<T, E>> + Send + 'static,
    T: Send + 'static,
    E: From<sqlx::Error> + Into<Problem> + Send + 'static,
{
    let deadline = Instant::now() + tasks.response_timeout;
    let permit = tasks.limit.admit().await?;
    // The future of a write has many kilobytes, which each wrapper would copy without the box.
    let write = with_db_timeout(Box::pin(write)).inspect(|_| drop(permit));
    let task = tasks.tracker.spawn(write.in_current_span());
    match timeout_at(deadline, task)
        .await
        .map_err(|_| timeout_error(tasks.response_timeout))?
    {
        Ok(result) => result.map_err(E::into),
        Err(panicked) => Err(Problem::internal(&panicked)),
    }
}
