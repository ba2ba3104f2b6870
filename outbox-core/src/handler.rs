//! Event handlers and their errors.

use std::any::Any;
use std::error::Error;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::time::timeout;

use crate::consumer::epoch::{EarlierCalls, EpochSource};
use crate::db::DbErrorClass;
use crate::event::Envelope;
use crate::outbox::{Transaction, ensure_open};

/// An event that takes longer in a shared transaction gets one of its own.
const SHARED_TIMEOUT: Duration = Duration::from_secs(1);

/// A consumed event.
#[derive(Debug)]
pub struct Received<E> {
    /// Its id, aggregate, sequence and context.
    pub envelope: Arc<Envelope>,
    /// Its payload.
    pub data: E,
    /// `None` unless the event is given to an [`ExternalHandler`].
    pub(crate) epochs: Option<EpochSource>,
}

impl<E> Received<E> {
    /// An event that you pass to a handler yourself, for example in a test.
    pub fn new(envelope: Arc<Envelope>, data: E) -> Self {
        Self {
            envelope,
            data,
            epochs: None,
        }
    }

    /// Tells an [`ExternalHandler`] whether this event may have been handled before, in a way that
    /// your database does not show.
    ///
    /// You need this if the other system forgets idempotency keys. Commit your own record of the
    /// call first, and ask afterwards, so that the answer holds for the database that has your
    /// record. If you had a record already, or if the answer is
    /// [`MaybeUnrecorded`](EarlierCalls::MaybeUnrecorded), look the earlier call up at the other
    /// system before you repeat it.
    ///
    /// # Errors
    /// The database cannot be reached. Return the error from `call`, and the event is retried.
    pub async fn earlier_calls(&self) -> sqlx::Result<EarlierCalls> {
        let Some(EpochSource { cache, epoch }) = &self.epochs else {
            return Ok(EarlierCalls::MaybeUnrecorded {
                until: Instant::now(),
            });
        };
        cache
            .earlier_calls(self.envelope.appended_at(), epoch.as_deref())
            .await
    }
}

/// Handles events of type `E` whose whole effect is in the database. Register it with
/// [`Handlers::on`](crate::Handlers::on).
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
///         // No check for a duplicate: one never gets here.
///         sqlx::query("INSERT INTO invoices (order_id) VALUES ($1)")
///             .bind(event.data.order_id)
///             .execute(&mut **tx)
///             .await?;
///         Ok(())
///     }
/// }
/// ```
pub trait Handler<E: Sync>: Send + Sync + 'static {
    /// Applies the event. `tx` also records it in the inbox, so that the two commit together. Other
    /// events may share it, also earlier ones of the same aggregate.
    ///
    /// The consumer may roll back and call this again, also after a restore. So change nothing
    /// outside `tx`, and derive new ids from the event. A statement waits at most 250 ms for a
    /// lock; then the event is retried.
    fn handle(
        &self,
        tx: &mut Transaction,
        event: &Received<E>,
    ) -> impl Future<Output = Result<(), HandlerError>> + Send;

    /// Applies events of different aggregates that share a commit. Override it to use one statement
    /// for all, and call [`Transaction::with_context`] before each append. After an error, each
    /// event goes to `handle` in its own transaction.
    fn handle_batch(
        &self,
        tx: &mut Transaction,
        events: &[&Received<E>],
    ) -> impl Future<Output = Result<(), HandlerError>> + Send {
        async move {
            for event in events {
                timeout(
                    SHARED_TIMEOUT,
                    self.handle(tx.with_context(&event.envelope.context), event),
                )
                .await??;
                ensure_open(tx)?;
            }
            Ok(())
        }
    }
}

/// Handles events of type `E` in two steps: a call to another system, then its effect in the
/// database. Register it with [`Handlers::on_external`](crate::Handlers::on_external).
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
///         send_mail(idempotency_key, event.data.order_id)
///             .await
///             .map_err(|error| HandlerError::InDoubt(error.into()))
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
    /// The result of the call.
    type Output: Send + Sync + 'static;

    /// Calls the other system, outside any transaction. It may run again for the same event, even
    /// concurrently in another instance, so send `event.envelope.id` as the idempotency key.
    ///
    /// If the database restarts or is restored between this call and the commit of `handle`, the
    /// event is retried. So `handle` can rely on the rows that `call` has committed.
    fn call(
        &self,
        event: &Received<E>,
    ) -> impl Future<Output = Result<Self::Output, HandlerError>> + Send;

    /// Stores the result, as [`Handler::handle`] does.
    fn handle(
        &self,
        tx: &mut Transaction,
        event: &Received<E>,
        output: &Self::Output,
    ) -> impl Future<Output = Result<(), HandlerError>> + Send;

    /// See [`Handler::handle_batch`].
    fn handle_batch(
        &self,
        tx: &mut Transaction,
        events: &[(&Received<E>, &Self::Output)],
    ) -> impl Future<Output = Result<(), HandlerError>> + Send {
        async move {
            for (event, output) in events {
                timeout(
                    SHARED_TIMEOUT,
                    self.handle(tx.with_context(&event.envelope.context), event, output),
                )
                .await??;
                ensure_open(tx)?;
            }
            Ok(())
        }
    }
}

/// Any error.
pub type BoxError = Box<dyn Error + Send + Sync>;

/// Why a handler failed, which decides what becomes of the event.
///
/// `?` converts any error, `anyhow::Error` included, to `Retry`; or to `Unavailable` if the
/// database is at fault. That includes a missing table, column or privilege, which a migration
/// repairs.
///
/// # Examples
///
/// ```
/// use outbox_core::HandlerError;
///
/// fn classify(status: u16) -> HandlerError {
///     match status {
///         400..500 => HandlerError::Reject(format!("the carrier refuses it with {status}")),
///         _ => HandlerError::Unavailable(format!("the carrier responds with {status}").into()),
///     }
/// }
/// ```
#[derive(Debug)]
pub enum HandlerError {
    /// Counts as an attempt, as a panic does. After the last attempt the event is a dead letter.
    Retry(BoxError),
    /// A dependency is down. No attempt counts, and the event is retried with backoff, within the
    /// retry budget of its [`CallLimits`](crate::CallLimits).
    Unavailable(BoxError),
    /// The other system has said when to come back, as with HTTP's `Retry-After`. No attempt
    /// counts. For this time, up to an hour, this process starts no call of the handlers that share
    /// the [`CallLimits`](crate::CallLimits).
    RetryAfter(Duration, BoxError),
    /// The other system may have acted, and only its response can tell. Retried like `Unavailable`.
    InDoubt(BoxError),
    /// The event can never succeed. It becomes a dead letter with this reason.
    Reject(String),
}

impl<E: Into<BoxError> + 'static> From<E> for HandlerError {
    fn from(mut error: E) -> Self {
        // `into` would hide a `sqlx::Error` behind a private type of anyhow.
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
