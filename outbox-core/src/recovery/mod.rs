//! Recovery from data loss: the reconciler compares this database with its streams, and repairs or
//! reports each difference.
//!
//! | Difference | Check | Repair |
//! |---|---|---|
//! | published in the outbox, not in the stream | `StreamCheck` | republish |
//! | in the own stream, not in the outbox | `OutboxCheck` | backfill, and repair the rows |
//! | acknowledged, not in the inbox | `InboxCheck` | deliver again |
//! | either of the last two, without a restore | the same | open an incident |
//! | no longer available | each | open an incident |
//!
//! Nothing detects a restore for certain. So *checkpoints* record up to where a stream and the
//! database are consistent. A restore rolls the checkpoints back too, and the reconciler compares
//! everything after the last valid one.
//!
//! Three modules protect the data meanwhile. `peers` keeps a copy of the database from doing any
//! work, `epoch` decides when writes may go on after a restart or a restore, and `lost_change` holds
//! back the timeouts of an aggregate that lacks a change. In the consumer, `restore_guard` makes a
//! handler that runs again repeat its first effect.

pub(crate) mod check;
mod checkpoint;
pub(crate) mod epoch;
pub(crate) mod holes;
pub(crate) mod inbox;
pub(crate) mod lost_change;
pub(crate) mod outbox;
pub(crate) mod peers;
pub(crate) mod repair;
mod shared;
pub(crate) mod stream;

use std::time::Duration;

use futures::future::BoxFuture;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use self::check::Check;
pub use self::peers::SECOND_DATABASE;
use self::shared::DatabaseState;
use crate::config::Backoff;
use crate::nats::broker::{Broker, BrokerError};
use crate::outbox::Outbox;
use crate::outbox::admission::Decision;
use crate::util::sync::resume_panic;

const CHECK_INTERVAL: Duration = Duration::from_secs(5);
const RETRY: Backoff = Backoff {
    base: Duration::from_millis(100),
    max: Duration::from_secs(2),
};

/// Runs each check at the start, when the database epoch or the broker connection changes, and
/// every few seconds.
pub(crate) struct Reconciler {
    outbox: Outbox,
    broker: Broker,
    database_epoch: watch::Sender<String>,
    checks: Vec<BoxFuture<'static, ()>>,
}

impl Reconciler {
    /// A reconciler without checks.
    pub fn new(outbox: Outbox, broker: Broker) -> Self {
        Self {
            outbox,
            broker,
            database_epoch: watch::Sender::default(),
            checks: Vec::new(),
        }
    }

    /// Adds a check, whose health component fails until the check has passed once.
    pub fn add(&mut self, mut check: impl Check) {
        let health = self.outbox.health.clone();
        let broker = self.broker.clone();
        let mut epochs = self.database_epoch.subscribe();
        let admission = self.outbox.admission.clone();
        health.fail(&check.component(), "not checked yet");
        self.checks.push(Box::pin(async move {
            // Wait until `run` has read the epoch for the first time.
            let _ = epochs.changed().await;
            let mut failures = 0;
            loop {
                let decision = admission.wait_for(Decision::allows_writes).await;
                let connection = broker.connections();
                let database_epoch = epochs.borrow_and_update().clone();
                let result = if decision == Decision::Granted {
                    check.run_once(&database_epoch).await
                } else {
                    match check.run_without_broker(&database_epoch).await {
                        Ok(()) if broker.is_connected() => Err(BrokerError::request("not admitted").into()),
                        Ok(()) => Err(BrokerError::request("not connected").into()),
                        Err(error) => Err(error.into()),
                    }
                };
                health.report(&check.component(), &result);
                failures = if result.is_ok() { 0 } else { failures + 1 };
                tokio::select! {
                    _ = epochs.changed() => {}
                    _ = admission.wait_for(|new| new != decision) => {}
                    () = broker.connected_after(connection) => {}
                    () = check.requested() => {}
                    () = sleep(if failures == 0 { CHECK_INTERVAL } else { RETRY.delay(failures) }) => {}
                }
            }
        }));
    }

    /// Runs until it is dropped. Each check is a task, so that a long repair delays no other.
    pub async fn run(self) {
        let mut checks: JoinSet<()> = self.checks.into_iter().collect();
        loop {
            let state = DatabaseState::read(&self.outbox.db).await;
            self.outbox.health.report("database epoch", &state);
            let warning = self.broker.version_warning();
            self.outbox.health.set_warning("broker", warning.as_deref());
            let interval = if state.is_ok() {
                CHECK_INTERVAL
            } else {
                RETRY.max / 2
            };
            if let Ok(state) = state {
                state.report(&self.outbox.health);
                self.database_epoch.send_if_modified(|known| {
                    std::mem::replace(known, state.database_epoch) != *known
                });
            }
            // A transaction that meets the write barrier ends this wait, so that a new epoch is
            // noticed at once. So does a check that has found a shared stream.
            let _ = timeout(interval, self.outbox.wake_reconciler.notified()).await;
            if let Some(check) = checks.try_join_next() {
                resume_panic(check);
            }
        }
    }
}
