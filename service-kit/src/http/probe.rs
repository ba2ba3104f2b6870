//! The readiness probe. An unready service gets no requests, so it must detect its own recovery.

use std::sync::atomic::Ordering;
use std::time::Duration;

use outbox_core::BoxError;
use outbox_core::db::{DbErrorClass, with_db_timeout};
use outbox_core::telemetry::{Health, error_chain};

use crate::db::pool::Pools;
use crate::health::{CONNECTIONS, REQUESTS, START};

const INTERVAL: Duration = Duration::from_secs(1);

/// Runs `probe` once after the start, and again while requests fail.
pub(crate) async fn probe_loop<F>(probe: impl Fn() -> F, pools: Pools, health: Health)
where
    F: Future<Output = Result<(), BoxError>>,
{
    let mut has_run = false;
    loop {
        tokio::time::sleep(INTERVAL).await;
        if health.is_failing(START) || has_run && !health.is_failing(REQUESTS) {
            continue;
        }
        has_run = true;
        let result = with_db_timeout(async {
            // The probe rolls back. This message makes a commit wait for the disk and for standbys,
            // as that of a request does.
            sqlx::query("SELECT pg_logical_emit_message(true, 'probe', '')")
                .execute(&pools.shared)
                .await?;
            probe().await
        });
        let failure = result
            .await
            .err()
            .map(|error| (error_chain(&*error), DbErrorClass::of(&*error)));
        // At a connection limit, the probe may get no connection while requests work on those that
        // are open. Refusing them would turn a slow service into an outage.
        let is_full = pools.is_database_full.load(Ordering::Relaxed);
        match &failure {
            Some((reason, Some(DbErrorClass::Unavailable))) if !is_full => {
                health.report_failure(CONNECTIONS, reason, None)
            }
            _ => health.recover(CONNECTIONS),
        }
        match failure {
            // Behind the write barrier the service still serves reads.
            None | Some((_, Some(DbErrorClass::WriteBarrier))) => health.recover(REQUESTS),
            Some((reason, class)) => health.report_failure(REQUESTS, reason, class),
        }
    }
}
