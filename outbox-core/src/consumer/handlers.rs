//! The handlers of a consumer, found by aggregate type, event type and version.
//!
//! Each handler has its own Rust types for the event and for the output of its call, but the
//! consumer must keep all handlers in one list. So this module wraps each handler in an
//! `ErasedHandler`, which hides those types and decodes the payload. A handler without an external
//! call gets a call that does nothing, so that the consumer has one path for both kinds.

use std::any::Any;
use std::fmt;
use std::marker::PhantomData;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use serde::de::DeserializeOwned;
use tracing::{Instrument, Span};

use super::limits::CallLimits;
use super::view::View;
use crate::config::{ConfigError, ensure};
use crate::db::database_epoch::EpochSource;
use crate::event::{DomainEvent, Envelope};
use crate::handler::{ExternalHandler, Handler, HandlerError, Received};
use crate::nats::wire::UNORDERED_PREFIX;
use crate::outbox::{Transaction, ensure_open};

/// The handlers of one subscription. Each event that has a handler gets a transaction of its own,
/// unless you call [`with_shared_transactions`](Self::with_shared_transactions).
///
/// The set works like a `match`: it must handle each type of event in the stream, or list the type
/// with [`ignoring`](Self::ignoring), or have the wildcard [`ignoring_others`](Self::ignoring_others).
/// The runtime refuses a subscription whose set calls neither method. The handlers of timeouts need
/// neither, because no timeout is ever ignored.
///
/// An event of any other type, or in a version that has no handler, waits for a release that can handle
/// it. So do the later events of its aggregate, while other aggregates go on. The log, `outboxctl status`
/// and the gauge `inbox_unhandled_events` name the type.
///
/// An event becomes a dead letter if its handler is for another aggregate type, or if its payload
/// cannot be deserialised.
///
/// # Examples
///
/// ```
/// use std::time::Duration;
///
/// use outbox_core::{CallLimits, ExternalHandler, Handler, Handlers};
/// # #[derive(serde::Serialize, serde::Deserialize)]
/// # struct OrderPaid { order_id: i64 }
/// # impl outbox_core::DomainEvent for OrderPaid {
/// #     const AGGREGATE: &'static str = "order";
/// #     const TYPE: &'static str = "OrderPaid";
/// # }
/// # #[derive(serde::Serialize, serde::Deserialize)]
/// # struct OrderCancelled { order_id: i64 }
/// # impl outbox_core::DomainEvent for OrderCancelled {
/// #     const AGGREGATE: &'static str = "order";
/// #     const TYPE: &'static str = "OrderCancelled";
/// # }
///
/// fn handlers(
///     invoices: impl Handler<OrderPaid>,
///     refunds: impl ExternalHandler<OrderCancelled>,
/// ) -> Handlers {
///     // Each call may take 10 s, and 16 run at once.
///     let limits = CallLimits::from_timeout(Duration::from_secs(10)).with_concurrency(16);
///     Handlers::new()
///         .on(invoices)
///         .on_external(refunds, &limits)
///         .ignoring(&["OrderCreated", "OrderDeclined", "OrderRefunded"])
/// }
/// ```
#[derive(Default)]
#[must_use]
pub struct Handlers {
    routes: Vec<Arc<Route>>,
    ignored: Option<Ignored>,
    shares_transactions: bool,
}

/// The event types without a handler that a set of handlers ignores.
#[derive(Debug, Default)]
pub struct Ignored {
    /// The types that [`Handlers::ignoring`] has listed.
    pub types: Vec<String>,
    /// True after [`Handlers::ignoring_others`].
    pub others: bool,
}

impl fmt::Debug for Handlers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Handlers")
            .field("events", &self.keys())
            .field("ignored", &self.ignored)
            .field("shares_transactions", &self.shares_transactions)
            .finish_non_exhaustive()
    }
}

impl Handlers {
    /// Creates an empty set of handlers.
    pub fn new() -> Self {
        Self::default()
    }

    /// Registers the handler for events of type `E`. Use this method if the handler changes only
    /// your database.
    pub fn on<E: DomainEvent + DeserializeOwned + Send + Sync + 'static>(
        self,
        handler: impl Handler<E>,
    ) -> Self {
        self.add(WithoutCall(handler), None)
    }

    /// Registers a handler for events of type `E` that calls another system. `limits` sets the
    /// timeout, the concurrency and the rate of those calls.
    pub fn on_external<E>(self, handler: impl ExternalHandler<E>, limits: &CallLimits) -> Self
    where
        E: DomainEvent + DeserializeOwned + Send + Sync + 'static,
    {
        self.add(handler, Some(limits.clone()))
    }

    /// Lists the event types of the stream that this subscription does not need, in any version.
    /// Such an event has no effect, and can never have one later. The inbox only records its
    /// sequence, so that the later events of its aggregate can follow.
    ///
    /// Pass an empty list if you handle every type. Several calls add up.
    ///
    /// The list does not apply to a type that an earlier or a later release of your service has
    /// handled, because a rollback would otherwise lose events. To retire a handler, remove it, and
    /// then run `outboxctl ignore`.
    pub fn ignoring(mut self, event_types: &[&str]) -> Self {
        let listed = event_types.iter().map(|name| (*name).to_owned());
        self.ignored.get_or_insert_default().types.extend(listed);
        self
    }

    /// Ignores every type that has no handler, like the wildcard of a `match`. This suits a stream
    /// of another team from which you need only a few types.
    ///
    /// Prefer [`ignoring`](Self::ignoring) where you can. With the wildcard, an event is lost if it
    /// arrives before the first release that handles it, or if its handler has a misspelt `TYPE`.
    pub fn ignoring_others(mut self) -> Self {
        self.ignored.get_or_insert_default().others = true;
        self
    }

    /// Lets the consumer apply many events in one transaction, which is faster under load. This
    /// holds for all handlers of this set, whether you register them before or after this call.
    ///
    /// Up to 250 events that are ready at the same moment then pay for one commit, and
    /// [`Handler::handle_batch`] can serve them with one statement. If the database is far away,
    /// fewer events share a transaction, and more transactions run at once. The consecutive events of a busy
    /// aggregate share a transaction too, unless they have an external call. A handler with one
    /// quick `INSERT` gets several times as fast, as `docs/benchmarks.md` shows. A handler with slow
    /// statements can get slower, because the events of one transaction run one after the other.
    ///
    /// # What passes between events
    ///
    /// **Whatever lasts until the end of a transaction passes from one event to the next.** Suppose
    /// that your row-level security policy reads the setting `app.tenant`:
    ///
    /// 1. The handler of order 42 calls `set_config('app.tenant', 'acme', true)`.
    /// 2. Order 43 belongs to another tenant, and its handler fails to set that tenant.
    /// 3. In a transaction of its own, the policy would refuse the row of order 43. In the shared
    ///    transaction, the row is stored under `acme`.
    ///
    /// A test that delivers its events one by one never shows this. So do not call this method if a
    /// handler, or a trigger, default or policy of its tables, uses any of these:
    ///
    /// - `SET LOCAL`, `set_config` or `SET CONSTRAINTS`.
    /// - A deferred trigger or constraint that depends on a setting, or on rows that a later event of
    ///   the transaction changes. It runs at the commit, and so sees what the last event has left
    ///   behind. A trigger with `outbox_require_events` is safe, because the events that it looks up
    ///   never change.
    /// - A temporary table with `ON COMMIT`.
    /// - `now()` or the transaction's id, as a way to tell two events apart.
    /// - `NOTIFY` for each event, because PostgreSQL sends the equal notifications of one
    ///   transaction only once.
    pub fn with_shared_transactions(mut self) -> Self {
        self.shares_transactions = true;
        self
    }

    fn add<E>(mut self, handler: impl ExternalHandler<E>, limits: Option<CallLimits>) -> Self
    where
        E: DomainEvent + DeserializeOwned + Send + Sync + 'static,
    {
        self.routes.push(Arc::new(Route {
            aggregate_type: E::AGGREGATE,
            event_type: E::TYPE,
            version: E::VERSION,
            view: View::of::<E>,
            handler: Box::new(Typed(handler, PhantomData)),
            is_external: limits.is_some(),
            limits: limits.unwrap_or_else(|| {
                CallLimits::from_timeout(Duration::MAX).with_concurrency(usize::MAX)
            }),
            is_failing: AtomicBool::new(false),
        }));
        self
    }

    pub(super) fn routes(&self) -> impl Iterator<Item = &Arc<Route>> {
        self.routes.iter()
    }

    /// Returns the route for the event, or `None` if no handler has the event's type and version.
    ///
    /// If only a handler of another aggregate type has them, this function returns that route, which
    /// then rejects the event as a dead letter.
    pub(super) fn find(&self, event: &Envelope) -> Option<&Arc<Route>> {
        self.routes
            .iter()
            .filter(|route| route.event_type == event.event_type && route.version == event.version)
            .max_by_key(|route| route.aggregate_type == event.aggregate.kind)
    }

    /// Returns true if the event may take effect in one transaction with other events. An event
    /// without a handler runs none of the application's code, so it needs no permission for that.
    pub(super) fn may_share_transaction(&self, event: &Envelope) -> bool {
        self.shares_transactions || self.find(event).is_none()
    }

    pub(super) fn find_version(&self, event_type: &str, version: u32) -> Option<&Arc<Route>> {
        self.routes
            .iter()
            .find(|route| route.event_type == event_type && route.version == version)
    }

    /// Returns true if some version of the type has a handler.
    pub(super) fn has_type(&self, event_type: &str) -> bool {
        self.routes
            .iter()
            .any(|route| route.event_type == event_type)
    }

    pub(super) fn ignores(&self, event_type: &str) -> bool {
        self.ignored.as_ref().is_some_and(|ignored| {
            ignored.others || ignored.types.iter().any(|listed| listed == event_type)
        })
    }

    /// Takes back whatever the set has said about ignoring.
    pub(crate) fn ignoring_nothing(self) -> Self {
        Self {
            ignored: Some(Ignored::default()),
            ..self
        }
    }

    /// Replaces each handler with the result of `wrap`. The second argument of `wrap` is true if
    /// the handler has an external call.
    pub(crate) fn wrap(
        self,
        wrap: impl Fn(Box<dyn ErasedHandler>, bool) -> Box<dyn ErasedHandler>,
    ) -> Self {
        // `into_inner` loses no route here, because only a consumer clones these `Arc`s, and no
        // consumer has the handlers yet.
        let routes = self.routes.into_iter().filter_map(Arc::into_inner);
        let routes = routes.map(|route| {
            Arc::new(Route {
                handler: wrap(route.handler, route.is_external),
                ..route
            })
        });
        Self {
            routes: routes.collect(),
            ..self
        }
    }

    /// The [`handler_key`] of each handler, sorted.
    pub(crate) fn keys(&self) -> Vec<String> {
        let mut keys: Vec<String> = self
            .routes
            .iter()
            .map(|route| handler_key(route.event_type, route.version))
            .collect();
        keys.sort();
        keys
    }

    /// The event that each handler takes.
    #[doc(hidden)]
    pub fn views(&self) -> Vec<View> {
        self.routes.iter().map(|route| (route.view)()).collect()
    }

    /// What this set ignores, or `None` if it has not said so.
    #[doc(hidden)]
    pub fn ignored(&self) -> Option<&Ignored> {
        self.ignored.as_ref()
    }

    pub(crate) fn has_external_calls(&self) -> bool {
        self.routes.iter().any(|route| route.is_external)
    }

    /// Fails if the set does not say what it ignores, or if it says two things about one event.
    pub(super) fn check(&self, subscription: &str, is_ordered: bool) -> Result<(), ConfigError> {
        self.check_routes(is_ordered)?;
        ensure(
            self.ignored.is_some(),
            &format!(
                "the handlers of {subscription} do not say which events they ignore, and any other event \
                 would wait for a handler. List each type of the stream that you do not need, as in \
                 Handlers::new().on(Ship).ignoring(&[\"OrderPaid\"]), or add .ignoring_others()"
            ),
        )?;
        let mut listed = self.ignored.iter().flat_map(|ignored| &ignored.types);
        listed.try_for_each(|event_type| {
            ensure(
                !self.has_type(event_type),
                &format!("{subscription} has a handler for {event_type}, so remove that type from .ignoring(..)"),
            )
        })
    }

    /// Fails if [`find`](Self::find) could not choose between two handlers. An event of an unordered
    /// subscription has an aggregate type of its own, which matches no handler. So of two handlers
    /// for a cart's `Expired` and a reservation's `Expired`, the last would get both.
    fn check_routes(&self, is_ordered: bool) -> Result<(), ConfigError> {
        let reason = if is_ordered {
            ""
        } else {
            ": in an unordered subscription, a different AGGREGATE does not tell two handlers apart"
        };
        let mut seen = std::collections::HashSet::new();
        self.routes.iter().try_for_each(|route| {
            let Route {
                aggregate_type,
                event_type,
                version,
                ..
            } = **route;
            ensure(
                seen.insert((is_ordered.then_some(aggregate_type), event_type, version)),
                &format!("version {version} of {event_type} has two handlers{reason}"),
            )
        })
    }
}

/// One registered handler, with the events that it accepts and the limits of its calls.
pub(super) struct Route {
    aggregate_type: &'static str,
    pub event_type: &'static str,
    version: u32,
    view: fn() -> View,
    pub handler: Box<dyn ErasedHandler>,
    pub is_external: bool,
    pub limits: CallLimits,
    /// True if a dependency of the handler has failed since the handler's last success.
    pub is_failing: AtomicBool,
}

/// A decoded event and the output of its call, with their types erased. `ErasedHandler::call`
/// creates this value, and `ErasedHandler::handle` of the same handler downcasts it.
pub(crate) type CallResult = Arc<dyn Any + Send + Sync>;

pub(crate) type HandlerFuture<'a, T> = BoxFuture<'a, Result<T, HandlerError>>;

/// [`ExternalHandler`] without its type parameters. A panic in the handler becomes an error, so
/// that one bad event cannot stop the consumer.
pub(crate) trait ErasedHandler: Send + Sync {
    fn call(
        &self,
        envelope: Arc<Envelope>,
        epochs: Option<EpochSource>,
    ) -> HandlerFuture<'_, CallResult>;
    fn handle<'a>(
        &'a self,
        tx: &'a mut Transaction,
        events: Vec<&'a CallResult>,
        is_shared: bool,
    ) -> HandlerFuture<'a, ()>;
}

struct Typed<H, E>(H, PhantomData<E>);

impl<E: DomainEvent + DeserializeOwned + Send + Sync + 'static, H: ExternalHandler<E>> ErasedHandler
    for Typed<H, E>
{
    fn call(
        &self,
        envelope: Arc<Envelope>,
        epochs: Option<EpochSource>,
    ) -> HandlerFuture<'_, CallResult> {
        catch_panic(async move {
            let kind = &envelope.aggregate.kind;
            if kind != E::AGGREGATE && !kind.starts_with(UNORDERED_PREFIX) {
                return Err(HandlerError::Reject(format!(
                    "{} has no handler for the aggregate type {kind}",
                    E::TYPE
                )));
            }
            let data: E = envelope
                .payload(E::VERSION)
                .map_err(|error| HandlerError::Reject(error.to_string()))?;
            let event = Received {
                envelope,
                data,
                epochs,
                span: Span::current(),
            };
            let output = self.0.call(&event).await?;
            Ok(Arc::new((event, output)) as CallResult)
        })
    }

    fn handle<'a>(
        &'a self,
        tx: &'a mut Transaction,
        events: Vec<&'a CallResult>,
        is_shared: bool,
    ) -> HandlerFuture<'a, ()> {
        let downcast = |called: &'a CallResult| {
            called
                .downcast_ref::<(Received<E>, H::Output)>()
                .map(|(e, output)| (e, output))
        };
        let events: Option<Vec<_>> = events.into_iter().map(downcast).collect();
        catch_panic(async move {
            tx.context = None;
            match &*events.ok_or("the event was decoded for another handler")? {
                [(event, output)] if !is_shared => {
                    tx.with_context(&event.envelope.context);
                    let handle = async { self.0.handle(tx, event, output).await };
                    handle.instrument(event.span.clone()).await?
                }
                events => {
                    self.0.handle_batch(tx, events).await?;
                    // A team's own `handle_batch` sets no limit, but it inherits the limit of a
                    // default one that has run earlier in this transaction.
                    tx.ensure_limit_was_not_met()?;
                }
            }
            Ok(ensure_open(tx)?)
        })
    }
}

/// Returns the name of a handler in `inbox_subscriptions`, such as `OrderPaid v1`. Some SQL
/// statements build the same text from a stored event, so they must change if this format does.
pub(super) fn handler_key(event_type: &str, version: u32) -> String {
    format!("{event_type} v{version}")
}

fn catch_panic<'a, T>(
    work: impl Future<Output = Result<T, HandlerError>> + Send + 'a,
) -> HandlerFuture<'a, T> {
    AssertUnwindSafe(work)
        .catch_unwind()
        .map(|result| result.map_err(|panic| describe_panic(&*panic))?)
        .boxed()
}

/// Returns the message of a panic. The payload of a panic is a `&str` if the message is a literal,
/// and a `String` otherwise.
fn describe_panic(panic: &(dyn Any + Send)) -> String {
    let message = panic
        .downcast_ref::<&str>()
        .copied()
        .or(panic.downcast_ref::<String>().map(String::as_str));
    format!("the handler panicked: {}", message.unwrap_or("no message"))
}

/// Adapts a [`Handler`] to an [`ExternalHandler`] whose call does nothing.
struct WithoutCall<H>(H);

impl<E: Sync, H: Handler<E>> ExternalHandler<E> for WithoutCall<H> {
    type Output = ();

    async fn call(&self, _: &Received<E>) -> Result<(), HandlerError> {
        Ok(())
    }

    async fn handle(
        &self,
        tx: &mut Transaction,
        event: &Received<E>,
        (): &(),
    ) -> Result<(), HandlerError> {
        self.0.handle(tx, event).await
    }

    async fn handle_batch(
        &self,
        tx: &mut Transaction,
        events: &[(&Received<E>, &())],
    ) -> Result<(), HandlerError> {
        let events: Vec<_> = events.iter().map(|(event, ())| *event).collect();
        self.0.handle_batch(tx, &events).await
    }
}
