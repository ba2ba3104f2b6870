//! The one error of all that a route or a handler asks the library to do in the database.

use crate::db::{DbErrorClass, WriteRefusal};
use crate::nats::wire::WireError;

/// Why the library could not do something in your database, such as begin a transaction, append an
/// event or cancel a timeout. If a transaction is open, drop it after any of these errors, so that
/// your change does not commit without its event.
///
/// `?` converts the `sqlx::Error` of your own statements too, so a function that changes a row and
/// appends an event needs only this type.
///
/// # Examples
///
/// ```
/// fn http_status(error: &outbox_core::Error) -> u16 {
///     if error.is_transient() { 503 } else { 500 }
/// }
/// ```
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The library holds the write back for now. Nothing was committed.
    #[error("the outbox has refused the write")]
    Refused(#[from] WriteRefusal),
    /// A statement or the connection failed. This includes a sequence that the aggregate already
    /// has, which violates a unique constraint. A connection on which the database has stopped
    /// responding gives an I/O error of the kind `TimedOut`.
    #[error("a request to the database failed")]
    Database(#[source] sqlx::Error),
    /// The aggregate's type or key is empty, has more than 255 bytes, or has a control character.
    #[error("aggregate type and key must be 1 to 255 bytes without control characters")]
    InvalidAggregate,
    /// The event's context has an attribute that a message cannot carry.
    #[error(transparent)]
    InvalidAttribute(#[from] WireError),
    /// The event cannot be written as JSON.
    #[error("the event cannot be serialised")]
    Serialize(#[from] serde_json::Error),
    /// The event or the timeout has more than 8 MiB as JSON. Store the data elsewhere, and put a
    /// reference to it into the event.
    #[error("the event is larger than the limit of 8 MiB")]
    TooLarge,
    /// Several consumed events share the transaction, and you have not said which one is the cause.
    #[error("a batch handler must call Transaction::with_context before it appends")]
    NoContext,
    /// A handler has appended the same event twice.
    #[error("the handler appended two events with the same type and sequence")]
    DuplicateEvent,
    /// A transaction from [`begin_new`](crate::Outbox::begin_new) lacks event 1 of an aggregate.
    #[error("a transaction from Outbox::begin_new cannot change an aggregate that exists")]
    NotNew,
    /// You have cancelled a nested `begin`, which makes sqlx roll the whole transaction back.
    #[error("the outer transaction has ended, because a nested transaction failed to begin")]
    TransactionEnded,
    /// The [group](crate::GroupCommit) of your request has failed as a whole, or its function has
    /// panicked. The group may have committed.
    #[error("the request's group has failed")]
    Group(#[source] Box<dyn std::error::Error + Send + Sync>),
}

impl Error {
    /// Returns true if the same transaction may succeed later, as after an outage, a lock timeout
    /// or a [`WriteRefusal`]. Returns false if your data or your code is at fault.
    ///
    /// If the connection broke during the commit, the database may have committed. So retry only
    /// work that is safe to repeat.
    pub fn is_transient(&self) -> bool {
        DbErrorClass::of(self).is_some_and(DbErrorClass::is_transient)
    }
}

impl From<sqlx::Error> for Error {
    fn from(error: sqlx::Error) -> Self {
        match WriteRefusal::raised_in(&error) {
            Some(refusal) => Self::Refused(refusal),
            None => Self::Database(error),
        }
    }
}
