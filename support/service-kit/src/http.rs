//! What HTTP handlers share: headers, queries, bodies, problems, and writes that outlive their request.

use axum::extract::{FromRequestParts, Query};
use serde::Deserialize;
use tokio_util::task::TaskTracker;

use outbox_core::in_time;

pub use crate::body::json_body;
pub use crate::headers::{is_visible_ascii, single};
pub use crate::problem::Problem;

/// The query of a resource without parameters: a request that has one gets 400, because the client means something
/// by it.
#[derive(Debug, Deserialize, FromRequestParts)]
#[from_request(via(Query), rejection(Problem))]
#[serde(deny_unknown_fields)]
pub struct NoParameters {}

/// Runs a write to its end even if the client hangs up. The shutdown of the process waits for it.
///
/// # Errors
/// The error of the write, or 500 if it panicked.
pub async fn run_to_end<T, E, F>(tasks: &TaskTracker, write: F) -> Result<T, Problem>
where
    F: Future<Output = Result<T, E>> + Send + 'static,
    T: Send + 'static,
    E: From<sqlx::Error> + Into<Problem> + Send + 'static,
{
    match tasks.spawn(in_time(write)).await {
        Ok(result) => result.map_err(E::into),
        Err(panicked) => Err(Problem::internal(&panicked)),
    }
}
