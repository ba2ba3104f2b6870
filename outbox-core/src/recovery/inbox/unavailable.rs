//! Finds the messages that a subscription will never get, and reports those that it should have got.

use async_nats::jetstream::consumer::Info;
use async_nats::jetstream::stream;
use time::OffsetDateTime;

use super::pass::Continuity;
use crate::consumer::start::last_before_start;
use crate::consumer::{Start, Subscription};
use crate::db::incidents::{self, IncidentKind};
use crate::db::{Timestamp, with_db_timeout};
use crate::recovery::check::ReconcileError;
use crate::recovery::checkpoint::{Checkpoint, Checkpoints};

pub struct Unavailable<'a> {
    pub subscription: &'a Subscription,
    pub checkpoints: &'a Checkpoints,
    pub start_time: Option<OffsetDateTime>,
}

impl Unavailable<'_> {
    /// Returns the sequence up to which the subscription will never get a message, because the
    /// stream has removed those messages or because they are before the subscription's start. Opens
    /// an incident if the inbox lacks a removed message that it should have got.
    pub async fn skip(
        &self,
        checkpoint: Option<&Checkpoint>,
        durable: &Info,
        stream: &stream::Info,
        continuity: Continuity,
    ) -> Result<u64, ReconcileError> {
        let verified = checkpoint.map_or(0, |checkpoint| checkpoint.sequence);
        let last_removed = stream.state.first_sequence.saturating_sub(1);
        // The search for the start takes several requests. An ordinary pass can do without it,
        // because an earlier pass has already moved the checkpoint to the start or beyond.
        if let Some(start) = self.start_time
            && (continuity != Continuity::Unbroken || verified == 0)
        {
            let Checkpoints {
                broker,
                stream: name,
                ..
            } = self.checkpoints;
            let before_start =
                last_before_start(broker, name, start, stream.state.last_sequence).await?;
            if before_start > last_removed {
                return Ok(before_start);
            }
        }
        // A new subscription that starts midway has not missed what the stream removed before it
        // existed. But a missing checkpoint does not prove that the subscription is new, because a
        // restore may have lost the checkpoint. So we also ask the durable: if the stream begins at
        // 101 and the durable has reached 120, more than 20 deliveries suggest that it has
        // delivered some of the removed messages.
        let available = durable
            .delivered
            .stream_sequence
            .saturating_sub(last_removed);
        let is_new = checkpoint.is_none() && durable.delivered.consumer_sequence <= available;
        if last_removed > verified && !(is_new && self.subscription.start != Start::Beginning) {
            with_db_timeout(self.report_missed(checkpoint, last_removed, stream.created)).await?;
        }
        Ok(last_removed)
    }

    /// Opens a `messages_missed` incident if the inbox lacks any of the messages after `checkpoint`
    /// and up to `last_removed`, which the stream no longer has. `created` is when the stream was
    /// created.
    async fn report_missed(
        &self,
        checkpoint: Option<&Checkpoint>,
        last_removed: u64,
        created: OffsetDateTime,
    ) -> sqlx::Result<()> {
        let Checkpoints {
            db, reader, stream, ..
        } = self.checkpoints;
        let missed = sqlx::query_as(MISSED)
            .bind(reader)
            .bind(checkpoint.map_or(0, |checkpoint| checkpoint.sequence as i64))
            .bind(last_removed as i64)
            .bind(checkpoint.map(|checkpoint| checkpoint.recorded_at))
            .bind(Timestamp(created));
        let Some(lost) = missed.fetch_optional(db).await? else {
            return Ok(());
        };
        incidents::open(db, IncidentKind::MessagesMissed, stream, Some(reader), lost).await
    }
}

/// Finds the removed messages of which the inbox has no record, and returns no row if there are
/// none. For example, the checkpoint is 6, the stream has removed everything up to 12, and the
/// inbox has 7, 8 and 10. The result is then 3 events in the range from 9 to 12.
///
/// - $1 is the subscription.
/// - $2 is the checkpoint's sequence, or 0.
/// - $3 is the last sequence that the stream has removed. `$3 + 1` is added to the known sequences,
///   so that a gap at the end is found too.
/// - $4 is when the checkpoint was recorded, or NULL.
/// - $5 is when the stream was created.
///
/// $4 and $5 keep old rows out, whose stream sequences may have belonged to other messages. The
/// margin of ten minutes is for a message that finished early, while a slower one held the
/// checkpoint back.
///
/// A duplicate leaves no row in the inbox, so it counts as missed. The query would rather report
/// too much than overlook a loss.
const MISSED: &str = "
    WITH consumed AS (
        SELECT stream_sequence, processed_at AS at FROM processed_events WHERE consumer = $1
        UNION ALL SELECT stream_sequence, parked_at FROM parked_events WHERE consumer = $1
        UNION ALL SELECT stream_sequence, dead_at FROM dead_letters WHERE consumer = $1
    ), gaps AS (
        SELECT lag(stream_sequence, 1, $2) OVER (ORDER BY stream_sequence) + 1 AS first, stream_sequence - 1 AS last
        FROM (
            SELECT stream_sequence FROM consumed
            WHERE stream_sequence BETWEEN $2 + 1 AND $3 AND at >= greatest($4 - interval '10 minutes', $5)
            UNION SELECT $3 + 1
        ) known
    )
    SELECT min(first) AS first_sequence, max(last) AS last_sequence, sum(last - first + 1)::bigint AS events
    FROM gaps
    WHERE first <= last
    HAVING count(*) > 0";
