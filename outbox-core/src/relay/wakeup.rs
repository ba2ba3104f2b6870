//! Wake-ups: how a commit tells a waiting relay, in this process or through the database.
//!
//! A wake-up is a hint that may get lost. The guarantee is that the relay polls.

use std::sync::Arc;
use std::time::Duration;

use sqlx::PgPool;
use sqlx::postgres::{PgListener, PgPoolOptions};
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::db::pooler::is_direct;
use crate::db::with_db_timeout;
use crate::telemetry::health::error_chain;

/// Wakes a task that polls, such as the relay.
#[derive(Debug, Clone, Default)]
pub struct Wakeup(Arc<Notify>);

impl Wakeup {
    /// Signals that work is waiting. Never blocks; many notifications become one.
    pub fn notify(&self) {
        self.0.notify_one();
    }

    pub(crate) async fn notified(&self) {
        self.0.notified().await;
    }
}

/// The `LISTEN`/`NOTIFY` channel.
const CHANNEL: &str = "outbox_events";

/// Minimum time between two notifications that [`forward_wakeups`] sends.
const FORWARD_INTERVAL: Duration = Duration::from_millis(10);

/// After this time without a notification, the network may have dropped the connection: listen on a
/// new one.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

const LISTEN_TIMEOUT: Duration = Duration::from_secs(5);

const LISTEN_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Wakes the relays of other processes.
///
/// Not for the transaction of a business write: a NOTIFY there makes all commits queue for one
/// lock.
pub async fn notify_relays(db: &PgPool) -> sqlx::Result<()> {
    sqlx::query("SELECT pg_notify($1, '')")
        .bind(CHANNEL)
        .execute(db)
        .await?;
    Ok(())
}

/// Passes the wake-ups of this process on to a relay in another process, until `shutdown`.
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

/// Wakes the relay of this process when another process commits an event, until `shutdown`.
///
/// Run this task beside a relay that has a process of its own, and pass it
/// [`Outbox::wakeup`](crate::Outbox::wakeup). A service with
/// [`RelayMode::External`](crate::config::RelayMode::External) sends the notifications.
///
/// `LISTEN` needs a session. If `db` leads to a pooler, it logs that once, and the relay only
/// polls.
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
            // The relay reports the outage.
            Err(_) => sleep(LISTEN_RETRY_DELAY).await,
        }
    }
}

/// Listens until the connection fails or is silent for too long.
async fn listen(db: &PgPool, wakeup: &Wakeup) {
    // A dedicated connection, because a half-open one must not return to the pool.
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
