//! The SQL of the audit for losses.
//!
//! Each statement handles at most one page of events, and is a transaction of its own. One long
//! statement would hold its snapshot for minutes, which blocks vacuum and so slows the relay down.

use outbox_core::db::read_source;
use outbox_core::internal::shared::{Timestamp, UNORDERED_PREFIX};
use outbox_core::{StreamSpec, column, with_db_timeout};
use sqlx::postgres::{PgArguments, PgRow};
use sqlx::query::QueryAs;
use sqlx::{FromRow, Postgres};
use uuid::Uuid;

use super::report::{Fate, LostEvent};
use super::scope::Scope;
use crate::admin::error::OperatorError;
use crate::admin::operator::Operator;

pub(super) const PAGE_SIZE: usize = 5_000;

/// The database of a service, which may be a producer, a consumer or both.
pub(super) struct Service {
    operator: Operator,
    /// `None` if the service only consumes.
    pub stream: Option<StreamSpec>,
    pub subscriptions: Vec<Scope>,
}

/// What the outbox knows about an event.
#[derive(FromRow)]
pub(super) struct Event {
    pub event_id: Uuid,
    pub event_type: String,
    aggregate_type: String,
    aggregate_id: String,
    aggregate_sequence: i64,
    /// `None` for a time such as `infinity`.
    pub created_at: Option<Timestamp>,
    pub published_at: Option<Timestamp>,
    /// The sequence in the event's mark, or 0.
    pub stream_sequence: i64,
    /// True if the event was published after the start of the comparison.
    pub is_new: bool,
}

/// An incident that is open, or whose loss an operator has accepted.
#[derive(FromRow)]
pub(super) struct KnownLoss {
    pub fate: Fate,
    first_sequence: i64,
    last_sequence: i64,
    noticed_at: Timestamp,
}

impl KnownLoss {
    /// Compares the time as well as the sequence, because a recreated stream reuses sequences.
    pub fn covers(&self, event: &Event) -> bool {
        (self.first_sequence..=self.last_sequence).contains(&event.stream_sequence)
            && event.published_at <= Some(self.noticed_at)
    }
}

impl Service {
    pub async fn read(operator: Operator) -> Result<Self, OperatorError> {
        let stream = with_db_timeout(read_source(&operator.db)).await;
        let mut service = Self {
            stream: stream.map_err(|error| operator.context(error))?,
            subscriptions: Vec::new(),
            operator,
        };
        service.subscriptions = service.fetch_all(sqlx::query_as(SUBSCRIPTIONS)).await?;
        Ok(service)
    }

    pub async fn now(&self) -> Result<Timestamp, OperatorError> {
        self.fetch_value(sqlx::query_as("SELECT now()")).await
    }

    /// Returns the highest stream sequence with which the outbox has marked an event.
    pub async fn high_watermark(&self) -> Result<u64, OperatorError> {
        self.fetch_value(sqlx::query_as(HIGH_WATERMARK))
            .await
            .map(i64::unsigned_abs)
    }

    /// Returns true if the outbox has this event, or if an operator has erased it.
    pub async fn knows(&self, event_id: Uuid) -> Result<bool, OperatorError> {
        self.fetch_value(sqlx::query_as(KNOWS).bind(event_id)).await
    }

    /// Returns the next ids of the outbox in ascending order, or `None` after the last page. `cursor`
    /// is the lowest id that is still to be read.
    pub async fn next_page(
        &self,
        cursor: &mut Option<Uuid>,
    ) -> Result<Option<Vec<Uuid>>, OperatorError> {
        let Some(first) = cursor.take() else {
            return Ok(None);
        };
        let query = sqlx::query_as(PAGE).bind(first).bind(PAGE_SIZE as i64 + 1);
        let mut page: Vec<Uuid> = self.fetch_value(query).await?;
        if page.len() > PAGE_SIZE {
            *cursor = page.pop();
        }
        Ok(Some(page))
    }

    /// Returns those ids of a page that have no row in `processed_events`.
    pub async fn unprocessed(
        &self,
        durable: &str,
        page: &[Uuid],
    ) -> Result<Vec<Uuid>, OperatorError> {
        let query = sqlx::query_as(UNPROCESSED)
            .bind(durable)
            .bind(page)
            .bind(page.first())
            .bind(page.last());
        self.fetch_value(query).await
    }

    pub async fn events(
        &self,
        ids: &[Uuid],
        started_at: Timestamp,
    ) -> Result<Vec<Event>, OperatorError> {
        self.fetch_all(sqlx::query_as(EVENTS).bind(ids).bind(started_at))
            .await
    }

    pub async fn describe(&self, ids: &[Uuid]) -> Result<Vec<LostEvent>, OperatorError> {
        self.fetch_all(sqlx::query_as(DESCRIBE).bind(ids)).await
    }

    /// Returns what the inbox has done with each of the events, in their order. `None` means that
    /// the inbox has no trace of the event.
    pub async fn fates(
        &self,
        scope: &Scope,
        source: &str,
        events: &[Event],
    ) -> Result<Vec<Option<Fate>>, OperatorError> {
        // To an unordered subscription, each event is the first of an aggregate of its own.
        let position = |event: &Event| match scope.is_ordered {
            true => (event.aggregate_type.clone(), event.aggregate_sequence),
            false => (format!("{UNORDERED_PREFIX}{}", event.event_id), 1),
        };
        let (types, sequences): (Vec<String>, Vec<i64>) = events.iter().map(position).unzip();
        let query = sqlx::query_as(FATES)
            .bind(&scope.durable)
            .bind(source)
            .bind(column(events, |event| event.event_id))
            .bind(types)
            .bind(column(events, |event| event.aggregate_id.as_str()))
            .bind(sequences);
        let rows = self.fetch_all(query).await?;
        Ok(rows.into_iter().map(|(fate,)| fate).collect())
    }

    pub async fn known_losses(&self, scope: &Scope) -> Result<Vec<KnownLoss>, OperatorError> {
        let query = sqlx::query_as(KNOWN_LOSSES)
            .bind(&scope.durable)
            .bind(&scope.stream);
        self.fetch_all(query).await
    }

    /// Returns the subscription's last checkpoint if the database has restarted or was restored
    /// since. The reconciler then delivers the later messages again, even the acknowledged ones.
    pub async fn checkpoint_of_earlier_epoch(
        &self,
        scope: &Scope,
    ) -> Result<Option<u64>, OperatorError> {
        let query = sqlx::query_as(CHECKPOINT_OF_EARLIER_EPOCH)
            .bind(&scope.durable)
            .bind(&scope.stream);
        let sequence: Option<i64> = self.fetch_value(query).await?;
        Ok(sequence.map(i64::unsigned_abs))
    }

    /// Returns those of the ids that the inbox has processed, each with its message's sequence.
    pub async fn arrivals(
        &self,
        durable: &str,
        ids: &[Uuid],
    ) -> Result<Vec<(Uuid, i64)>, OperatorError> {
        self.fetch_all(sqlx::query_as(ARRIVALS).bind(durable).bind(ids))
            .await
    }

    /// Returns the lowest sequence of `arrivals` for each type of event.
    pub async fn first_of_each_type(
        &self,
        arrivals: &[(Uuid, i64)],
    ) -> Result<Vec<(String, i64)>, OperatorError> {
        let query = sqlx::query_as(FIRST_OF_EACH_TYPE)
            .bind(column(arrivals, |(id, _)| *id))
            .bind(column(arrivals, |(_, sequence)| *sequence));
        self.fetch_all(query).await
    }

    async fn fetch_all<T>(
        &self,
        query: QueryAs<'_, Postgres, T, PgArguments>,
    ) -> Result<Vec<T>, OperatorError>
    where
        T: for<'r> FromRow<'r, PgRow> + Send + Unpin,
    {
        let rows = with_db_timeout(query.fetch_all(&self.operator.db)).await;
        rows.map_err(|error| self.operator.context(error))
    }

    async fn fetch_value<T>(
        &self,
        query: QueryAs<'_, Postgres, (T,), PgArguments>,
    ) -> Result<T, OperatorError>
    where
        (T,): for<'r> FromRow<'r, PgRow> + Send + Unpin,
    {
        let (value,) = self
            .fetch_all(query)
            .await?
            .pop()
            .ok_or(sqlx::Error::RowNotFound)?;
        Ok(value)
    }
}

pub(super) const SUBSCRIPTIONS: &str = "
SELECT consumer AS durable, stream, array_agg(DISTINCT filter) AS filters, bool_and(is_ordered) AS is_ordered,
       min(start_time) AS start_time, min(running_since) AS running_since
FROM inbox_subscriptions
GROUP BY consumer, stream
ORDER BY consumer, stream";

const HIGH_WATERMARK: &str = "
SELECT greatest(stream_sequence, (SELECT max(stream_sequence) FROM outbox_deliveries)) FROM outbox_retention_watermark";

const KNOWS: &str = "
SELECT EXISTS (SELECT FROM outbox_events WHERE event_id = $1)
    OR EXISTS (SELECT FROM operator_actions WHERE command = 'erase' AND details -> 'event_ids' ? $1::text)";

/// One array is much cheaper to send and to decode than 5,000 rows.
const PAGE: &str = "SELECT ARRAY(SELECT event_id FROM outbox_deliveries WHERE event_id >= $1 ORDER BY event_id LIMIT $2)";

/// $3 and $4 are the first and the last id of the page $2. So the statement reads one range of the
/// primary key, and does not search that index once for each event.
const UNPROCESSED: &str = "
SELECT ARRAY(
    SELECT unnest($2::uuid[])
    EXCEPT
    SELECT event_id FROM processed_events WHERE event_id BETWEEN $3 AND $4 AND consumer = $1
    ORDER BY 1
)";

/// Both tables get the condition on the ids, so that the join reads neither table as a whole.
const EVENTS: &str = "
SELECT event_id, event_type, event.aggregate_type, event.aggregate_id, event.aggregate_sequence,
       CASE WHEN isfinite(event.created_at) THEN event.created_at END AS created_at,
       published_at, coalesce(stream_sequence, 0) AS stream_sequence,
       (published_at BETWEEN $2 AND clock_timestamp()) IS TRUE AS is_new
FROM outbox_events event
JOIN outbox_deliveries delivery USING (event_id)
WHERE event.event_id = ANY ($1) AND delivery.event_id = ANY ($1)";

/// `replay --until` leaves out the time that it is given, so the range needs a microsecond more.
const DESCRIBE: &str = r#"
SELECT event_id, event_type, aggregate_id, aggregate_sequence,
       to_char(created_at AT TIME ZONE 'UTC', format) AS created_at,
       to_char(created_at AT TIME ZONE 'UTC' + interval '1 microsecond', format) AS created_before
FROM outbox_events, CAST('YYYY-MM-DD"T"HH24:MI:SS.US"Z"' AS text) AS format
WHERE event_id = ANY ($1)
ORDER BY event_id"#;

/// $1 is the subscription, and $2 the events' source. One statement reads all tables, because an
/// event moves between them. The subqueries are no `EXISTS`, which PostgreSQL may answer by reading
/// a whole table into a hash, and `IS TRUE` keeps it from an index that has only the subscription.
///
/// Only a release that declares the projection carries a rebuild out. Without such a release, the
/// row in `inbox_rebuilds` stays for ever, and must not explain every missing event.
const FATES: &str = "
SELECT CASE
    WHEN (SELECT true FROM processed_events WHERE event_id = event.id AND consumer = $1) THEN 'processed'
    WHEN (SELECT true FROM parked_events WHERE event_id = event.id AND (consumer = $1) IS TRUE) THEN 'parked'
    WHEN (SELECT true FROM dead_letters WHERE event_id = event.id AND consumer = $1) THEN 'dead_letter'
    WHEN (SELECT last_sequence >= event.sequence FROM inbox_sequences
          WHERE (consumer, source, aggregate_type, aggregate_id) = ($1, $2, event.type, event.key)) THEN 'passed'
    WHEN (SELECT true FROM inbox_rebuilds JOIN inbox_subscriptions USING (consumer)
          WHERE consumer = $1 AND projection_tables <> '{}' LIMIT 1) THEN 'rebuilding'
END
FROM unnest($3::uuid[], $4::text[], $5::text[], $6::bigint[]) WITH ORDINALITY AS event (id, type, key, sequence, index)
ORDER BY index";

/// The incidents that say that the subscription $1 lacks a range of the stream $2.
///
/// A resolved incident counts only if an operator has accepted the loss with `incidents resolve`,
/// which records its action in the same transaction, and so with the same time. If `republish` has
/// repaired messages 10 and 90, their incident must not hide a later loss of message 50.
const KNOWN_LOSSES: &str = "
SELECT CASE WHEN resolved_at IS NULL THEN 'reported' ELSE 'accepted' END AS fate, first_sequence, last_sequence, noticed_at
FROM data_loss_incidents
WHERE stream = $2
  AND (kind = 'stream_purged'
       OR (kind = 'messages_missed' AND $1 = ANY (subscriptions))
       OR (kind = 'stream_truncated' AND resolved_at IS NULL))
  AND (resolved_at IS NULL
       OR EXISTS (SELECT FROM operator_actions WHERE command = 'incidents resolve' AND started_at = resolved_at))";

const CHECKPOINT_OF_EARLIER_EPOCH: &str = "
SELECT (
    SELECT CASE WHEN epoch <> database_epoch() THEN checkpoint.sequence END
    FROM stream_checkpoints checkpoint
    WHERE reader = $1 AND stream = $2
    ORDER BY checkpoint.sequence DESC
    LIMIT 1
)";

const ARRIVALS: &str = "
SELECT event_id, stream_sequence FROM processed_events
WHERE consumer = $1 AND event_id = ANY ($2) AND stream_sequence IS NOT NULL";

const FIRST_OF_EACH_TYPE: &str = "
SELECT event_type, min(sequence)
FROM outbox_events event
JOIN unnest($1::uuid[], $2::bigint[]) AS arrival (event_id, sequence) USING (event_id)
WHERE event.event_id = ANY ($1)
GROUP BY event_type";
