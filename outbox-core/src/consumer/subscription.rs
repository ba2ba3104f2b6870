//! Subscriptions and their start positions.

use std::str::FromStr;

use async_nats::jetstream::consumer;
use async_nats::jetstream::context::ConsumerInfoErrorKind;
use sqlx::{PgExecutor, PgPool};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;
use uuid::Uuid;

use crate::db::{Timestamp, column};
use crate::event::{AggregateId, StreamSpec};
use crate::nats::broker::{Broker, BrokerError, REQUEST_TIMEOUT};

/// Which stream a consumer reads, and under which name.
///
/// The name keys the durable consumer and the inbox. It must be unique in its database and among
/// the consumers of its stream. Never change it: under a new name, every event takes effect again.
///
/// # Examples
///
/// ```
/// use outbox_core::{Start, StreamSpec, Subscription};
///
/// let orders = StreamSpec::new("orders", "/order-service");
/// // A new mail service must not write to the customers of last week.
/// let mails = Subscription::new(orders, "mail-service").starting_at(Start::Now);
/// let customers = Subscription::unordered("CRM", "crm.customer.>", "mail-service").with_suffix("crm");
/// assert_eq!([mails.durable, customers.durable], ["mail-service", "mail-service-crm"]);
/// ```
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Subscription {
    /// The stream to read. An unordered subscription has only its name.
    pub stream: StreamSpec,
    /// The name of the durable consumer, and of the consumer in the inbox.
    pub durable: String,
    pub(crate) filter: String,
    pub(crate) is_ordered: bool,
    pub(crate) start: Start,
    pub(crate) projection_tables: Vec<String>,
    /// A parked event without a handler waits for one, and is not passed over.
    pub(crate) keeps_unknown_types: bool,
}

/// Where a new subscription starts. Later it resumes where it stopped.
///
/// With `Now` and `At`, an aggregate begins with its first event after that time, whatever its
/// sequence.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Start {
    /// The subscription needs every event. If the stream has removed some, it opens a data-loss
    /// incident.
    #[default]
    Beginning,
    /// When the subscription first runs.
    Now,
    /// What the broker has stored since this time, and still has.
    At(OffsetDateTime),
}

/// How far a subscription has come with an event: see [`Subscription::progress_of`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, sqlx::Type)]
#[sqlx(type_name = "text", rename_all = "snake_case")]
pub enum Progress {
    /// The event has not arrived yet, is in flight, or waits for a retry.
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
    /// The events of another outbox in the order of each aggregate, under the name of the consuming
    /// service.
    pub fn new(stream: StreamSpec, service: impl Into<String>) -> Self {
        let filter = stream.subjects();
        Self {
            stream,
            durable: service.into(),
            filter,
            is_ordered: true,
            start: Start::Beginning,
            projection_tables: Vec::new(),
            keeps_unknown_types: false,
        }
    }

    /// The CloudEvents of any producer whose subjects match `filter`, such as `crm.customer.>`.
    ///
    /// Each pair of source and id takes effect once, in no particular order, and keeps one row in
    /// `inbox_sequences`. Handlers are chosen by type and version, and the data must be JSON.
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

    /// Appends `-<suffix>` to the name, for a second subscription of the same service.
    #[must_use]
    pub fn with_suffix(self, suffix: &str) -> Self {
        Self {
            durable: format!("{}-{suffix}", self.durable),
            ..self
        }
    }

    /// Sets the start position.
    #[must_use]
    pub fn starting_at(self, start: Start) -> Self {
        Self { start, ..self }
    }

    /// Declares that the handlers derive these tables from the stream, so that `outboxctl rebuild`
    /// may empty them, in this order, and apply every event again. The handlers must write no other
    /// table and schedule no timeout, and cannot append events.
    #[must_use]
    pub fn projecting_to(self, tables: &[&str]) -> Self {
        Self {
            projection_tables: tables.iter().map(|table| (*table).to_owned()).collect(),
            ..self
        }
    }

    /// Returns the numbers of undelivered and of unacknowledged messages.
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
    ) -> sqlx::Result<Vec<Progress>> {
        sqlx::query_scalar(PROGRESS)
            .bind(&self.durable)
            .bind(&self.stream.source)
            .bind(column(events, |(id, _, _)| *id))
            .bind(column(events, |(_, aggregate, _)| &aggregate.kind))
            .bind(column(events, |(_, aggregate, _)| &aggregate.key))
            .bind(column(events, |(_, _, sequence)| *sequence))
            .fetch_all(db)
            .await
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

    /// The name of this subscription in health reports.
    pub(crate) fn component(&self) -> String {
        format!("consumer {} of {}", self.durable, self.stream.name)
    }

    /// The first call stores what `Now` means, so that a durable that is created late, or again,
    /// skips nothing.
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

const PROGRESS: &str = "
    SELECT CASE
        WHEN event.sequence <= (
            SELECT last_sequence FROM inbox_sequences
            WHERE (consumer, source, aggregate_type, aggregate_id) = ($1, $2, event.type, event.key)
        ) THEN 'finished'
        WHEN EXISTS (SELECT FROM dead_letters WHERE consumer = $1 AND event_id = event.id) THEN 'dead_letter'
        ELSE 'open'
    END
    FROM unnest($3::uuid[], $4::text[], $5::text[], $6::bigint[]) WITH ORDINALITY AS event (id, type, key, sequence, index)
    ORDER BY index";
