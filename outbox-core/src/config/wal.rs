//! The settings of change data capture, which `cdc` exports.

use std::fmt;
use std::time::Duration;

use sqlx::postgres::PgConnectOptions;
use tokio::sync::watch;

/// How a relay reads the WAL.
#[derive(Clone)]
#[non_exhaustive]
pub struct WalConfig {
    pub(crate) replication: watch::Sender<PgConnectOptions>,
    /// How old an unmarked event must be before polling takes it. Until then, the event is left to
    /// the relay that reads the WAL.
    pub fallback_delay: Duration,
    /// If PostgreSQL keeps more WAL than this for the replication slot, the relay drops the slot,
    /// so that the WAL cannot fill the disk.
    pub max_retained_bytes: i64,
}

/// Leaves the connect options out, because sqlx would print their password.
impl fmt::Debug for WalConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WalConfig")
            .field("fallback_delay", &self.fallback_delay)
            .field("max_retained_bytes", &self.max_retained_bytes)
            .finish_non_exhaustive()
    }
}

impl WalConfig {
    /// Reads the WAL through `replication`, which connects to the outbox's database with a role that
    /// may replicate. Everything else has its default.
    pub fn new(replication: PgConnectOptions) -> Self {
        Self {
            replication: watch::Sender::new(replication),
            fallback_delay: Duration::from_secs(2),
            max_retained_bytes: 1 << 30,
        }
    }

    /// Replaces the options with which the relay makes its next connection. All clones of a
    /// `WalConfig` share the options, so keep a clone if you rotate the password.
    pub fn set_connect_options(&self, replication: PgConnectOptions) {
        self.replication.send_replace(replication);
    }
}
