//! Subscriptions, which say what a consumer reads: which stream, from which start position, and
//! under which name.

use std::str::FromStr;

use async_nats::jetstream::consumer;
use async_nats::jetstream::context::ConsumerInfoErrorKind;
use sqlx::{PgExecutor, PgPool};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;
use uuid::Uuid;

use super::handlers::Handlers;
use crate::config::{ConfigError, ensure};
use crate::db::{Timestamp, column};
use crate::event::{AggregateId, StreamSpec};
use crate::nats::broker::{Broker, BrokerError, REQUEST_TIMEOUT};
use crate::nats::wire::UNORDERED_PREFIX;
use crate::outbox::Error;

/// The name of the subscription that handles timeouts, and the `source` of every timeout.
pub const TIMEOUTS: &str = "timeouts";

/// Which stream a consumer reads, and under which name.
///
/// The name identifies the subscription in two places. On the broker, it names the *durable
/// consumer*, which remembers the acknowledged messages. In your database, it is part of the key of
/// every inbox row. So the name must be unique in the database and among the consumers of the
/// stream.
///
/// Keep the name, even if you rename your service. The inbox has no rows for a new name, so every
/// event would take effect again, and the runtime refuses to start: see [`beside`](Self::beside).
///
/// # Examples
///
/// ```
/// use outbox_core::{Start, StreamSpec, Subscription};
///
/// let orders = StreamSpec {
///     name: "ORDERS".into(),
///     subject_prefix: "orders".into(),
///     source: "/order-service".into(),
/// };
/// // A new mail service must not write to the customers of last week.
/// let mails = Subscription::new(orders, "mail-service").starting_at(Start::Now);
/// let customers = Subscription::unordered("CRM", "crm.customer.>", "mail-service").with_suffix("crm");
/// assert_eq!([mails.durable, customers.durable], ["mail-service", "mail-service-crm"]);
/// ```
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Subscription {
    /// The stream to read. In an unordered subscription, only the stream's `name` is set.
    pub stream: StreamSpec,
    /// The subscription's name. This is the name of the durable consumer on the broker, and the
    /// value of the column `consumer` in the inbox.
    pub durable: String,
    pub(crate) filter: String,
    pub(crate) is_ordered: bool,
    pub(crate) start: Start,
    pub(crate) projection_tables: Vec<String>,
    /// The names that [`beside`](Self::beside) has listed.
    pub(crate) beside: Vec<String>,
}

/// Where in the stream a new subscription starts. A subscription that has run before resumes where
/// it stopped.
///
/// With `Now` and `At`, an aggregate begins with its first event after that time, whatever the
/// event's sequence. For example, if events 1 and 2 of order 42 are older than the start, your
/// handlers get event 3 first. That takes about half a second longer than usual, because the library
/// first makes sure that event 2 is not still on its way. Events 1 and 2 stay skipped even if they
/// are replayed or republished.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Start {
    /// Start with the first event of the stream. The subscription needs every event, so if the
    /// stream has already removed some, a data-loss incident is opened.
    #[default]
    Beginning,
    /// Start at the moment when the subscription runs for the first time.
    Now,
    /// Start with the messages that the broker has stored since this time, as far as the broker
    /// still has them.
    ///
    /// Choose a time well within the stream's maximum age. If the time is before the oldest message,
    /// that message may expire just as the subscription first starts, which can open a false
    /// `messages_missed` incident.
    At(OffsetDateTime),
}

/// How far a subscription has come with an event: see [`Subscription::progress_of`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, sqlx::Type)]
#[sqlx(type_name = "text", rename_all = "snake_case")]
#[non_exhaustive]
pub enum Progress {
    /// The event has not arrived yet, is in flight, or is parked.
    Open,
    /// The event is a dead letter. An operator may still retry it.
    DeadLetter,
    /// No handler will get the event again, because it has taken effect or was discarded.
    Finished,
}

impl FromStr for Start {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "beginning" => Ok(Self::Beginning),
            "now" => Ok(Self::Now),
            time => OffsetDateTime::parse(time, &Rfc3339).map(Self::At).or(Err(
                "expected beginning, now or a time such as 2026-01-31T12:00:00Z",
            )),
        }
    }
}

impl Subscription {
    /// Subscribes to the events of another service's outbox. The events of each aggregate take
    /// effect in sequence order. `service` is the name of your own, consuming service, and becomes
    /// the name of the subscription.
    pub fn new(stream: StreamSpec, service: impl Into<String>) -> Self {
        let filter = stream.subjects();
        Self {
            stream,
            durable: service.into(),
            filter,
            is_ordered: true,
            start: Start::Beginning,
            projection_tables: Vec::new(),
            beside: Vec::new(),
        }
    }

    /// Subscribes to the CloudEvents in `stream` whose subjects match `filter`, such as
    /// `crm.customer.>`. Use this for a producer whose events have no aggregate sequences.
    ///
    /// An event is identified by its source and its id. Each event takes effect once, in no
    /// particular order, and keeps one row in `inbox_sequences`. The handler is chosen by the
    /// event's type and version, and the event's data must be JSON. An event that comes from an outbox
    /// of this library is identified by its UUID alone.
    ///
    /// Set `DomainEvent::TYPE` to the event's attribute `type`, such as `com.example.customer.created`.
    /// `AGGREGATE` may have any name, because it is not compared. In the handler,
    /// `envelope.aggregate.key` holds the attribute `subject`, which is not the NATS subject, and
    /// `envelope.attributes` holds every attribute.
    pub fn unordered(stream: &str, filter: &str, service: impl Into<String>) -> Self {
        let stream = StreamSpec {
            name: stream.to_owned(),
            subject_prefix: String::new(),
            source: String::new(),
        };
        Self {
            filter: filter.to_owned(),
            is_ordered: false,
            ..Self::new(stream, service)
        }
    }

    /// Appends `-<suffix>` to the subscription's name. You need a suffix for the second
    /// subscription of a service, because each subscription must have a name of its own.
    #[must_use]
    pub fn with_suffix(self, suffix: &str) -> Self {
        Self {
            durable: format!("{}-{suffix}", self.durable),
            ..self
        }
    }

    /// Sets the start position. The default is `Start::Beginning`.
    #[must_use]
    pub fn starting_at(self, start: Start) -> Self {
        Self { start, ..self }
    }

    /// Says that you want this subscription although your database has also consumed the stream under
    /// these `names`. They may belong to another program, or to a subscription that this one replaces.
    ///
    /// Without this, the runtime refuses the first start of such a subscription, because it looks like
    /// a rename, after which every event would take effect a second time. You need not list the other
    /// subscriptions of the same release, and a projection whose tables are empty needs no list.
    #[must_use]
    pub fn beside(mut self, names: &[&str]) -> Self {
        self.beside
            .extend(names.iter().map(|name| (*name).to_owned()));
        self
    }

    /// Declares that `tables` are a *projection*: the handlers derive these tables from the stream
    /// alone. `outboxctl rebuild` may then empty the tables, and apply every event again.
    ///
    /// Because a rebuild runs the handlers again, the handlers must write no other table and
    /// schedule no timeout, and they cannot append events.
    ///
    /// ```
    /// # fn subscribe(accounts: outbox_core::StreamSpec) {
    /// # use outbox_core::Subscription;
    /// let subscription = Subscription::new(accounts, "balances").projecting_to(&["balances"]);
    /// # }
    /// ```
    #[must_use]
    pub fn projecting_to(self, tables: &[&str]) -> Self {
        Self {
            projection_tables: tables.iter().map(|table| (*table).to_owned()).collect(),
            ..self
        }
    }

    /// Returns two numbers: the messages that the broker has not delivered yet, and the messages
    /// that are delivered but not acknowledged. Parked events are in neither number, because they
    /// are acknowledged.
    #[doc(hidden)]
    pub async fn lag(&self, broker: &Broker) -> Result<(u64, u64), BrokerError> {
        let info = self.info(broker).await?;
        Ok((info.num_pending, info.num_ack_pending as u64))
    }

    /// Returns how far this subscription has come with each event, in the order of `events`. An
    /// event is given by its id, its aggregate and its sequence.
    ///
    /// You need this if your handler acts before its commit, for example by charging a card, and you
    /// want to find the actions whose events will not commit.
    pub async fn progress_of(
        &self,
        db: impl PgExecutor<'_>,
        events: &[(Uuid, AggregateId, i64)],
    ) -> Result<Vec<Progress>, Error> {
        Ok(sqlx::query_scalar(PROGRESS)
            .bind(&self.durable)
            .bind(&self.stream.source)
            .bind(column(events, |(id, _, _)| *id))
            .bind(column(events, |(_, aggregate, _)| &aggregate.kind))
            .bind(column(events, |(_, aggregate, _)| &aggregate.key))
            .bind(column(events, |(_, _, sequence)| *sequence))
            .bind(self.is_ordered)
            .bind(UNORDERED_PREFIX)
            .fetch_all(db)
            .await?)
    }

    pub(crate) async fn info(&self, broker: &Broker) -> Result<consumer::Info, BrokerError> {
        let jetstream = broker.jetstream(REQUEST_TIMEOUT);
        let stream = jetstream
            .get_stream_no_info(&self.stream.name)
            .await
            .map_err(BrokerError::request)?;
        broker
            .retry_on_reconnect(|| stream.consumer_info(&self.durable))
            .await
            .map_err(|error| match error.kind() {
                ConsumerInfoErrorKind::StreamNotFound => {
                    BrokerError::NoStream(self.stream.name.clone())
                }
                _ => BrokerError::request(error),
            })
    }

    /// Fails if this subscription cannot run with `handlers`.
    pub(crate) fn check(&self, handlers: &Handlers) -> Result<(), ConfigError> {
        handlers.check(&self.durable, self.is_ordered)?;
        let is_complete = self.projection_tables.is_empty() || self.start == Start::Beginning;
        ensure(is_complete, "a projection must start at the beginning")
    }

    /// The name of this subscription in health reports.
    pub(crate) fn component(&self) -> String {
        format!("consumer {} of {}", self.durable, self.stream.name)
    }

    /// Returns the time at which the subscription starts, or `None` for the beginning of the
    /// stream.
    ///
    /// For `Start::Now`, the first call stores the current time in `inbox_starts`, and later calls
    /// return that time. Otherwise a durable consumer that is created late, or is created again,
    /// would start at a later "now" and skip the events in between.
    pub(crate) async fn start_time(&self, db: &PgPool) -> sqlx::Result<Option<OffsetDateTime>> {
        let sql = "INSERT INTO inbox_starts VALUES ($1, now()) ON CONFLICT (consumer) DO UPDATE SET consumer = $1 RETURNING start_time";
        match self.start {
            Start::Beginning => Ok(None),
            Start::Now => {
                let Timestamp(time) = sqlx::query_scalar(sql)
                    .bind(&self.durable)
                    .fetch_one(db)
                    .await?;
                Ok(Some(time))
            }
            Start::At(time) => Ok(Some(time)),
        }
    }
}

/// $7 is true for an ordered subscription. An unordered subscription takes events from any source,
/// and records each as event 1 of an aggregate of its own, whose type is $8 and the event's id.
const PROGRESS: &str = "
    SELECT CASE
        WHEN $7 AND event.sequence <= (
            SELECT last_sequence FROM inbox_sequences
            WHERE (consumer, source, aggregate_type, aggregate_id) = ($1, $2, event.type, event.key)
        ) THEN 'finished'
        WHEN NOT $7 AND 1 <= (
            SELECT max(last_sequence) FROM inbox_sequences
            WHERE (consumer, aggregate_type, aggregate_id) = ($1, $8::text || event.id, event.key)
        ) THEN 'finished'
        WHEN EXISTS (SELECT FROM dead_letters WHERE consumer = $1 AND event_id = event.id) THEN 'dead_letter'
        ELSE 'open'
    END
    FROM unnest($3::uuid[], $4::text[], $5::text[], $6::bigint[]) WITH ORDINALITY AS event (id, type, key, sequence, index)
    ORDER BY index";
