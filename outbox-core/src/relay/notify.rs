//! Wakes a relay that runs in another process, with PostgreSQL's `LISTEN` and `NOTIFY`.
//!
//! A commit wakes a relay in the same process directly, so an embedded relay needs none of this.
//! For a separate relay, `forward_wakeups` in the service sends a notification after the commit,
//! and `receive_wakeups` beside the relay turns the notification back into a wake-up. A lost
//! notification only delays the event until the relay's next poll.

use std::time::Duration;

use sqlx::PgPool;
use sqlx::postgres::{PgListener, PgPoolOptions};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::db::pooler::is_direct;
use crate::db::with_db_timeout;
use crate::telemetry::error_chain;
use crate::util::wakeup::Wakeup;

/// The `LISTEN`/`NOTIFY` channel.
const CHANNEL: &str = "outbox_events";

/// Minimum time between two notifications that [`forward_wakeups`] sends. All commits during that
/// time share the next notification.
const FORWARD_INTERVAL: Duration = Duration::from_millis(10);

/// After this time without a notification, the listener opens a new connection. The network may
/// have dropped the old connection silently, and a listener cannot tell that from a quiet outbox.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

const LISTEN_TIMEOUT: Duration = Duration::from_secs(5);

const LISTEN_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Wakes the relays of other processes.
///
/// Call this function after the commit. Do not send a `NOTIFY` in the transaction of a business
/// write, because the commits of all transactions that notify queue for one lock.
pub async fn notify_relays(db: &PgPool) -> sqlx::Result<()> {
    sqlx::query("SELECT pg_notify($1, '')")
        .bind(CHANNEL)
        .execute(db)
        .await?;
    Ok(())
}

/// Passes the wake-ups of this process on to a relay in another process, until `shutdown` is
/// cancelled.
pub async fn forward_wakeups(db: PgPool, wakeup: Wakeup, shutdown: CancellationToken) {
    while shutdown
        .run_until_cancelled(wakeup.notified())
        .await
        .is_some()
    {
        if let Err(error) = with_db_timeout(notify_relays(&db)).await {
            tracing::debug!(
                error = error_chain(&error),
                "wake-up failed; the relay falls back to polling"
            );
        }
        sleep(FORWARD_INTERVAL).await;
    }
}

/// Wakes the relay of this process when another process commits an event, until `shutdown` is
/// cancelled.
///
/// Run this task beside a relay that has a process of its own, and pass
/// [`Outbox::wakeup`](crate::Outbox::wakeup) as `wakeup`. A service with
/// [`RelayMode::External`](crate::config::RelayMode::External) sends the notifications.
///
/// `LISTEN` needs a database session of its own. If `db` leads to a connection pooler, this task
/// logs one warning, and the relay finds new events only by polling.
pub async fn receive_wakeups(db: PgPool, wakeup: Wakeup, shutdown: CancellationToken) {
    let listen_loop = async {
        if is_behind_pooler(&db).await {
            tracing::warn!(
                "LISTEN needs a direct connection; behind this pooler, events wait for the relay's next poll"
            );
            return std::future::pending::<()>().await;
        }
        loop {
            listen(&db, &wakeup).await;
            sleep(LISTEN_RETRY_DELAY).await;
        }
    };
    shutdown.run_until_cancelled(listen_loop).await;
}

async fn is_behind_pooler(db: &PgPool) -> bool {
    loop {
        match with_db_timeout(is_direct(db)).await {
            Ok(is_direct) => return !is_direct,
            // No need to log the error, because the relay reports the same outage.
            Err(_) => sleep(LISTEN_RETRY_DELAY).await,
        }
    }
}

/// Turns each notification into a wake-up, until the connection fails or has been silent for
/// `IDLE_TIMEOUT`.
async fn listen(db: &PgPool, wakeup: &Wakeup) {
    // Listen on a connection outside the shared pool. When we give up on the connection, it may be
    // half-open, and the next query to take it from the pool would hang.
    let own = PgPoolOptions::new()
        .max_connections(1)
        .connect_lazy_with(db.connect_options().as_ref().clone());
    let Ok(mut listener) = PgListener::connect_with(&own).await else {
        return;
    };
    if !matches!(
        timeout(LISTEN_TIMEOUT, listener.listen(CHANNEL)).await,
        Ok(Ok(()))
    ) {
        return;
    }
    while let Ok(Ok(_)) = timeout(IDLE_TIMEOUT, listener.recv()).await {
        wakeup.notify();
    }
}
