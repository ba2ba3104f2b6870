//! The traits that an application implements to act on events, and the errors of those traits.
//!
//! Events end in a handler. Before the consumer calls one, it has dropped duplicates and put the
//! events of each aggregate in order.

use std::any::Any;
use std::error::Error;
use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::time::timeout;
use tracing::{Instrument, Span};

use crate::db::DbErrorClass;
use crate::db::database_epoch::{EarlierCalls, EpochSource};
use crate::event::Envelope;
use crate::outbox::{self, Transaction, ensure_open};
use crate::telemetry::error_chain;

/// How long the default `handle_batch` lets one event take in a transaction that several events
/// share. A slower event would hold up the others, so the batch fails, and each event gets a
/// transaction of its own.
///
/// Each statement gets the same limit. Otherwise a statement that hangs would keep the aggregates of
/// the whole batch locked, and their events could not take effect alone either.
const SHARED_TIMEOUT: Duration = Duration::from_secs(1);

/// An event as a handler receives it, with the payload decoded as `E`. Its `Debug` form has the
/// event's ids and type, and no payload.
pub struct Received<E> {
    /// The event's id, aggregate, sequence and context.
    pub envelope: Arc<Envelope>,
    /// The decoded payload.
    pub data: E,
    /// What `earlier_calls` needs for its answer. `None` unless the consumer gives the event to an
    /// [`ExternalHandler`].
    pub(crate) epochs: Option<EpochSource>,
    /// The event's span. `handle` may run in the task of a shared transaction, which belongs to
    /// no single event, so whoever calls `handle` enters this span.
    pub(crate) span: Span,
}

impl<E> fmt::Debug for Received<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Received")
            .field("envelope", &self.envelope)
            .finish_non_exhaustive()
    }
}

impl<E> Received<E> {
    /// Creates an event that you pass to a handler yourself, for example in a test.
    pub fn new(envelope: Arc<Envelope>, data: E) -> Self {
        Self {
            envelope,
            data,
            epochs: None,
            span: Span::none(),
        }
    }

    /// Tells an [`ExternalHandler`] whether this event may have been handled before, although your
    /// database shows no trace of that. For example, a restored backup lacks your record that order
    /// 42 was charged, if the charge came after the backup.
    ///
    /// You need this function if the other system forgets idempotency keys. Use it in `call`:
    ///
    /// 1. Commit your own record of the call.
    /// 2. Call `earlier_calls`. Ask only after the commit, so that the answer holds for the
    ///    database that has your record.
    /// 3. If you had a record already, or if the answer is
    ///    [`MaybeUnrecorded`](EarlierCalls::MaybeUnrecorded), look the earlier call up at the other
    ///    system before you repeat the call.
    ///
    /// # Errors
    /// Fails if the database cannot be reached. Return the error from `call`, so that the consumer
    /// retries the event.
    pub async fn earlier_calls(&self) -> Result<EarlierCalls, outbox::Error> {
        let Some(EpochSource {
            cache,
            database_epoch,
        }) = &self.epochs
        else {
            return Ok(EarlierCalls::MaybeUnrecorded {
                until: Instant::now(),
            });
        };
        Ok(cache
            .earlier_calls(self.envelope.appended_at(), database_epoch.as_deref())
            .await?)
    }
}

/// Handles events of type `E` whose whole effect is in your database. Register the handler with
/// [`Handlers::on`](crate::Handlers::on). If you must also call another system, implement
/// `ExternalHandler` instead.
///
/// # Examples
///
/// ```
/// # #[derive(serde::Serialize, serde::Deserialize)]
/// # struct OrderPaid { order_id: i64 }
/// # impl outbox_core::DomainEvent for OrderPaid {
/// #     const AGGREGATE: &'static str = "order";
/// #     const TYPE: &'static str = "OrderPaid";
/// # }
/// use outbox_core::{Handler, HandlerError, Received, Transaction};
///
/// struct Invoices;
///
/// impl Handler<OrderPaid> for Invoices {
///     async fn handle(
///         &self,
///         tx: &mut Transaction,
///         event: &Received<OrderPaid>,
///     ) -> Result<(), HandlerError> {
///         // No check for a duplicate: one never gets here. The order's id is the invoice's key,
///         // because a generated id would differ if this ran again after a restore.
///         sqlx::query("INSERT INTO invoices (order_id) VALUES ($1)")
///             .bind(event.data.order_id)
///             .execute(&mut **tx)
///             .await?;
///         Ok(())
///     }
/// }
/// ```
pub trait Handler<E: Sync>: Send + Sync + 'static {
    /// Applies the event by writing to `tx`, which the consumer commits afterwards.
    ///
    /// The consumer records the event in the same transaction, in tables that are called the
    /// *inbox*. Your change and that record commit together, so a duplicate of the event never
    /// reaches this function. The event has `tx` to itself, unless you have called
    /// [`Handlers::with_shared_transactions`](crate::Handlers::with_shared_transactions).
    ///
    /// The consumer may roll `tx` back and call this function again for the same event. The
    /// consumer also calls the function again if a restore of the database has undone the change.
    /// So change nothing outside `tx`, and derive the ids of new rows from the event, so that a
    /// second run makes the same change as the first. Never send `COMMIT` or `ROLLBACK` as SQL,
    /// because your change would no longer commit together with the record, and the consumer would
    /// not notice. After your `COMMIT`, a failure loses the rest of the effect. After your
    /// `ROLLBACK`, a second delivery repeats it.
    ///
    /// To undo a part of your work, use a savepoint, and append events only after it has ended. If
    /// you go on after an error there, or in an `EXCEPTION` block of PL/pgSQL, ignore only the error
    /// that you expect. The limits below also reach you as errors, and if you ignored one of those,
    /// the event would count as done without a step that a retry would have made.
    ///
    /// `tx` always runs at `read committed`, because the inbox must see what another instance has
    /// just committed. So protect a rule with a lock that every writer takes: `FOR UPDATE` on a row,
    /// or `SELECT pg_advisory_xact_lock(hashtext('room 7'))` if there is no row yet.
    ///
    /// Each of your statements waits at most 250 ms for a lock. After that the statement fails, and
    /// the event is retried. If another event's failure has already held this event up, the limit is
    /// 20 ms, so that a locked row cannot stall a whole queue of events.
    ///
    /// PostgreSQL cancels a statement after 30 s, or after your own `statement_timeout` if that is
    /// shorter, and the whole transaction must end within 35 s. After either limit the event is
    /// retried, so a handler that always takes longer never takes effect. Do not lift the first limit
    /// with `SET LOCAL statement_timeout = 0`. The consumer still gives up after 35 s, but your
    /// statement runs on, and each retry takes another connection until the pool is full.
    ///
    /// A statement that begins late also runs on after the 35 s, until its own 30 s are over. A
    /// deferred trigger has no limit at all, because PostgreSQL applies no `statement_timeout` to a
    /// commit. If such a trigger can be slow, end your handler with
    /// `SET CONSTRAINTS its_name IMMEDIATE`, which runs the trigger under the timeout.
    ///
    /// # Errors
    /// The variant of `HandlerError` that you return decides whether the event is retried.
    fn handle(
        &self,
        tx: &mut Transaction,
        event: &Received<E>,
    ) -> impl Future<Output = Result<(), HandlerError>> + Send;

    /// Applies several events, each of a different aggregate, that share one transaction. By
    /// default, this function calls `handle` for each event.
    ///
    /// The consumer calls this function only if you have asked for
    /// [shared transactions](crate::Handlers::with_shared_transactions). Otherwise it always calls
    /// `handle`.
    ///
    /// Override this function if you want one statement for all the events. Then let `handle` call it
    /// with a slice of one event, and keep the work in this function alone. With two copies, a later
    /// change to `handle` would hold for a single event, but not under load.
    ///
    /// If you append events, call [`Transaction::with_context`] with the consumed event's context
    /// before each append, so that each new event names the right cause. Your function works for
    /// several events at once, so its log lines and spans belong to none of them: add the ids that you
    /// need to each line.
    ///
    /// Your statements may take 30 s, but once the default `handle_batch` of another handler has run
    /// in the same transaction, your function gets only one second, and its work is thrown away if
    /// it takes longer. Handlers run in the order of their registration, so register yours first.
    ///
    /// If the batch fails, the consumer gives each event to `handle` in a transaction of its own,
    /// so that one bad event does not fail the others.
    fn handle_batch(
        &self,
        tx: &mut Transaction,
        events: &[&Received<E>],
    ) -> impl Future<Output = Result<(), HandlerError>> + Send {
        async move {
            tx.limit_statements(SHARED_TIMEOUT).await?;
            for event in events {
                tx.with_context(&event.envelope.context);
                let handle = async { self.handle(tx, event).await };
                timeout(SHARED_TIMEOUT, handle.instrument(event.span.clone())).await??;
                tx.ensure_limit_was_not_met()?;
                ensure_open(tx)?;
            }
            Ok(())
        }
    }
}

/// Handles events of type `E` that need a call to another system, such as a mail server. Register
/// the handler with [`Handlers::on_external`](crate::Handlers::on_external).
///
/// A call cannot be rolled back, and a slow call would keep a transaction open. So the handler has
/// two steps: `call` talks to the other system outside any transaction, and `handle` then stores
/// the result in your database.
///
/// # Examples
///
/// ```
/// # #[derive(serde::Serialize, serde::Deserialize)]
/// # struct OrderPaid { order_id: i64 }
/// # impl outbox_core::DomainEvent for OrderPaid {
/// #     const AGGREGATE: &'static str = "order";
/// #     const TYPE: &'static str = "OrderPaid";
/// # }
/// # async fn send_mail(_: uuid::Uuid, _: i64) -> std::io::Result<String> { Ok(String::new()) }
/// use outbox_core::{ExternalHandler, HandlerError, Received, Transaction};
///
/// struct Receipts;
///
/// impl ExternalHandler<OrderPaid> for Receipts {
///     /// The mail's id.
///     type Output = String;
///
///     async fn call(&self, event: &Received<OrderPaid>) -> Result<String, HandlerError> {
///         let idempotency_key = event.envelope.id;
///         // The error is logged and stored, so it must not quote a URL that has a token.
///         send_mail(idempotency_key, event.data.order_id)
///             .await
///             .map_err(|error| HandlerError::Unavailable(error.into()))
///     }
///
///     async fn handle(
///         &self,
///         tx: &mut Transaction,
///         event: &Received<OrderPaid>,
///         mail_id: &String,
///     ) -> Result<(), HandlerError> {
///         sqlx::query("INSERT INTO receipts (order_id, mail_id) VALUES ($1, $2)")
///             .bind(event.data.order_id)
///             .bind(mail_id)
///             .execute(&mut **tx)
///             .await?;
///         Ok(())
///     }
/// }
/// ```
pub trait ExternalHandler<E: Sync>: Send + Sync + 'static {
    /// The result of `call`, such as the id of a sent mail, which the consumer passes to `handle`.
    type Output: Send + Sync + 'static;

    /// Calls the other system, outside any transaction.
    ///
    /// This function may run more than once for the same event, for example after a crash, and even
    /// concurrently in another instance. So send `event.envelope.id` as the *idempotency key*, the
    /// value by which the other system recognises a repeated request.
    ///
    /// A statement that you run on your pool here has only the pool's `statement_timeout`. Without
    /// one, it runs on after the call is cancelled, and keeps its connection.
    ///
    /// `handle` can rely on the rows that `call` has committed. A restore of the database could
    /// remove those rows, so the consumer retries the event if the database restarts or is restored
    /// between `call` and the commit of `handle`.
    fn call(
        &self,
        event: &Received<E>,
    ) -> impl Future<Output = Result<Self::Output, HandlerError>> + Send;

    /// Stores `output`, the result of `call`, in `tx`. The rules of [`Handler::handle`] apply here
    /// too.
    fn handle(
        &self,
        tx: &mut Transaction,
        event: &Received<E>,
        output: &Self::Output,
    ) -> impl Future<Output = Result<(), HandlerError>> + Send;

    /// Stores the results of several calls in one transaction, if you have asked for shared
    /// transactions. The rules of [`Handler::handle_batch`] apply here too.
    fn handle_batch(
        &self,
        tx: &mut Transaction,
        events: &[(&Received<E>, &Self::Output)],
    ) -> impl Future<Output = Result<(), HandlerError>> + Send {
        async move {
            tx.limit_statements(SHARED_TIMEOUT).await?;
            for (event, output) in events {
                tx.with_context(&event.envelope.context);
                let handle = async { self.handle(tx, event, output).await };
                timeout(SHARED_TIMEOUT, handle.instrument(event.span.clone())).await??;
                tx.ensure_limit_was_not_met()?;
                ensure_open(tx)?;
            }
            Ok(())
        }
    }
}

/// An error of any type that can be sent between threads.
pub type BoxError = Box<dyn Error + Send + Sync>;

/// Why a handler failed. The variant tells the consumer whether to retry the event or to give up.
///
/// An event on which the consumer gives up becomes a *dead letter*: the event stays in your
/// database until an operator retries or discards the event.
///
/// The operator `?` converts any error, including `anyhow::Error`, to `Retry`. If the database is
/// at fault, `?` converts the error to `Unavailable` instead, so that an outage makes no dead
/// letters. A missing table, column or privilege also counts as a fault of the database, because a
/// migration repairs it.
///
/// # Examples
///
/// ```
/// use outbox_core::HandlerError;
///
/// fn classify(status: u16) -> HandlerError {
///     let problem = format!("the carrier responds with {status}");
///     match status {
///         // A redirect or a 401 ends when somebody corrects the address or the key.
///         300..=399 | 401 | 408 | 409 | 429 | 500.. => HandlerError::Unavailable(problem.into()),
///         _ => HandlerError::Reject(problem),
///     }
/// }
///
/// assert_eq!(classify(503).to_string(), "unavailable: the carrier responds with 503");
/// assert_eq!(classify(400).to_string(), "rejected: the carrier responds with 400");
/// ```
#[derive(Debug)]
#[non_exhaustive]
pub enum HandlerError {
    /// The event or your code may be at fault. The failure counts as an attempt, as a panic does,
    /// and after the last attempt the event becomes a dead letter.
    Retry(BoxError),
    /// A dependency is down, or its response was lost. The failure does not count as an attempt, so
    /// a long outage makes no dead letters. The event is retried with backoff, within the retry
    /// budget of the handler's [`CallLimits`](crate::CallLimits).
    ///
    /// The other system may have acted although you got no response. Only your idempotency key
    /// keeps the retry from acting a second time.
    Unavailable(BoxError),
    /// The other system has said when to come back, as with HTTP's `Retry-After`. The failure does
    /// not count as an attempt. For the given time, up to an hour, this process starts no call of
    /// any handler that shares the same [`CallLimits`](crate::CallLimits).
    RetryAfter(Duration, BoxError),
    /// The event can never succeed, so the event becomes a dead letter with this reason.
    Reject(String),
}

impl HandlerError {
    /// The attribute `error.type` of the event's span.
    pub(crate) fn error_type(&self) -> &'static str {
        match self {
            Self::Retry(_) => "retry",
            Self::Unavailable(_) => "unavailable",
            Self::RetryAfter(..) => "retry_after",
            Self::Reject(_) => "reject",
        }
    }
}

/// Prints the reason with all of its causes. You cannot walk the causes yourself with
/// [`Error::source`], because a type to which `?` converts every error cannot be an `Error` itself.
impl fmt::Display for HandlerError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Retry(cause) => write!(f, "failed: {}", error_chain(&**cause)),
            Self::Unavailable(cause) => write!(f, "unavailable: {}", error_chain(&**cause)),
            Self::RetryAfter(delay, cause) => {
                write!(f, "unavailable for {delay:?}: {}", error_chain(&**cause))
            }
            Self::Reject(reason) => write!(f, "rejected: {reason}"),
        }
    }
}

impl<E: Into<BoxError> + 'static> From<E> for HandlerError {
    fn from(mut error: E) -> Self {
        // For an `anyhow::Error`, `into` would hide a `sqlx::Error` behind a private type of
        // anyhow. An outage of the database would then go unrecognised, and count as an attempt.
        let error = match (&mut error as &mut dyn Any).downcast_mut::<anyhow::Error>() {
            Some(error) => std::mem::replace(error, anyhow::anyhow!(""))
                .reallocate_into_boxed_dyn_error_without_backtrace(),
            None => error.into(),
        };
        match DbErrorClass::of(&*error) {
            Some(class) if class.is_transient() => Self::Unavailable(error),
            _ => Self::Retry(error),
        }
    }
}
