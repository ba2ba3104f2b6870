//! Finds messages that the inbox lacks and that the broker will not deliver again. Without this
//! check:
//!
//! 1. The consumer applies messages 1 to 10, and acknowledges them.
//! 2. An operator restores a backup that has the effects of 1 to 6.
//! 3. The broker goes on with 11. Nothing ever applies 7 to 10.
//!
//! The broker reports an *ack floor*: the stream sequence up to which every message is
//! acknowledged. Each run of the check, which we call a *pass*, records that floor as a checkpoint
//! in the database. The restore takes the checkpoint back to 6 or less, and changes the database
//! epoch. The next pass notices the new epoch, reads the stream from the checkpoint on, and hands
//! those messages to the consumer again. The inbox drops the ones that it already has, so this is
//! harmless if the database has only restarted.
//!
//! A pass also reports two losses that it cannot repair: messages that the stream removed before
//! the inbox had them, and messages that another database has acknowledged (see `shared`).
//!
//! Begin with `run_once`, which lists the steps of a pass. `pass` decides which messages each step
//! gets, and the other modules are the steps.

mod durable_check;
mod messages;
mod pass;
mod unavailable;

use std::fmt;
use std::time::Duration;

use async_nats::jetstream::consumer::Info;
use async_nats::jetstream::stream;
use time::OffsetDateTime;

use self::durable_check::DurableCheck;
use self::messages::Messages;
use self::pass::{Continuity, Pass, Positions};
use self::unavailable::Unavailable;
use super::check::{Check, ReconcileError};
use super::checkpoint::{Checkpoint, Checkpoints};
use crate::consumer::start::admit_first_events;
use crate::consumer::{Consumer, Start, durable};
use crate::db::database_epoch::record_database_epoch;
use crate::db::with_db_timeout;
use crate::nats::broker::{Broker, BrokerError};
use crate::outbox::Outbox;

/// How long a pass waits after the consumer has asked for one. The acks of earlier messages arrive
/// meanwhile, so that the pass can move the checkpoint past the event that was just parked.
const ACK_LINGER: Duration = Duration::from_millis(250);

/// Compares a consumer's inbox with its stream and its durable consumer.
pub struct InboxCheck {
    outbox: Outbox,
    consumer: Consumer,
    checkpoints: Checkpoints,
    /// The conditions of the last pass that got as far as its checkpoint; `None` before the first.
    conditions: Option<Conditions>,
    /// When the subscription starts. `None` means the beginning of the stream.
    start_time: Option<OffsetDateTime>,
    /// See [`Pass::unverified_up_to`].
    unverified_up_to: u64,
    durable_check: DurableCheck,
    /// The last sequence of the stream at the last pass.
    stream_end: u64,
}

impl fmt::Debug for InboxCheck {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("InboxCheck")
            .field("consumer", &self.consumer)
            .finish_non_exhaustive()
    }
}

/// The consumer commits before it acknowledges, so an ack normally proves that the inbox has the
/// message. That proof holds only for as long as these three values stay the same.
#[derive(Debug, PartialEq)]
struct Conditions {
    /// In a new epoch, the database may have lost the commit.
    database_epoch: String,
    /// The number of the broker connection. After a reconnect, the broker may have lost messages,
    /// and may have given their sequences to new ones.
    connection: u64,
    /// If an administrator recreates the durable with a later start, its ack floor passes messages
    /// that it has never delivered.
    durable_start: Option<OffsetDateTime>,
}

impl InboxCheck {
    /// Creates the check of `consumer`, whose inbox is in the database of `outbox`.
    pub fn new(outbox: Outbox, broker: Broker, consumer: Consumer) -> Self {
        let subscription = consumer.subscription().clone();
        let checkpoints = Checkpoints {
            db: outbox.db.clone(),
            broker: broker.clone(),
            reader: subscription.durable,
            stream: subscription.stream.name,
        };
        Self {
            durable_check: DurableCheck::new(outbox.clone(), broker, consumer.clone()),
            outbox,
            consumer,
            checkpoints,
            conditions: None,
            start_time: None,
            unverified_up_to: 0,
            stream_end: 0,
        }
    }

    /// Records when the database epoch began, unless the last pass ran in the same epoch.
    async fn record_new_epoch(&self, database_epoch: &str) -> sqlx::Result<()> {
        let is_new = self
            .conditions
            .as_ref()
            .is_none_or(|known| known.database_epoch != database_epoch);
        if is_new {
            with_db_timeout(record_database_epoch(&self.outbox.db)).await?;
        }
        Ok(())
    }

    /// Compares the conditions of this pass with those of the last complete one.
    fn continuity(&self, conditions: &Conditions) -> Continuity {
        match &self.conditions {
            Some(known) if known == conditions => Continuity::Unbroken,
            None if conditions.connection <= 1 => Continuity::ProcessStart,
            _ => Continuity::Broken,
        }
    }

    /// Sets `start_time` to the start of the subscription or of its durable, whichever is earlier.
    async fn load_start_time(&mut self, durable_start: Option<OffsetDateTime>) -> sqlx::Result<()> {
        let subscribed_at =
            with_db_timeout(self.consumer.subscription().start_time(&self.outbox.db)).await?;
        self.start_time = subscribed_at.min(durable_start);
        Ok(())
    }

    /// Plans this pass, and remembers the two positions that the next pass needs.
    fn plan_pass(
        &mut self,
        checkpoint: Option<&Checkpoint>,
        skipped: u64,
        durable: &Info,
        stream: &stream::Info,
        continuity: Continuity,
    ) -> Pass {
        let positions = Positions {
            checkpoint: checkpoint.map(|checkpoint| checkpoint.sequence),
            skipped,
            ack_floor: durable.ack_floor.stream_sequence,
            delivered: durable.delivered.stream_sequence,
            is_idle: durable::is_idle(durable),
            stream_end: stream.state.last_sequence,
            previous_stream_end: self.stream_end,
            unverified_up_to: self.unverified_up_to,
        };
        let pass = pass::plan(positions, continuity);
        self.stream_end = positions.stream_end;
        self.unverified_up_to = pass.unverified_up_to;
        pass
    }

    fn starts_midway(&self) -> bool {
        self.consumer.subscription().start != Start::Beginning
    }

    fn messages(&self) -> Messages<'_> {
        Messages {
            outbox: &self.outbox,
            consumer: &self.consumer,
            checkpoints: &self.checkpoints,
            start_time: self.start_time,
        }
    }
}

impl Check for InboxCheck {
    fn component(&self) -> String {
        format!(
            "reconciliation of {}",
            self.consumer.subscription().component()
        )
    }

    async fn run_once(&mut self, database_epoch: &str) -> Result<(), ReconcileError> {
        self.record_new_epoch(database_epoch).await?;
        let broker = self.checkpoints.broker.clone();
        let connection = broker.connections();
        // Send the acks that are still in the client's buffer, so that the ack floor includes them.
        broker.flush().await;
        let durable = match self.consumer.subscription().info(&broker).await {
            // The producer has not created its stream yet. Checkpoint 0 records that the
            // subscription was there first, so that `unavailable` does not take it for a new
            // one later.
            Err(BrokerError::NoStream(_)) => {
                return self.checkpoints.record(0, database_epoch).await;
            }
            result => result?,
        };
        self.durable_check.run(&durable).await?;

        let conditions = Conditions {
            database_epoch: database_epoch.to_owned(),
            connection,
            durable_start: durable::start_time(&durable),
        };
        let continuity = self.continuity(&conditions);
        if continuity != Continuity::Unbroken {
            self.load_start_time(conditions.durable_start).await?;
        }
        let (checkpoint, stream) = self.checkpoints.last_valid().await?;
        if durable.delivered.stream_sequence > stream.state.last_sequence {
            return Ok(self.durable_check.delete(&durable).await?);
        }
        let unavailable = Unavailable {
            subscription: self.consumer.subscription(),
            checkpoints: &self.checkpoints,
            start_time: self.start_time,
        };
        let skipped = unavailable
            .skip(checkpoint.as_ref(), &durable, &stream, continuity)
            .await?;

        let pass = self.plan_pass(checkpoint.as_ref(), skipped, &durable, &stream, continuity);
        if let Some(range) = pass.redeliver {
            self.messages()
                .redeliver(range, checkpoint.as_ref(), &durable, connection)
                .await?;
        }
        if let Some(range) = pass.sample {
            self.messages()
                .report_foreign_acks(range, database_epoch)
                .await?;
        }
        // After a reconnect, the stream may have another message at this sequence, and the
        // checkpoint would vouch for a message that the pass has not seen.
        if let Some(sequence) = pass.checkpoint
            && broker.connections() == connection
        {
            self.checkpoints.record(sequence, database_epoch).await?;
        }
        self.conditions = Some(conditions);

        if self.starts_midway()
            && admit_first_events::<ReconcileError>(
                &self.checkpoints.db,
                &broker,
                self.consumer.subscription(),
                pass.complete_up_to,
                database_epoch,
            )
            .await?
        {
            self.consumer.wake_parked_loop();
        }
        Ok(())
    }

    /// A subscription that starts midway asks for a pass whenever it parks an event, because that
    /// event may be waiting for `admit_first_events`.
    async fn requested(&self) {
        if !self.starts_midway() {
            return std::future::pending().await;
        }
        self.consumer.wake_reconciler.notified().await;
        tokio::time::sleep(ACK_LINGER).await;
    }
}
