//! The record of what a store lost although it had acknowledged it: all SQL on `store_losses`.

use sqlx::{FromRow, PgExecutor};
use uuid::Uuid;

/// What forgot, and how.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum IncidentKind {
    /// The stream does not hold events that it had acknowledged. The relay publishes them again.
    StreamForgot,
    /// The stream forgot events that retention had removed from the outbox before. Nothing can publish them again.
    StreamRangeGone,
    /// An administrator removed events from the stream before their time. An operator decides.
    StreamPurged,
    /// The inbox did not know events that its consumer had acknowledged. The consumer applies them again.
    InboxForgot,
    /// The inbox may not know events that its consumer had acknowledged and the stream no longer holds. An operator
    /// decides.
    InboxRangeGone,
    /// The outbox did not have events that its stream holds. Consumers make their changes again, or an operator decides.
    OutboxForgot,
    /// Two events have the same sequence of one aggregate. An operator decides.
    EventConflict,
}

impl IncidentKind {
    /// Every kind.
    pub const ALL: [Self; 7] = [
        Self::StreamForgot,
        Self::StreamRangeGone,
        Self::StreamPurged,
        Self::InboxForgot,
        Self::InboxRangeGone,
        Self::OutboxForgot,
        Self::EventConflict,
    ];

    /// The name in the database, in metrics and in logs.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::StreamForgot => "stream_forgot",
            Self::StreamRangeGone => "stream_range_gone",
            Self::StreamPurged => "stream_purged",
            Self::InboxForgot => "inbox_forgot",
            Self::InboxRangeGone => "inbox_range_gone",
            Self::OutboxForgot => "outbox_forgot",
            Self::EventConflict => "event_conflict",
        }
    }
}

/// The part of a stream that a loss concerns.
#[derive(Debug, Clone, Copy, FromRow)]
pub(crate) struct Lost {
    pub first_sequence: i64,
    pub last_sequence: i64,
    /// Number of events.
    pub events: i64,
}

/// Records a loss and logs it. If a loss of the same kind and stream is open, extends that one instead, because
/// every instance of a service notices the same loss.
pub(crate) async fn record_loss(
    db: impl PgExecutor<'_>,
    kind: IncidentKind,
    stream: &str,
    lost: Lost,
) -> Result<(), sqlx::Error> {
    let Lost { first_sequence, last_sequence, events } = lost;
    let is_new: bool = sqlx::query_scalar(RECORD)
        .bind(Uuid::now_v7())
        .bind(kind.as_str())
        .bind(stream)
        .bind(first_sequence)
        .bind(last_sequence)
        .bind(events)
        .fetch_one(db)
        .await?;
    if is_new {
        let kind = kind.as_str();
        tracing::error!(kind, stream, first_sequence, last_sequence, events, "a store lost what it had acknowledged");
    }
    Ok(())
}

/// Two instances count the same events, so the larger count is the right one. noticed_at tells up to when events are part of
/// the loss, so it follows a loss that grows. xmax is 0 only in a row that this statement inserted.
const RECORD: &str = "
INSERT INTO store_losses AS loss (loss_id, kind, stream, first_sequence, last_sequence, events)
VALUES ($1, $2, $3, $4, $5, $6)
ON CONFLICT (kind, stream) WHERE resolved_at IS NULL DO UPDATE
SET first_sequence = least(loss.first_sequence, excluded.first_sequence),
    last_sequence = greatest(loss.last_sequence, excluded.last_sequence),
    events = greatest(loss.events, excluded.events),
    noticed_at = CASE WHEN excluded.last_sequence > loss.last_sequence THEN now() ELSE loss.noticed_at END
RETURNING xmax = 0 AS is_new";

/// Marks the open loss of this kind and stream as resolved.
pub(crate) async fn resolve_loss(db: impl PgExecutor<'_>, kind: IncidentKind, stream: &str) -> Result<(), sqlx::Error> {
    if sqlx::query(RESOLVE).bind(kind.as_str()).bind(stream).execute(db).await?.rows_affected() > 0 {
        tracing::info!(kind = kind.as_str(), stream, "the loss is resolved");
    }
    Ok(())
}

const RESOLVE: &str = "
UPDATE store_losses SET resolved_at = now()
WHERE kind = $1 AND stream = $2 AND resolved_at IS NULL";

/// Whether a loss of this kind and stream is open.
pub(crate) async fn is_open(db: impl PgExecutor<'_>, kind: IncidentKind, stream: &str) -> Result<bool, sqlx::Error> {
    sqlx::query_scalar(IS_OPEN).bind(kind.as_str()).bind(stream).fetch_one(db).await
}

const IS_OPEN: &str = "
SELECT EXISTS (SELECT FROM store_losses WHERE kind = $1 AND stream = $2 AND resolved_at IS NULL)";
