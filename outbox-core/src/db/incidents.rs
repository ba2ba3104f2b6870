//! Records each data loss that the library detects as an *incident*: a row of
//! `data_loss_incidents`.
//!
//! An incident is open until the loss is repaired, or until an operator has resolved it with
//! `outboxctl incidents resolve`. The row stays afterwards. `outboxctl incidents list` shows the
//! incidents, and the runbook says what to do about each kind.

use sqlx::{FromRow, PgExecutor};
use uuid::Uuid;

/// The kind of data loss.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::AsRefStr, strum::VariantNames)]
#[strum(serialize_all = "snake_case")]
#[non_exhaustive]
pub enum IncidentKind {
    /// The stream has lost its newest events after it had acknowledged them. The relay publishes
    /// them again, and the incident then resolves itself.
    StreamTruncated,
    /// Events are gone from the stream and cannot be published again, because retention or a
    /// restore has removed them from the outbox too.
    StreamUnrecoverable,
    /// Events were removed from the stream before they expired, by an administrator or because a file
    /// of the broker was damaged. If you want them back, run `outboxctl republish`.
    StreamPurged,
    /// The inbox lacks messages that were acknowledged, usually because of a restore. The consumer
    /// applies them again, and the incident then resolves itself.
    InboxRolledBack,
    /// The stream removed messages before the inbox had them, for example because the service was
    /// stopped for longer than the stream keeps a message. `outboxctl republish` publishes them
    /// again from their producer's outbox.
    MessagesMissed,
    /// A restore has lost changes whose events were already published. Handlers and repairers make
    /// those changes again where they can, and an operator must decide on the rest.
    OutboxRolledBack,
    /// Two different events have the same sequence of one aggregate, usually because their producer
    /// has lost data. The second one is a dead letter, on which an operator must decide.
    EventConflict,
    /// Another database, such as a staging copy, publishes or consumes under the same name. An
    /// operator must disconnect that database and repair what it has done.
    StreamShared,
}

/// The stream sequences affected by an incident.
#[derive(Debug, Clone, Copy, FromRow)]
pub(crate) struct LostRange {
    pub first_sequence: i64,
    pub last_sequence: i64,
    /// How many events are affected. This can be less than the length of the range.
    pub events: i64,
}

impl LostRange {
    /// Every message from `first_sequence` to `last_sequence`.
    pub fn new(first_sequence: i64, last_sequence: i64) -> Self {
        Self {
            first_sequence,
            last_sequence,
            events: last_sequence - first_sequence + 1,
        }
    }
}

/// An SQL condition that is true if `$stream` has lost the event of `delivery`, and an operator has
/// accepted that by resolving the `stream_purged` incident. It compares the time as well as the
/// sequence, because a recreated stream reuses sequences.
#[doc(hidden)]
#[macro_export]
macro_rules! is_in_accepted_purge {
    ($stream:literal) => {
        concat!(
            "EXISTS (
      SELECT FROM data_loss_incidents
      WHERE kind = 'stream_purged' AND stream = ",
            $stream,
            " AND resolved_at IS NOT NULL
        AND delivery.stream_sequence BETWEEN first_sequence AND last_sequence
        AND delivery.published_at <= noticed_at
  )"
        )
    };
}
pub(crate) use is_in_accepted_purge;

/// Opens an incident, and logs an error. If an incident of this kind is already open for the
/// stream, that one is extended and nothing is logged, because every instance detects the same
/// loss. `subscription` is `None` if the loss concerns the whole stream.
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

/// The parameters are the columns of the `INSERT`, in their order.
///
/// Two instances that report one loss have counted the same events, so the statement keeps the
/// larger count and does not add them up. `noticed_at` advances whenever the range grows at its
/// end, so it says when the latest part of the loss was noticed.
///
/// PostgreSQL's system column `xmax` is 0 if the statement has inserted the row, and not if it has
/// updated the row.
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

/// Resolves the open incident of this kind and stream, if there is one.
pub async fn resolve(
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

/// $1 is the kind, and $2 is the stream.
const RESOLVE: &str = "
UPDATE data_loss_incidents SET resolved_at = now()
WHERE kind = $1 AND stream = $2 AND resolved_at IS NULL";
