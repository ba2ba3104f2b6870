//! What a service does with the events it consumes: the traits that it implements.

use std::error::Error;

use sqlx::PgTransaction;

use crate::database::{Fault, check_open};
use crate::event::Envelope;
use crate::wire::WireError;

/// The easy form of a handler: one event, one effect. It is a [`BatchHandler`] too, which handles the events of a batch one after
/// the other, in one transaction.
///
/// Write a [`BatchHandler`] instead if an event calls another system, or if one statement for many events
/// is much faster than one statement for each.
pub trait EventHandler: Send + Sync + 'static {
    /// The service's own view of the events it knows.
    type Event: Send + Sync;

    /// Reads an event, as [`BatchHandler::decode`] does.
    ///
    /// # Errors
    /// [`WireError`]: the event becomes a dead letter.
    fn decode(&self, envelope: &Envelope) -> Result<Option<Self::Event>, WireError>;

    /// The effect of one event. `tx` also records the event as processed, so the two commit together.
    ///
    /// The consumer may roll `tx` back and call this again for the same event, also after a restored backup. So change nothing
    /// outside `tx`, compute new ids from the event, and append events with the context of `envelope`.
    fn handle(
        &self,
        tx: &mut PgTransaction<'_>,
        envelope: &Envelope,
        event: &Self::Event,
    ) -> impl Future<Output = Result<(), HandlerError>> + Send;
}

/// The form of a handler that sees many events at once: for external calls, and for speed.
///
/// The consumer catches a panic of `prepare` or `apply` and treats it as [`HandlerError::Retry`].
pub trait BatchHandler: Send + Sync + 'static {
    /// The service's own view of the events it knows.
    type Event: Send + Sync;
    /// What [`BatchHandler::prepare`] learned or did.
    type Prepared: Send + Sync;

    /// Reads an event. Return `None` for a type that this service does not know: the event then takes its
    /// place in the order of its aggregate and has no effect.
    ///
    /// # Errors
    /// [`WireError`]: the event becomes a dead letter, as after a panic. Use [`Envelope::unknown_version`] for an unknown
    /// version of a known type.
    fn decode(&self, envelope: &Envelope) -> Result<Option<Self::Event>, WireError>;

    /// Calls other systems, outside any transaction. The consumer prepares all events of a batch side by side, up to some
    /// hundreds: the handler must limit the requests that each system gets at a time.
    ///
    /// It may run again for the same event, here or in another instance. Pass `envelope.id` to the other
    /// system as idempotency key, so that a second call does nothing. If the other system may have acted, return
    /// [`HandlerError::Undecided`], because a `?` gives the event up after some attempts.
    fn prepare(
        &self,
        envelope: &Envelope,
        event: &Self::Event,
    ) -> impl Future<Output = Result<Self::Prepared, HandlerError>> + Send;

    /// The effect of all these events, in the transaction that records them as processed.
    ///
    /// The consumer promises that no event has taken effect before, that each event is the next one of its
    /// aggregate, and that no two events are of one aggregate of the producer.
    ///
    /// **Two events may still change one row of yours**: two payments for one order are two aggregates of the
    /// payment service. Apply the events in the order of the slice: the second sees what the first changed,
    /// the row's last state wins, and if both changes append an event, append both. Another transaction may
    /// change the same rows at the same time: lock them before you read them, in the order of their keys.
    ///
    /// Let no nested transaction be cancelled while it begins: sqlx then ends `tx`, and each later statement commits by
    /// itself.
    ///
    /// If this returns an error, the consumer rolls the transaction back and applies each event in a
    /// transaction of its own, so that one bad event does not stop the others. Change nothing outside `tx`.
    fn apply(
        &self,
        tx: &mut PgTransaction<'_>,
        events: &[Incoming<'_, Self::Event, Self::Prepared>],
    ) -> impl Future<Output = Result<(), HandlerError>> + Send;
}

impl<H: EventHandler> BatchHandler for H {
    type Event = <H as EventHandler>::Event;
    type Prepared = ();

    fn decode(&self, envelope: &Envelope) -> Result<Option<<H as EventHandler>::Event>, WireError> {
        EventHandler::decode(self, envelope)
    }

    async fn prepare(&self, _envelope: &Envelope, _event: &<H as EventHandler>::Event) -> Result<(), HandlerError> {
        Ok(())
    }

    async fn apply(
        &self,
        tx: &mut PgTransaction<'_>,
        events: &[Incoming<'_, <H as EventHandler>::Event, ()>],
    ) -> Result<(), HandlerError> {
        for Incoming { envelope, event, .. } in events {
            self.handle(tx, envelope, event).await?;
            check_open(tx)?;
        }
        Ok(())
    }
}

/// An event as [`BatchHandler::apply`] receives it.
#[derive(Debug)]
pub struct Incoming<'a, E, P> {
    /// Its identity and order.
    pub envelope: &'a Envelope,
    /// What [`BatchHandler::decode`] read.
    pub event: &'a E,
    /// What [`BatchHandler::prepare`] returned.
    pub prepared: &'a P,
}

/// Why a handler did not handle an event.
#[derive(Debug)]
pub enum HandlerError {
    /// Try again later. `?` makes this of any type that implements [`Error`].
    Retry(Box<dyn Error + Send + Sync>),
    /// Try again until it succeeds, because another system may have acted on the event, and only its answer tells.
    /// The event never becomes a dead letter for this. Only `prepare` calls other systems: from `apply` it is the same
    /// as [`HandlerError::Retry`].
    Undecided(Box<dyn Error + Send + Sync>),
    /// Never try again: the event becomes a dead letter with this reason.
    Reject(String),
}

impl HandlerError {
    /// What the failure says about the work that met it; `None` if the database is not the cause.
    pub(crate) fn fault(&self) -> Option<Fault> {
        match self {
            Self::Retry(error) | Self::Undecided(error) => Fault::of(&**error),
            Self::Reject(_) => None,
        }
    }
}

impl<E: Error + Send + Sync + 'static> From<E> for HandlerError {
    fn from(error: E) -> Self {
        Self::Retry(Box::new(error))
    }
}
