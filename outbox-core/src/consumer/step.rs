//! The steps of one event, and where they lead. `process` runs these steps in a loop.
//!
//! Every event begins with an attempt. If an obstacle keeps the attempt from applying the event,
//! the event is *set aside*, which means that it is parked or becomes a dead letter.
//!
//! ```text
//!              the effect is committed, or the event is a duplicate
//! Attempt -------------------------------------------------------------> Done(Outcome)
//!  ^   |                                                                   ^
//!  |   +--> SetAside(Obstacle) --------------------------------------------+
//!  |            |                 the event is parked, or a dead letter
//!  +------------+
//!    its predecessor has taken effect in the meantime
//! ```

use std::time::Duration;

/// What has become of a message. Every outcome is committed in the database, so you may acknowledge
/// the message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::IntoStaticStr, strum::VariantNames)]
#[strum(serialize_all = "lowercase")]
#[non_exhaustive]
pub enum Outcome {
    /// This delivery has applied the event.
    Applied,
    /// The inbox has passed this event already, so this delivery has changed nothing. Usually an
    /// earlier delivery has applied the event. An event that an operator has discarded or erased is
    /// a duplicate too.
    Duplicate,
    /// The event waits in `parked_events`, for an attempt, for an earlier event of its aggregate, or
    /// for a release that has a handler for it.
    Parked,
    /// The message is a dead letter: it waits in `dead_letters` for an operator.
    Dead,
}

/// What the consumer does next with an event.
#[derive(Debug)]
pub enum Step {
    /// Look the event up, make its external call, and commit its effect.
    Attempt,
    /// The event cannot take effect now, so park the event or make it a dead letter.
    SetAside(Obstacle),
    /// The event has an outcome, so its message may be acknowledged.
    Done(Outcome),
}

/// Why an attempt has not applied an event.
#[derive(Debug)]
pub enum Obstacle {
    /// The event was not the next one of its aggregate. For example, event 3 has arrived before
    /// event 2, or another instance has just applied the same event.
    NotNext,
    /// The handler has failed, and gets the event again after `delay`. `attempts` is the number of
    /// failures so far that count towards a dead letter.
    Retry {
        attempts: i32,
        delay: Duration,
        error: String,
    },
    /// The handler is paused for `delay`, because its dependency has asked for that. Only the event
    /// that has got that answer has an `error`. No attempt is counted.
    Paused {
        delay: Duration,
        error: Option<String>,
    },
    /// The inbox could not record an event that it skips, so the event waits for this long.
    Postpone(Duration),
    /// The event waits for a release that has a handler for it: see `event_types`.
    NoHandler,
    /// The event waits for a release that has this subject filter: see `other_filters`.
    OtherFilter(String),
    /// The event needs an operator. For example, the handler has rejected the event or has failed
    /// for the last time, or another event has taken the same sequence.
    DeadLetter { attempts: i32, reason: String },
}

/// Why a message has no outcome. Do not acknowledge such a message, but deliver it again.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConsumerError {
    /// The database is unreachable, or it refused a statement of the inbox.
    #[error("the inbox cannot be read or written")]
    Database(#[source] crate::handler::BoxError),
    /// The shutdown began before the handler was called, or before the event could be parked or
    /// stored as a dead letter.
    #[error("the consumer is shutting down")]
    Stopped,
    /// The lease on a parked event was not renewed in time, so the event was left as it is. Any
    /// instance claims the event again when the lease has ended.
    #[error("the lease on a parked event could not be renewed")]
    LeaseNotRenewed,
}

impl From<sqlx::Error> for ConsumerError {
    fn from(error: sqlx::Error) -> Self {
        Self::Database(error.into())
    }
}
