//! Shows whether the requests of clients can be handled. A balancer sends none to a service that is not ready, so the
//! service finds out itself when they can be handled again.

use std::error::Error;
use std::time::Duration;

use futures::future::BoxFuture;

use outbox_core::{Fault, Health, error_chain, with_db_timeout};

use crate::process::START;
use crate::service::Resources;

/// Readiness and log name the requests by this.
pub(crate) const REQUESTS: &str = "requests";

/// The same for the connections that requests need.
pub(crate) const CONNECTIONS: &str = "connections for requests";

/// Between two trials.
const PERIOD: Duration = Duration::from_secs(1);

/// Does what requests do, and leaves nothing behind.
pub(crate) type Trial =
    Box<dyn Fn(Resources) -> BoxFuture<'static, Result<(), Box<dyn Error + Send + Sync>>> + Send + Sync>;

/// Makes the trial once after the start, because no client sends requests to a service that is not ready, and repeats it
/// while requests fail.
pub(crate) async fn try_while_requests_fail(trial: Trial, resources: Resources, health: Health) {
    let mut is_tried = false;
    loop {
        tokio::time::sleep(PERIOD).await;
        if health.is_failing(START) || is_tried && !health.is_failing(REQUESTS) {
            continue;
        }
        is_tried = true;
        let trying = async {
            trial(resources.clone()).await?;
            commit_and_read(&resources).await
        };
        let Err(error) = with_db_timeout(trying).await else {
            health.recover(CONNECTIONS);
            health.recover(REQUESTS);
            continue;
        };
        match Fault::of(&*error) {
            Some(Fault::Interruption) => health.report_failure(CONNECTIONS, error_chain(&*error)),
            _ => health.recover(CONNECTIONS),
        }
        health.report_failure(REQUESTS, error_chain(&*error));
    }
}

/// A trial rolls back its changes, but requests commit theirs. The commit of a message in the write-ahead log waits for the
/// disk and for standbys, as every commit does.
async fn commit_and_read(resources: &Resources) -> Result<(), Box<dyn Error + Send + Sync>> {
    sqlx::query("SELECT pg_logical_emit_message(true, 'trial', '')").execute(&resources.writes).await?;
    sqlx::query("SELECT").execute(&resources.reads).await?;
    Ok(())
}
