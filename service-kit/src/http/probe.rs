//! The readiness probe. An unready service gets no requests, so it must detect its own recovery.

use std::sync::atomic::Ordering;
use std::time::Duration;

use outbox_core::BoxError;
use outbox_core::db::{DbErrorClass, on_live_connection, with_db_timeout};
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
        probe_once(&probe, &pools, &health).await;
    }
}

async fn probe_once<F>(probe: &impl Fn() -> F, pools: &Pools, health: &Health)
where
    F: Future<Output = Result<(), BoxError>>,
{
    let attempt = || {
        with_db_timeout(async {
            // The probe rolls back. This message makes a commit wait for the disk and for standbys,
            // as that of a request does.
            sqlx::query("SELECT pg_logical_emit_message(true, 'probe', '')")
                .execute(&pools.shared)
                .await?;
            probe().await
        })
    };
    // If one closed connection failed the probe, the service would refuse every write until the
    // next probe, although those writes would have succeeded.
    let failure = on_live_connection(&pools.shared, attempt)
        .await
        .err()
        .map(|error| (error_chain(&*error), DbErrorClass::of(&*error)));
    // At a connection limit, the probe may get no connection while requests work on those that are
    // open. Refusing them would turn a slow service into an outage.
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

#[cfg(test)]
mod tests {
    use futures::future::try_join_all;
    use sqlx::{Connection, PgConnection};
    use test_support::things::WAIT_TIMEOUT;
    use test_support::{eventually, new_database};

    use super::*;
    use crate::config::DatabaseArgs;

    #[tokio::test]
    async fn connections_that_the_database_has_closed_do_not_fail_the_probe() {
        let config = DatabaseArgs {
            database_url: new_database("probe").await.unwrap(),
            database_pool: 20,
            database_lock_timeout: Duration::from_secs(10),
        };
        let mut administrator = PgConnection::connect(&config.database_url).await.unwrap();
        let pools = Pools::new(&config, "probed").unwrap();
        let connections = try_join_all((0..4).map(|_| pools.shared.acquire())).await;
        drop(connections.unwrap());
        eventually(WAIT_TIMEOUT, "the connections are idle", async || {
            (pools.shared.num_idle() == 4).then_some(()).ok_or(())
        })
        .await;
        let terminate = "SELECT pg_terminate_backend(pid, 5000) FROM pg_stat_activity
                         WHERE datname = current_database() AND application_name = 'probed'";
        let terminated = sqlx::query(terminate).execute(&mut administrator).await;
        assert_eq!(terminated.unwrap().rows_affected(), 4);

        let health = Health::default();
        probe_once(&|| async { Ok(()) }, &pools, &health).await;
        assert!(!health.is_failing(CONNECTIONS) && !health.is_failing(REQUESTS));
    }
}
