//! Subscriptions that start in the middle of a stream.
//!
//! The first event that such a subscription gets of an aggregate may have any sequence, so the
//! inbox parks it. Its predecessor is either before the start, or in flight at another instance.
//! The checkpoint decides: the inbox has every message up to there.

use std::collections::HashMap;

use futures::TryStreamExt;
use time::OffsetDateTime;

use super::check::{ReconcileError, scan};
use super::checkpoint::Checkpoints;
use crate::db::with_db_timeout;
use crate::event::Envelope;
use crate::nats::broker::{Broker, BrokerError};

/// How many messages after the checkpoint are read, so that a slow event there delays no other
/// aggregate.
const MAX_LOOKAHEAD: u64 = 2_000;

/// The last message before `start`, by a binary search up to `last`; 0 if the stream has none.
pub(super) async fn last_before_start(
    broker: &Broker,
    stream: &str,
    start: OffsetDateTime,
    mut last: u64,
) -> Result<u64, BrokerError> {
    let mut found = 0;
    while found < last {
        let middle = found.midpoint(last) + 1;
        match broker.next_message(stream, ">", middle).await? {
            Some(message) if message.stored_at < start => found = message.sequence,
            _ => last = middle - 1,
        }
    }
    Ok(found)
}

/// Makes each parked event due that is its aggregate's first one after the start. Returns true if
/// there was one.
pub(super) async fn admit_first_events(
    checkpoints: &Checkpoints,
    checkpoint: u64,
    database_epoch: &str,
) -> Result<bool, ReconcileError> {
    let Checkpoints {
        db,
        broker,
        reader,
        stream,
    } = checkpoints;
    let last: Option<i64> =
        with_db_timeout(sqlx::query_scalar(LAST_WAITING).bind(reader).fetch_one(db)).await?;
    let Some(last) = last else { return Ok(false) };
    let mut first_events = HashMap::new();
    let mut chunks = scan(
        broker,
        stream,
        checkpoint + 1..=(last as u64).min(checkpoint + MAX_LOOKAHEAD),
    );
    while let Some(messages) = chunks.try_next().await? {
        for event in messages.iter().flat_map(Envelope::read) {
            first_events
                .entry((event.source, event.aggregate))
                .or_insert(event.id);
        }
    }
    let first_events: Vec<_> = first_events.into_values().collect();
    let admit = sqlx::query(ADMIT)
        .bind(reader)
        .bind(checkpoint as i64)
        .bind(first_events)
        .bind(database_epoch);
    Ok(with_db_timeout(admit.execute(db)).await?.rows_affected() > 0)
}

const LAST_WAITING: &str = "
    SELECT max(stream_sequence) FROM parked_events JOIN inbox_sequences USING (consumer, source, aggregate_type, aggregate_id)
    WHERE consumer = $1 AND is_predecessor_missing AND last_sequence = 0";

/// After a restore, or while messages are missing, the predecessor may be among the lost ones.
const ADMIT: &str = "
    WITH first AS (
        SELECT event_id, source, aggregate_type, aggregate_id, aggregate_sequence
        FROM parked_events event JOIN inbox_sequences USING (consumer, source, aggregate_type, aggregate_id)
        WHERE consumer = $1 AND is_predecessor_missing AND last_sequence = 0 AND (stream_sequence <= $2 OR event_id = ANY ($3))
          AND database_epoch() = $4
          AND NOT EXISTS (
              SELECT FROM data_loss_incidents WHERE kind = 'messages_missed' AND $1 = ANY (subscriptions) AND resolved_at IS NULL
          )
          AND NOT EXISTS (
              SELECT FROM (
                  SELECT consumer, source, aggregate_type, aggregate_id, aggregate_sequence FROM parked_events UNION ALL
                  SELECT consumer, source, aggregate_type, aggregate_id, aggregate_sequence FROM dead_letters
              ) earlier
              WHERE (consumer, source, aggregate_type, aggregate_id) = ($1, event.source, event.aggregate_type, event.aggregate_id)
                AND aggregate_sequence < event.aggregate_sequence
          )
        FOR UPDATE OF inbox_sequences SKIP LOCKED
    ), advanced AS (
        UPDATE inbox_sequences stored SET last_sequence = aggregate_sequence - 1 FROM first
        WHERE (consumer, stored.source, stored.aggregate_type, stored.aggregate_id) = ($1, first.source, first.aggregate_type, first.aggregate_id)
    )
    UPDATE parked_events SET reason = 'ready', is_predecessor_missing = false, next_attempt_at = now(), scheduled_at = now()
    WHERE consumer = $1 AND event_id IN (SELECT event_id FROM first)";
