//! The result of the audit for losses. Its size does not depend on the number of events.

use std::collections::BTreeMap;

use serde::Serialize;
use uuid::Uuid;

/// How many lost events of one subscription the result lists.
const MAX_LISTED: usize = 50;

/// What the audit for losses has compared, and what it has found.
#[derive(Debug, Default, Serialize)]
pub struct LossAudit {
    /// One entry for each subscription and each outbox that it reads.
    pub subscriptions: Vec<SubscriptionAudit>,
    /// What the audit should have compared, and could not. Treat each line as a failure.
    pub missing_databases: Vec<String>,
    /// What else the audit has not compared, and why.
    pub notes: Vec<String>,
}

/// How far the events of one outbox have come on their way to one inbox.
#[derive(Debug, Serialize)]
pub struct SubscriptionAudit {
    /// The subscription's name.
    pub subscription: String,
    /// The stream that it reads.
    pub stream: String,
    /// The service whose outbox has the events.
    pub producer: String,
    /// How many events are not lost, by what has become of them.
    pub counts: BTreeMap<Fate, u64>,
    /// `None` if no event is lost.
    pub loss: Option<Loss>,
}

impl SubscriptionAudit {
    pub(super) fn count(&mut self, fate: Fate, events: usize) {
        if events > 0 {
            *self.counts.entry(fate).or_default() += events as u64;
        }
    }
}

/// What has become of an event that is not lost.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, sqlx::Type, strum::Display,
)]
#[serde(rename_all = "snake_case")]
#[sqlx(type_name = "text", rename_all = "snake_case")]
pub enum Fate {
    #[strum(to_string = "processed")]
    Processed,
    /// The inbox has no row for the event, but is past its sequence, so it would drop the event as
    /// a duplicate. Usually retention has deleted the row, or an operator has skipped the event.
    #[strum(to_string = "passed by the inbox")]
    Passed,
    #[strum(to_string = "waiting in the outbox")]
    InOutbox,
    #[strum(to_string = "waiting in the stream")]
    InStream,
    #[strum(to_string = "waiting for a rebuild")]
    Rebuilding,
    #[strum(to_string = "parked")]
    Parked,
    #[strum(to_string = "dead letters")]
    DeadLetter,
    /// The event is from before the subscription's start, or the filter has left it out.
    #[strum(to_string = "not meant for this subscription")]
    NotSubscribed,
    #[strum(to_string = "reported by an open incident")]
    Reported,
    #[strum(to_string = "in a loss that an operator has accepted")]
    Accepted,
}

/// The published events that one inbox lacks, and that nothing will deliver.
#[derive(Debug, Default, Serialize)]
pub struct Loss {
    /// How many there are.
    pub events: usize,
    /// The first 50 of them.
    pub listed: Vec<LostEvent>,
    /// When the oldest of them was appended, in RFC 3339.
    pub since: String,
    /// A time just after the newest of them was appended.
    pub until: String,
}

impl Loss {
    pub(super) fn add(&mut self, event: LostEvent) {
        // All times are in UTC and have the same length, so they can be compared as text.
        if self.events == 0 || event.created_at < self.since {
            self.since.clone_from(&event.created_at);
        }
        if event.created_before > self.until {
            self.until.clone_from(&event.created_before);
        }
        self.events += 1;
        if self.listed.len() < MAX_LISTED {
            self.listed.push(event);
        }
    }
}

/// One event of a [`Loss`].
#[derive(Debug, Serialize, sqlx::FromRow)]
pub struct LostEvent {
    pub event_id: Uuid,
    pub event_type: String,
    pub aggregate_id: String,
    pub aggregate_sequence: i64,
    pub created_at: String,
    #[serde(skip)]
    created_before: String,
}
