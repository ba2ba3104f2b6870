//! The readiness probe, which does the work of a request and rolls it back.
//!
//! A new instance is unready until the probe has passed once. Otherwise a release that cannot store
//! anything would be ready for a moment, and a rollout would stop a working instance for it. Later,
//! the probe runs only while requests fail: an unready instance gets no requests, so nothing else
//! could show that it has recovered.

use std::sync::atomic::Ordering;
use std::time::Duration;

use outbox_core::BoxError;
use outbox_core::db::{
    DbErrorClass, PING_TIMEOUT, acquire, on_live_connection, with_db_timeout, with_timeout,
};
use outbox_core::recovery::SECOND_DATABASE;
use outbox_core::telemetry::{Health, error_chain};

use crate::db::pool::{Pools, is_writable};
use crate::health::{CONNECTIONS, PROBE, REQUESTS, START};

const INTERVAL: Duration = Duration::from_secs(1);
const START_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Runs `probe` as soon as the service has started, and again while the probe or requests fail.
pub(crate) async fn probe_loop<F>(probe: impl Fn() -> F, pools: Pools, health: Health)
where
    F: Future<Output = Result<(), BoxError>>,
{
    // Until the process may use its database, the outbox would refuse the probe's transaction before
    // any statement of the service has run.
    while health.is_failing(START) || health.is_failing(SECOND_DATABASE) {
        tokio::time::sleep(START_POLL_INTERVAL).await;
    }
    // Behind the write barrier, an instance gets ready although its probe has not passed. So the probe
    // goes on, or nothing would notice a broken release when the barrier opens.
    let mut has_passed = false;
    loop {
        if !has_passed || health.is_failing(REQUESTS) {
            has_passed |= probe_once(&probe, &pools, &health).await;
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

/// Updates `health`, and returns true if the probe has passed.
async fn probe_once<F>(probe: &impl Fn() -> F, pools: &Pools, health: &Health) -> bool
where
    F: Future<Output = Result<(), BoxError>>,
{
    // The probe would take seconds to get no connection. A new instance must queue for one all the same.
    if !health.is_failing(PROBE) && recover_if_only_busy(pools, health).await {
        return false;
    }
    let attempt = || {
        with_db_timeout(async {
            // The probe rolls back. This message makes a commit wait for the disk and for standbys,
            // as that of a request does.
            sqlx::query("SELECT pg_logical_emit_message(true, 'probe', '')")
                .execute(&mut *acquire(&pools.shared).await?)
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
    if let Some((_, Some(DbErrorClass::Unavailable))) = failure {
        // At a connection limit, the probe may get no connection while requests work on those that are
        // open. Refusing them would turn a slow service into an outage.
        if pools.is_database_full.load(Ordering::Relaxed) {
            for component in [CONNECTIONS, PROBE, REQUESTS] {
                health.recover(component);
            }
            return false;
        }
        if recover_if_only_busy(pools, health).await {
            return false;
        }
    }
    match &failure {
        Some((reason, Some(DbErrorClass::Unavailable))) => {
            health.report_failure(CONNECTIONS, reason, None)
        }
        _ => health.recover(CONNECTIONS),
    }
    match &failure {
        // The write barrier is no fault of this release.
        None | Some((_, Some(DbErrorClass::WriteBarrier))) => health.recover(PROBE),
        Some((reason, _)) if health.is_failing(PROBE) => {
            health.fail(PROBE, format!("the readiness probe has failed: {reason}"));
        }
        // The instance has been ready, so a failure counts only once it has lasted, under `REQUESTS`.
        Some(_) => {}
    }
    match &failure {
        // Behind the write barrier the service still serves reads.
        None | Some((_, Some(DbErrorClass::WriteBarrier))) => health.recover(REQUESTS),
        Some((reason, class)) => health.report_failure(REQUESTS, reason, *class),
    }
    failure.is_none()
}

/// Ends the failures of requests and returns true, if all connections are in use but the database works.
async fn recover_if_only_busy(pools: &Pools, health: &Health) -> bool {
    let ping = with_timeout(PING_TIMEOUT, is_writable(&pools.background));
    let is_only_busy = pools.is_busy() && matches!(ping.await, Ok(true));
    if is_only_busy {
        health.recover(CONNECTIONS);
        health.recover(REQUESTS);
    }
    is_only_busy
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicBool;

    use futures::future::try_join_all;
    use outbox_core::db::WriteRefusal;
    use sqlx::{Connection, PgConnection};
    use test_support::things::WAIT_TIMEOUT;
    use test_support::{eventually, new_database};

    use super::*;
    use crate::config::DatabaseArgs;

    async fn config() -> DatabaseArgs {
        DatabaseArgs {
            database_url: new_database("probe").await.unwrap(),
            database_pool: 20,
            database_lock_timeout: Duration::from_secs(10),
        }
    }

    type MakeError = fn() -> BoxError;

    /// Probes a new instance once for each result, and returns whether it is still kept unready.
    async fn awaits_probe_after(results: &[Result<(), MakeError>], is_full: bool) -> bool {
        let pools = Pools::new(&config().await, "probed").unwrap();
        pools.is_database_full.store(is_full, Ordering::Relaxed);
        let health = Health::default();
        health.fail(PROBE, "has not passed yet");
        for result in results {
            let probe = || async { result.map_err(|error| error()) };
            probe_once(&probe, &pools, &health).await;
        }
        health.is_failing(PROBE)
    }

    #[tokio::test]
    async fn only_a_failure_of_the_release_before_its_first_success_keeps_an_instance_unready() {
        let bug: MakeError = || "a column is missing".into();
        let barrier: MakeError = || WriteRefusal::NotReconciled.into();
        let no_connection: MakeError = || sqlx::Error::PoolTimedOut.into();

        assert!(awaits_probe_after(&[Err(bug)], false).await);
        assert!(awaits_probe_after(&[Err(bug)], true).await);
        assert!(awaits_probe_after(&[Err(no_connection)], false).await);
        assert!(!awaits_probe_after(&[Err(no_connection)], true).await);
        assert!(!awaits_probe_after(&[Err(barrier)], false).await);
        assert!(!awaits_probe_after(&[Ok(()), Err(bug)], false).await);
    }

    #[tokio::test]
    async fn a_broken_release_that_starts_behind_the_barrier_is_noticed_when_the_barrier_opens() {
        let pools = Pools::new(&config().await, "probed").unwrap();
        let health = Health::default();
        health.fail(PROBE, "has not passed yet");
        let is_open = AtomicBool::new(false);
        let probe = || async {
            match is_open.swap(true, Ordering::Relaxed) {
                false => Err(WriteRefusal::NotReconciled.into()),
                true => Err("a column is missing".into()),
            }
        };
        let is_noticed = eventually(WAIT_TIMEOUT, "requests fail", async || {
            health.is_failing(REQUESTS).ok_or(())
        });
        tokio::select! {
            () = probe_loop(probe, pools, health.clone()) => panic!("the loop has ended"),
            () = is_noticed => {}
        }
    }

    #[tokio::test]
    async fn requests_that_find_all_connections_busy_do_not_make_the_instance_unready() {
        let config = DatabaseArgs {
            database_pool: 4,
            ..config().await
        };
        let pools = Pools::new(&config, "probed").unwrap();
        let acquire = async || try_join_all((0..2).map(|_| pools.shared.acquire())).await;
        let _busy = eventually(WAIT_TIMEOUT, "all connections are in use", acquire).await;
        let health = Health::default();
        health.report_failure(REQUESTS, "no connection is free", None);

        eventually(WAIT_TIMEOUT, "the failure has ended", async || {
            assert!(!probe_once(&|| async { Ok(()) }, &pools, &health).await);
            let is_failing = health.is_failing(REQUESTS) || health.is_failing(CONNECTIONS);
            (!is_failing).ok_or(())
        })
        .await;
    }

    #[tokio::test]
    async fn connections_that_the_database_has_closed_do_not_fail_the_probe() {
        let config = config().await;
        let mut administrator = PgConnection::connect(&config.database_url).await.unwrap();
        let pools = Pools::new(&config, "probed").unwrap();
        eventually(WAIT_TIMEOUT, "the connections are idle", async || {
            // The pool closes a released connection that does not respond within a second, so we may
            // have to fill the pool more than once.
            if pools.shared.size() < 4 {
                drop(try_join_all((0..4).map(|_| pools.shared.acquire())).await);
            }
            let idle = pools.shared.num_idle();
            (idle >= 4).ok_or(idle)
        })
        .await;
        let terminate = "SELECT pg_terminate_backend(pid, 5000) FROM pg_stat_activity
                         WHERE datname = current_database() AND application_name = 'probed'";
        let terminated = sqlx::query(terminate).execute(&mut administrator).await;
        assert!(terminated.unwrap().rows_affected() >= 4);

        let health = Health::default();
        probe_once(&|| async { Ok(()) }, &pools, &health).await;
        assert!(!health.is_failing(CONNECTIONS) && !health.is_failing(REQUESTS));
    }
}
