//! The service consumes its own event, and then schedules a timeout.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use outbox_core::{
    CallLimits, DomainEvent, ExternalHandler, Handler, HandlerError, Handlers, Received,
    Transaction, timeouts,
};
use serde::{Deserialize, Serialize};

#[derive(Serialize, Deserialize)]
pub struct NoteTaken;

impl DomainEvent for NoteTaken {
    const AGGREGATE: &'static str = "note";
    const TYPE: &'static str = "NoteTaken";
}

#[derive(Serialize, Deserialize)]
struct ReminderDue;

impl DomainEvent for ReminderDue {
    const AGGREGATE: &'static str = "note";
    const TYPE: &'static str = "ReminderDue";
}

/// Makes a span and logs a line. Both say for which note, so that a test knows which ids to expect.
#[tracing::instrument(skip_all, fields(place = place, note = note))]
pub fn work(place: &str, note: &str) {
    tracing::warn!(place, note, "working");
}

/// The events share transactions and the timeouts do not, so that the tests see the ids in both cases.
pub fn for_events() -> Handlers {
    let limits = CallLimits::from_timeout(Duration::from_secs(10));
    Handlers::new()
        .on_external(Archive::default(), &limits)
        .ignoring(&[])
        .with_shared_transactions()
}

pub fn for_timeouts() -> Handlers {
    Handlers::new().on(Reminders)
}

/// Its first call fails, so one event is retried.
#[derive(Default)]
struct Archive {
    has_failed: AtomicBool,
}

impl ExternalHandler<NoteTaken> for Archive {
    type Output = ();

    async fn call(&self, event: &Received<NoteTaken>) -> Result<(), HandlerError> {
        work("call", &event.envelope.aggregate.key);
        if !self.has_failed.swap(true, Ordering::Relaxed) {
            return Err("the archive has failed".into());
        }
        Ok(())
    }

    async fn handle(
        &self,
        tx: &mut Transaction,
        event: &Received<NoteTaken>,
        (): &(),
    ) -> Result<(), HandlerError> {
        let note = &event.envelope.aggregate.key;
        work("handle", note);
        schedule_reminder(tx, note, Duration::ZERO).await
    }
}

#[tracing::instrument(skip_all)]
async fn schedule_reminder(
    tx: &mut Transaction,
    note: &str,
    delay: Duration,
) -> Result<(), HandlerError> {
    tracing::info!(delay_seconds = delay.as_secs(), "scheduling a reminder");
    timeouts::schedule(tx, note, delay, &ReminderDue).await?;
    Ok(())
}

struct Reminders;

impl Handler<ReminderDue> for Reminders {
    async fn handle(
        &self,
        _: &mut Transaction,
        timeout: &Received<ReminderDue>,
    ) -> Result<(), HandlerError> {
        work("timeout", &timeout.envelope.aggregate.key);
        Ok(())
    }
}
