//! One event in hand: how far it has come, and what became of it.

use std::error::Error;
use std::time::Duration;

use tracing::Span;
use uuid::Uuid;

use super::dead_letters::DeadLetter;
use super::parking::{ParkReason, Parked};
use crate::event::{Envelope, WireMessage};
use crate::handler::{BatchHandler, HandlerError, Incoming};
use crate::measure;

/// What became of one delivered message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Delivery {
    /// The event took effect now.
    Applied,
    /// The event took effect before, so nothing happened.
    Duplicate,
    /// The event waits in the database for its next attempt.
    Parked,
    /// The message is a dead letter, since now or since before.
    Dead,
}

impl Delivery {
    pub(super) fn count(self, consumer: &str, event_type: &str) {
        let outcome = match self {
            Self::Applied => "applied",
            Self::Duplicate => "duplicate",
            Self::Parked => "parked",
            Self::Dead => "dead",
        };
        let (consumer, event_type) = (consumer.to_owned(), event_type.to_owned());
        metrics::counter!(measure::DELIVERIES, "consumer" => consumer, "event_type" => event_type, "outcome" => outcome)
            .increment(1);
    }
}

/// Why a batch was not handled to its end: deliver the batch again.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConsumerError {
    /// A statement of the inbox failed, or the database did not reply.
    #[error("the inbox cannot be read or written")]
    Database(#[from] sqlx::Error),
    /// The effect of the events cannot be stored, and the events are not known to be the cause.
    #[error("the effect of the events cannot be stored")]
    Effect(#[source] Box<dyn Error + Send + Sync>),
}

impl From<HandlerError> for ConsumerError {
    fn from(error: HandlerError) -> Self {
        match error {
            HandlerError::Retry(error) | HandlerError::Undecided(error) => Self::Effect(error),
            HandlerError::Reject(reason) => Self::Effect(reason.into()),
        }
    }
}

#[derive(Debug, thiserror::Error)]
#[error("the handler panicked")]
pub(super) struct Panicked;

pub(super) struct Item<'a, H: BatchHandler> {
    /// Its index in the batch.
    pub(super) place: usize,
    pub(super) message: &'a WireMessage,
    pub(super) envelope: Envelope,
    /// Does the handler know its type?
    pub(super) is_known: bool,
    /// Covers all the time that the consumer has the event in hand.
    pub(super) span: Span,
    /// Set if it was parked when the consumer took it.
    pub(super) parked: Option<WasParked>,
    pub(super) step: Step<H::Event, H::Prepared>,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct WasParked {
    pub(super) attempts: i32,
    /// It has waited as long as the gap deadline.
    pub(super) is_overdue: bool,
}

/// How far an event has come.
pub(super) enum Step<E, P> {
    /// The handler has read it; `None` for a type that the handler does not know.
    Decoded(Option<E>),
    /// It is the next one of its aggregate.
    Next(E),
    /// It is the next one, and the handler has prepared it.
    Prepared(E, P),
    /// It is the next one and changes nothing: the handler does not know its type, or the database lost the rows that it
    /// changed before.
    WithoutEffect,
    /// An earlier event of its aggregate has not taken effect.
    Early,
    /// The gap before it is open: it waits until the gap closes, or this long.
    Waits(Duration),
    /// The gap before it stays open for too long: it becomes a dead letter.
    Missing { reason: String },
    /// Its handler failed and may succeed later.
    Failed { attempts: i32, wait: Duration, error: String },
    /// It becomes a dead letter.
    Rejected { attempts: i32, reason: String },
    /// Another event has taken its sequence: it becomes a dead letter.
    Conflicts { reason: String },
    /// The database already records this of it.
    Settled(Delivery),
}

impl<H: BatchHandler> Item<'_, H> {
    pub(super) fn attempts(&self) -> i32 {
        self.parked.map_or(0, |parked| parked.attempts)
    }

    pub(super) fn takes_effect(&self) -> bool {
        matches!(self.step, Step::Prepared(..) | Step::WithoutEffect)
    }

    /// Did its handler give it an effect?
    pub(super) fn is_handled(&self) -> bool {
        matches!(self.step, Step::Prepared(..))
    }

    /// A parked event that is settled still changes something: it leaves the parked ones.
    pub(super) fn changes_nothing(&self) -> bool {
        matches!(self.step, Step::Settled(_)) && self.parked.is_none()
    }

    pub(super) fn leaves_the_parked_ones(&self) -> bool {
        self.parked.is_some()
            && !matches!(self.step, Step::Waits(_) | Step::Failed { .. } | Step::Settled(Delivery::Dead))
    }

    /// It was parked and a dead letter at the same time.
    pub(super) fn was_dead(&self) -> bool {
        self.parked.is_some() && matches!(self.step, Step::Settled(Delivery::Dead))
    }

    pub(super) fn incoming(&self) -> Option<Incoming<'_, H::Event, H::Prepared>> {
        let Step::Prepared(event, prepared) = &self.step else { return None };
        Some(Incoming { envelope: &self.envelope, event, prepared })
    }

    pub(super) fn to_park(&self) -> Option<Parked<'_>> {
        let (reason, attempts, wait, error) = match &self.step {
            Step::Waits(wait) => (ParkReason::Gap, self.attempts(), *wait, None),
            Step::Failed { attempts, wait, error } => (ParkReason::Retry, *attempts, *wait, Some(error.clone())),
            _ => return None,
        };
        Some(Parked { message: self.message, envelope: &self.envelope, reason, attempts, wait, error })
    }

    pub(super) fn dead_letter(&self) -> Option<DeadLetter<'_>> {
        let (attempts, reason) = match &self.step {
            Step::Rejected { attempts, reason } => (*attempts, reason),
            Step::Missing { reason } => (self.attempts(), reason),
            Step::Conflicts { reason } => (0, reason),
            _ => return None,
        };
        let (event_id, envelope) = (Some(self.envelope.id), Some(&self.envelope));
        Some(DeadLetter { message: self.message, event_id, envelope, reason, attempts })
    }

    pub(super) fn delivery(&self) -> Delivery {
        match self.step {
            Step::Prepared(..) | Step::WithoutEffect => Delivery::Applied,
            Step::Settled(delivery) => delivery,
            Step::Missing { .. } | Step::Rejected { .. } | Step::Conflicts { .. } => Delivery::Dead,
            Step::Decoded(_) | Step::Next(_) | Step::Early | Step::Waits(_) | Step::Failed { .. } => Delivery::Parked,
        }
    }

    /// Counts what became of the event in this delivery.
    pub(super) fn count_delivery(&self, consumer: &str) {
        let delivery = self.delivery();
        delivery.count(consumer, self.type_label());
        if let Some(age) = self.envelope.appended_at().and_then(measure::age).filter(|_| delivery == Delivery::Applied)
        {
            metrics::histogram!(measure::APPEND_TO_EFFECT_SECONDS).record(age);
        }
    }

    /// Counts and logs what a committed transaction has stored about an event that did not take effect.
    pub(super) fn report_set_aside(&self) {
        match self.step {
            Step::Waits(_) => ParkReason::Gap.count(self.type_label()),
            Step::Failed { .. } => ParkReason::Retry.count(self.type_label()),
            _ => {}
        }
        if let Some(letter) = self.dead_letter() {
            letter.log();
        }
    }

    /// A label has few values, so every type that the handler does not know is `other`.
    fn type_label(&self) -> &str {
        if self.is_known { &self.envelope.event_type } else { "other" }
    }
}

/// The ids of the items that `is_wanted` selects.
pub(super) fn ids_of<'a, 'm: 'a, H: BatchHandler>(
    items: &'a [Item<'m, H>],
    is_wanted: impl Fn(&Item<'m, H>) -> bool,
) -> Vec<Uuid> {
    items.iter().filter(|item| is_wanted(item)).map(|item| item.envelope.id).collect()
}
