//! Publishes the outbox of one service: keeps its stream fit and runs its relay.

use sqlx::PgPool;

use outbox_core::tools::OutboxRecall;
use outbox_core::{Broker, OutboxStream, Relay, StreamSpec, Wakeup, WalConfig, forward_wakeups};

use crate::config::{RelayArgs, RelayMode, StreamArgs};
use crate::process::Process;
use crate::sessions::ConnectionSettings;
use crate::start::StartError;
use crate::trace::trace_link;

/// The stream and the relay of one service.
#[derive(Debug)]
pub struct Publishing {
    stream: OutboxStream,
    relay: Relay,
}

impl Publishing {
    /// The outbox in `relay_db`, which goes to the stream `name`. With `wal`, the relay reads the write-ahead log.
    pub fn new(
        name: StreamSpec,
        stream: &StreamArgs,
        relay: &RelayArgs,
        broker: Broker,
        relay_db: PgPool,
        wal: Option<WalConfig>,
    ) -> Self {
        let config = relay.config();
        let stream = OutboxStream::new(broker, name, stream.config(), config.publish_timeout);
        let relay = Relay::new(relay_db, stream.clone(), config).with_trace_link(trace_link()).with_wal(wal);
        Self { stream, relay }
    }

    /// Wakes the relay, wherever it runs.
    pub fn wakeup(&self) -> Wakeup {
        self.relay.wakeup()
    }

    /// What compares the outbox in `db` with the stream.
    pub(crate) fn recall(&self, db: PgPool) -> OutboxRecall {
        OutboxRecall::new(db, self.stream.clone())
    }

    /// Runs the relay in this process.
    pub fn run(self, process: &mut Process) {
        process.supervise("stream", self.stream.keep(process.health(), process.shutdown()));
        process.supervise("relay", self.relay.with_health(process.health()).run(process.shutdown()));
    }

    /// Wakes a relay that runs in another process, through the database.
    pub fn run_elsewhere(self, process: &mut Process, db: PgPool) {
        process.supervise("stream", self.stream.keep(process.health(), process.shutdown()));
        process.supervise("wakeups", forward_wakeups(db, self.relay.wakeup(), process.shutdown()));
    }
}

/// How the relay reads the write-ahead log; `None` unless it is to.
///
/// # Errors
/// [`StartError::Setting`] if `REPLICATION_URL` is missing or malformed.
pub fn wal_config(mode: RelayMode, relay: &RelayArgs) -> Result<Option<WalConfig>, StartError> {
    if mode != RelayMode::Cdc {
        return Ok(None);
    }
    let url =
        relay.replication_url.as_deref().ok_or_else(|| StartError::setting(URL, "is missing; RELAY=cdc needs it"))?;
    let mut config = WalConfig::new(ConnectionSettings::new(URL, url, "outbox-relay")?.options().clone());
    config.grace = relay.cdc_fallback_delay;
    Ok(Some(config))
}

const URL: &str = "REPLICATION_URL";
