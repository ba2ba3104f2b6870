//! Finds the published events that a replay or a republish sends again.

use std::time::Duration;

use outbox_core::db::interval;
use outbox_core::internal::OutboxRow;
use outbox_core::is_in_accepted_purge;
use sqlx::postgres::PgArguments;
use sqlx::query::QueryAs;
use sqlx::{FromRow, Postgres};
use uuid::Uuid;

use super::error::OperatorError;
use super::impact::{Impact, count_selected, fetch_impact};
use super::operator::Operator;
use super::selection::{Selection, selected};

/// A position in the outbox, in the order of aggregate and sequence. The next page begins after it.
#[derive(Debug, Clone, FromRow)]
pub(crate) struct Cursor {
    aggregate_type: String,
    aggregate_id: String,
    aggregate_sequence: i64,
}

impl Cursor {
    /// Returns the position before the first event.
    pub(crate) fn start() -> Self {
        Self {
            aggregate_type: String::new(),
            aggregate_id: String::new(),
            aggregate_sequence: 0,
        }
    }

    pub(crate) fn of(event: &OutboxRow) -> Self {
        Self {
            aggregate_type: event.aggregate.kind.clone(),
            aggregate_id: event.aggregate.key.clone(),
            aggregate_sequence: event.sequence,
        }
    }

    /// Binds $6 to $8, as [`published_after`] expects them.
    fn bind_to<T>(
        self,
        query: QueryAs<'_, Postgres, T, PgArguments>,
    ) -> QueryAs<'_, Postgres, T, PgArguments> {
        query
            .bind(self.aggregate_type)
            .bind(self.aggregate_id)
            .bind(self.aggregate_sequence)
    }
}

/// Counts the events that a replay with this `selection` and `after` would send.
pub async fn published(
    operator: &Operator,
    selection: &Selection,
    after: Option<Uuid>,
) -> Result<Impact, OperatorError> {
    let query = position(operator, after)
        .await?
        .bind_to(selection.query(PUBLISHED_IMPACT));
    Ok(fetch_impact(query, &mut *operator.db.acquire().await?).await?)
}

/// The events that were selected by id and are not published.
pub async fn not_published(
    operator: &Operator,
    selection: &Selection,
) -> Result<Vec<Uuid>, OperatorError> {
    let published: Vec<Uuid> = sqlx::query_scalar(PUBLISHED_OF)
        .bind(selection.ids.as_deref().unwrap_or_default())
        .fetch_all(&operator.db)
        .await?;
    Ok(selection.missing(&published))
}

/// The events that were selected by id and that this outbox does not have at all.
pub async fn not_in_outbox(
    operator: &Operator,
    selection: &Selection,
) -> Result<Vec<Uuid>, OperatorError> {
    let stored: Vec<Uuid> = sqlx::query_scalar(STORED_OF)
        .bind(selection.ids.as_deref().unwrap_or_default())
        .fetch_all(&operator.db)
        .await?;
    Ok(selection.missing(&stored))
}

pub(crate) async fn count_published(
    operator: &Operator,
    selection: &Selection,
    after: Cursor,
) -> Result<i64, sqlx::Error> {
    let (count,) = after
        .bind_to(selection.query(COUNT_PUBLISHED))
        .fetch_one(&operator.db)
        .await?;
    Ok(count)
}

/// The events that were published to `stream` within `max_age`, in the order of the stream.
pub(crate) async fn all_published(
    operator: &Operator,
    stream: &str,
    max_age: Option<Duration>,
) -> Result<Vec<Uuid>, sqlx::Error> {
    sqlx::query_scalar(ALL_PUBLISHED)
        .bind(max_age.map(interval))
        .bind(stream)
        .fetch_all(&operator.db)
        .await
}

pub(crate) async fn position(
    operator: &Operator,
    after: Option<Uuid>,
) -> Result<Cursor, OperatorError> {
    let Some(event) = after else {
        return Ok(Cursor::start());
    };
    let found = sqlx::query_as(POSITION)
        .bind(event)
        .fetch_optional(&operator.db)
        .await?;
    found.ok_or(OperatorError::NoEvent(event))
}

/// Returns the next page of the replay `action`: at most `limit` selected events after `after`.
pub(crate) async fn next_published(
    operator: &Operator,
    selection: &Selection,
    action: Uuid,
    after: &Cursor,
    limit: usize,
) -> Result<Vec<OutboxRow>, sqlx::Error> {
    after
        .clone()
        .bind_to(selection.query(NEXT_PUBLISHED))
        .bind(action)
        .bind(limit as i64)
        .fetch_all(&operator.db)
        .await
}

/// The selected published events after a [`Cursor`].
macro_rules! published_after {
    () => {
        selected!(
            "delivery.published_at IS NOT NULL
  AND (event.aggregate_type, event.aggregate_id, event.aggregate_sequence) > ($6, $7, $8)"
        )
    };
}

const PUBLISHED_IMPACT: &str = count_selected!(published_after!());

const COUNT_PUBLISHED: &str = concat!("SELECT count(*)", published_after!());

const PUBLISHED_OF: &str = "
SELECT event_id
FROM outbox_deliveries
WHERE event_id = ANY ($1)
  AND published_at IS NOT NULL";

/// Selects the events that the stream $2, which keeps messages for the time $1, should still have.
/// The events of a purge that an operator has accepted are left out, because they should stay gone.
const ALL_PUBLISHED: &str = concat!(
    "
SELECT event_id
FROM outbox_deliveries delivery
WHERE published_at > greatest(now() - $1::interval, (SELECT expired_before FROM outbox_retention_watermark))
  AND NOT ",
    is_in_accepted_purge!("$2"),
    "
ORDER BY stream_sequence, created_at"
);

const POSITION: &str = "
SELECT aggregate_type, aggregate_id, aggregate_sequence
FROM outbox_events
WHERE event_id = $1";

/// Takes only the events that were published before the action $9 began, or the replay of a busy
/// outbox might never end. The order is that of the unique index on aggregate and sequence, so each
/// page can start where the last one ended, without a sort.
const NEXT_PUBLISHED: &str = concat!(
    "
SELECT event.event_id, event.aggregate_type, event.aggregate_id, event.aggregate_sequence,
       event.event_type, event.event_version,
       event.payload::text AS payload,
       event.headers,
       to_char(event.created_at AT TIME ZONE 'UTC', 'YYYY-MM-DD\"T\"HH24:MI:SS.US\"Z\"') AS time",
    published_after!(),
    "
  AND delivery.published_at <= (SELECT started_at FROM operator_actions WHERE action_id = $9)
ORDER BY event.aggregate_type, event.aggregate_id, event.aggregate_sequence
LIMIT $10"
);

const STORED_OF: &str = "SELECT event_id FROM outbox_events WHERE event_id = ANY ($1)";
