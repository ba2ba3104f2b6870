//! Lets a subscription start in the middle of a stream, with `Start::Now` or `Start::At`.
//!
//! Suppose that the first event of order 42 that such a subscription gets is event 3. The inbox
//! parks it, because it cannot tell these two cases apart:
//!
//! - Event 2 is before the start, and will never arrive. Event 3 must not wait for it.
//! - Event 2 is after the start, and another instance has it in flight. Event 3 must wait.
//!
//! The checkpoint decides, because the inbox has every message from the start up to there. If the
//! checkpoint has passed event 3 and the inbox still knows no earlier event of order 42, then event
//! 3 is the first one. The inbox check then *admits* it: it sets the order's `last_sequence` to 2,
//! and makes event 3 due.

use std::collections::HashMap;

use futures::TryStreamExt;
use sqlx::PgPool;
use time::OffsetDateTime;

use super::Subscription;
use crate::db::with_db_timeout;
use crate::event::Envelope;
use crate::nats::broker::{Broker, BrokerError};
use crate::nats::scan::scan;

/// How many messages after the checkpoint `admit_first_events` reads at most.
const MAX_LOOKAHEAD: u64 = 2_000;

/// Returns the sequence of the last message that the broker stored before `start`, or 0 if the
/// stream has none. This is a binary search over the sequences up to `last`.
pub async fn last_before_start(
    broker: &Broker,
    stream: &str,
    start: OffsetDateTime,
    mut last: u64,
) -> Result<u64, BrokerError> {
    let mut found = 0;
    while found < last {
        let middle = found.midpoint(last) + 1;
        match broker.next_message(stream, middle).await? {
            Some(message) if message.stored_at < start => found = message.sequence,
            _ => last = middle - 1,
        }
    }
    Ok(found)
}

/// Admits each parked event that is the first one of its aggregate after the start. Returns true if
/// it has admitted any, so that the caller can wake the parked loop.
pub async fn admit_first_events<E: From<sqlx::Error> + From<BrokerError>>(
    db: &PgPool,
    broker: &Broker,
    subscription: &Subscription,
    checkpoint: u64,
    database_epoch: &str,
) -> Result<bool, E> {
    let reader = &subscription.durable;
    let last: Option<i64> =
        with_db_timeout(sqlx::query_scalar(LAST_WAITING).bind(reader).fetch_one(db)).await?;
    let Some(last) = last else { return Ok(false) };
    // One slow event holds the checkpoint back, and should not delay the first events of other
    // aggregates. So we also read the messages after the checkpoint. If a parked event is the first
    // of its aggregate among those, no predecessor can be in flight either.
    let mut first_events = HashMap::new();
    let mut chunks = scan(
        broker,
        &subscription.stream.name,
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

/// Returns the highest stream sequence among the events that could be admitted, or NULL. Such an
/// event is parked without its predecessor, and its aggregate has no applied event. $1 is the
/// subscription.
const LAST_WAITING: &str = "
    SELECT max(stream_sequence) FROM parked_events JOIN inbox_sequences USING (consumer, source, aggregate_type, aggregate_id)
    WHERE consumer = $1 AND is_predecessor_missing AND last_sequence = 0";

/// $1 is the subscription, $2 the checkpoint, $3 the ids of the events that are the first of their
/// aggregates after the checkpoint, and $4 the database epoch of the pass.
///
/// Nothing is admitted if the epoch has changed or if a `messages_missed` incident is open, because
/// a predecessor may then be among the lost messages. An event also stays parked if an earlier
/// event of its aggregate is parked or is a dead letter. An aggregate whose row is locked is left
/// to the next pass.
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
