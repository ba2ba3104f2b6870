//! The log of data-loss incidents.

use sqlx::{FromRow, PgExecutor};
use uuid::Uuid;

/// The kind of data loss.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::AsRefStr, strum::VariantNames)]
#[strum(serialize_all = "snake_case")]
#[non_exhaustive]
pub enum IncidentKind {
    /// The stream lost events that it had acknowledged. The relay republishes them.
    StreamTruncated,
    /// Events are gone from the stream, and retention or a restore has removed them from the
    /// outbox.
    StreamUnrecoverable,
    /// An administrator removed events from the stream before they expired. An operator decides.
    StreamPurged,
    /// A restore lost the effects of acknowledged messages. The consumer applies them again.
    InboxRolledBack,
    /// The stream removed messages that the inbox lacks. An operator has their producer republish
    /// them.
    MessagesMissed,
    /// A restore lost published changes. Handlers repeat theirs, and an operator decides on the
    /// others.
    OutboxRolledBack,
    /// Two events have the same sequence of one aggregate. An operator decides.
    EventConflict,
    /// Another database publishes or consumes under the same name, such as a staging copy. An
    /// operator decides.
    StreamShared,
    /// Another database already used the streams when this one started, so this one publishes and
    /// consumes nothing. An operator decides.
    DatabaseCopied,
}

/// The stream sequences affected by an incident.
#[derive(Debug, Clone, Copy, FromRow)]
pub(crate) struct LostRange {
    pub first_sequence: i64,
    pub last_sequence: i64,
    pub events: i64,
}

impl LostRange {
    /// For an incident that concerns no message yet.
    pub const NONE: Self = Self {
        first_sequence: 0,
        last_sequence: 0,
        events: 0,
    };

    /// Every message from `first_sequence` to `last_sequence`.
    pub fn new(first_sequence: i64, last_sequence: i64) -> Self {
        Self {
            first_sequence,
            last_sequence,
            events: last_sequence - first_sequence + 1,
        }
    }
}

/// Opens and logs an incident, or extends the open one of this kind and stream: every instance
/// detects the same loss.
pub(crate) async fn open(
    db: impl PgExecutor<'_>,
    kind: IncidentKind,
    stream: &str,
    subscription: Option<&str>,
    lost: LostRange,
) -> sqlx::Result<()> {
    let LostRange {
        first_sequence,
        last_sequence,
        events,
    } = lost;
    let is_new: bool = sqlx::query_scalar(RECORD)
        .bind(Uuid::now_v7())
        .bind(kind.as_ref())
        .bind(stream)
        .bind(first_sequence)
        .bind(last_sequence)
        .bind(events)
        .bind(subscription.as_slice())
        .fetch_one(db)
        .await?;
    if is_new {
        let kind = kind.as_ref();
        tracing::error!(
            kind,
            stream,
            subscription,
            first_sequence,
            last_sequence,
            events,
            "data loss detected"
        );
    }
    Ok(())
}

/// Two instances count the same events, so the larger count is the right one. noticed_at is the end
/// of the loss, and advances while it grows. xmax is 0 only in a row that this statement inserted.
const RECORD: &str = "
INSERT INTO data_loss_incidents AS loss (incident_id, kind, stream, first_sequence, last_sequence, events, subscriptions)
VALUES ($1, $2, $3, $4, $5, $6, $7)
ON CONFLICT (kind, stream) WHERE resolved_at IS NULL DO UPDATE
SET first_sequence = least(loss.first_sequence, excluded.first_sequence),
    last_sequence = greatest(loss.last_sequence, excluded.last_sequence),
    events = greatest(loss.events, excluded.events),
    subscriptions = ARRAY(SELECT DISTINCT unnest(loss.subscriptions || excluded.subscriptions) ORDER BY 1),
    noticed_at = CASE WHEN excluded.last_sequence > loss.last_sequence THEN now() ELSE loss.noticed_at END
RETURNING xmax = 0 AS is_new";

/// Resolves the open incident of this kind and stream.
pub(crate) async fn resolve(
    db: impl PgExecutor<'_>,
    kind: IncidentKind,
    stream: &str,
) -> sqlx::Result<()> {
    if sqlx::query(RESOLVE)
        .bind(kind.as_ref())
        .bind(stream)
        .execute(db)
        .await?
        .rows_affected()
        > 0
    {
        tracing::info!(kind = kind.as_ref(), stream, "data-loss incident resolved");
    }
    Ok(())
}

const RESOLVE: &str = "
UPDATE data_loss_incidents SET resolved_at = now()
WHERE kind = $1 AND stream = $2 AND resolved_at IS NULL";
