//! Erases one aggregate's events from the outbox, the stream, the inboxes and the audit log.
//!
//! To the reconciler, an erasure could look like a data loss, which it would repair by bringing the
//! events back. The order of the steps prevents that:
//!
//! 1. Check that every checkpoint has passed the aggregate's messages. Otherwise the reconciler
//!    could copy them back into the outbox, or report that an inbox has missed them.
//! 2. Delete the events from the outbox. If the messages went first, the reconciler could find them
//!    missing from the stream, and have them published again.
//! 3. Delete the messages from the stream.
//! 4. Record the erasure in each inbox, and remove the payloads from each audit log.
//!
//! The sequence counters stay. So after events 1 to 3 of order 42 are erased, its next event is
//! event 4, and consumers apply it as usual.

use std::collections::BTreeSet;
use std::time::Duration;

use outbox_core::db::interval;
use outbox_core::internal::shared::{Timestamp, max_age};
use outbox_core::{AggregateId, Broker, BrokerError, Envelope, StreamSpec};
use serde::Serialize;
use serde_json::json;
use sqlx::postgres::PgArguments;
use sqlx::query::Query;
use sqlx::{FromRow, Postgres, Row};
use time::OffsetDateTime;
use uuid::Uuid;

use super::action::record;
use super::audit::losses::aggregate::{PublishedEvent, first_missing};
use super::error::OperatorError;
use super::hooks::required_timeouts;
use super::operator::{DryRun, Operator, TimeBound};
use super::stream_messages::scan_headers;
use super::stream_status::stream_status;

/// The number of copies that were erased, or would be.
#[derive(Debug, Default, Serialize)]
#[allow(missing_docs)]
pub struct Erased {
    pub outbox_events: usize,
    pub messages: usize,
    pub operator_actions: u64,
    /// Subscriptions whose database was not given, and may still have copies.
    pub unchecked: Vec<String>,
}

/// What to erase: the events of one aggregate up to `last_sequence`. This is stored in the audit
/// log, where `audit` reads it so as not to report the erased events as lost.
#[derive(Serialize)]
struct Target<'a> {
    source: &'a str,
    aggregate_type: &'a str,
    aggregate_id: &'a str,
    last_sequence: i64,
}

impl Target<'_> {
    fn query(&self, sql: &'static str) -> Query<'static, Postgres, PgArguments> {
        sqlx::query(sql)
            .bind(self.source)
            .bind(self.aggregate_type)
            .bind(self.aggregate_id)
            .bind(self.last_sequence)
    }
}

/// Erases the events that `producer` has appended to `aggregate` so far. `services` are the
/// databases of its subscribers. After an error, run the command again to finish the erasure.
///
/// Fails with [`OperatorError::Refused`] if the stream denies deletes, and while the aggregate has
/// unfinished work: an event that is in flight, parked or a dead letter, or a timeout. For example,
/// if we erased an `OrderCancelled` that is still parked, the customer would never get the refund.
/// For the same reason, it refuses while an inbox lacks an event that it should get.
pub async fn erase(
    producer: &Operator,
    services: &[Operator],
    broker: &Broker,
    aggregate: &AggregateId,
    dry_run: DryRun,
) -> Result<Erased, OperatorError> {
    let spec = producer.source().await?;
    broker.connected().await?;
    let stream = broker.stream(&spec.name).await?;
    if stream.cached_info().config.deny_delete {
        return Err(OperatorError::Refused(format!(
            "stream {}: deny_delete must be false",
            spec.name
        )));
    }
    let mut target = Target {
        source: &spec.source,
        aggregate_type: &aggregate.kind,
        aggregate_id: &aggregate.key,
        last_sequence: 0,
    };
    // An earlier run may have deleted the events without reaching every inbox. Their ids and their
    // last sequence are then known only from the audit log, so we start from there.
    let earlier = target.query(ERASED_EARLIER).fetch_one(&producer.db).await?;
    target.last_sequence = earlier.try_get(0)?;
    let mut ids: BTreeSet<Uuid> = earlier.try_get::<Vec<Uuid>, _>(1)?.into_iter().collect();
    let outbox = target.query(LAST_IN_OUTBOX).fetch_one(&producer.db).await?;
    if outbox.try_get("is_pending")? {
        return Err(OperatorError::Refused(
            "the aggregate has unpublished events or lost changes: see outboxctl status".into(),
        ));
    }
    let messages = scan_headers(broker, &spec.name, |at, message| {
        let event = Envelope::read(message).ok()?;
        (event.source == spec.source && event.aggregate == *aggregate).then_some((
            at,
            event.sequence,
            event.id,
        ))
    })
    .await?;
    target.last_sequence = messages
        .iter()
        .map(|(_, sequence, _)| *sequence)
        .fold(outbox.try_get(0)?, i64::max);
    if target.last_sequence == 0 {
        ensure_no_other_producer(services, &target).await?;
    }
    let last_message = messages.last().map_or(0, |(at, ..)| *at);
    let unchecked = ensure_consumed(producer, services, broker, &spec.name, last_message).await?;

    // This must follow `ensure_consumed`. A message that was still in flight could otherwise be
    // parked just after we have looked, and its payload would survive the erasure.
    for service in services {
        ensure_finished(service, &target)
            .await
            .map_err(|error| service.context(error))?;
    }
    let erased_at = producer.at(TimeBound::Ago(Duration::ZERO)).await?;
    let max_age = max_age(&stream);
    let copies = Copies {
        in_outbox: target
            .query(PUBLISHED)
            .try_map(|row| PublishedEvent::from_row(&row))
            .fetch_all(&producer.db)
            .await?,
        in_stream: messages.iter().map(|(.., id)| *id).collect(),
        expired_before: sqlx::query_scalar::<_, Option<Timestamp>>(EXPIRED_BEFORE)
            .bind((max_age != Duration::MAX).then(|| interval(max_age)))
            .fetch_one(&producer.db)
            .await?
            .map(|time| time.0),
    };
    ensure_received(services, broker, &spec, aggregate, &copies, &unchecked).await?;

    let mut erased = Erased {
        messages: messages.len(),
        unchecked,
        ..Erased::default()
    };
    let mut tx = producer.db.begin().await?;
    let deleted: Vec<Uuid> = target
        .query(DELETE_EVENTS)
        .try_map(|row| row.try_get(0))
        .fetch_all(&mut *tx)
        .await?;
    erased.outbox_events = deleted.len();
    ids.extend(messages.iter().map(|(.., id)| *id).chain(deleted));
    let ids = Vec::from_iter(ids);
    if dry_run == DryRun::No && erased.outbox_events + erased.messages > 0 {
        record(
            producer,
            &mut tx,
            "erase",
            erased.outbox_events,
            json!({"target": target, "event_ids": ids}),
        )
        .await?;
        tx.commit().await?;
        for &(at, ..) in &messages {
            stream
                .delete_message(at)
                .await
                .map_err(BrokerError::request)?;
        }
    } else {
        tx.rollback().await?;
    }
    for service in services {
        let redacted = erase_inbox(service, &target, &ids, Timestamp(erased_at), dry_run).await;
        erased.operator_actions += redacted.map_err(|error| service.context(error))?;
    }
    Ok(erased)
}

/// Fails unless every reader is past `last_message`. Returns the durable consumers that belong to
/// none of `services`.
async fn ensure_consumed(
    producer: &Operator,
    services: &[Operator],
    broker: &Broker,
    stream: &str,
    last_message: u64,
) -> Result<Vec<String>, OperatorError> {
    let behind = |reader: &str| {
        OperatorError::Refused(format!(
            "{reader} has not reached message {last_message} of {stream}: try again in a few seconds"
        ))
    };
    // A reconciler that has only seen an empty stream has no checkpoint yet, but will read the
    // messages in its next pass.
    let has_reconciler: bool = sqlx::query_scalar(HAS_RECONCILER)
        .fetch_one(&producer.db)
        .await?;
    let checked = checkpoint(producer, stream, "")
        .await?
        .or(has_reconciler.then_some(0));
    if checked.is_some_and(|at| at < last_message) {
        return Err(behind("the producer's reconciler"));
    }
    let status = stream_status(broker, stream).await?;
    if let Some(silent) = status.silent_consumers.first() {
        return Err(OperatorError::Refused(format!(
            "the consumer {silent} of {stream} does not respond: try again when all servers of the broker are up"
        )));
    }
    let mut unchecked = Vec::new();
    for durable in status.consumers {
        let mut verified = None;
        for service in services {
            verified = verified.or(checkpoint(service, stream, &durable.name).await?);
        }
        // If a consumer's filter does not match the message, its acks may never reach that
        // sequence. So a consumer with nothing left to do also counts as past the message.
        let is_acked = durable.acknowledged_up_to >= last_message
            || durable.pending + durable.ack_pending == 0;
        if !is_acked || verified.is_some_and(|at| at < last_message.min(durable.acknowledged_up_to))
        {
            return Err(behind(&durable.name));
        }
        if verified.is_none() {
            unchecked.push(durable.name);
        }
    }
    Ok(unchecked)
}

/// Fails if the aggregate belongs to another service. With the two databases mixed up, the erasure
/// would find nothing, and look like a repeated one.
async fn ensure_no_other_producer(
    services: &[Operator],
    target: &Target<'_>,
) -> Result<(), OperatorError> {
    let mut sources = BTreeSet::<String>::new();
    for service in services {
        let query = target
            .query(SOURCES)
            .try_map(|row| row.try_get::<String, _>(0));
        let found = query.fetch_all(&service.db).await;
        sources.extend(found.map_err(|error| service.context(error))?);
    }
    match sources.first() {
        Some(other) if !sources.contains(target.source) => Err(OperatorError::Refused(format!(
            "the aggregate's events come from {other}, so DATABASE_URL must name that service's database"
        ))),
        _ => Ok(()),
    }
}

/// The copies of the aggregate's events from which an inbox could still get them.
struct Copies {
    in_outbox: Vec<PublishedEvent>,
    in_stream: BTreeSet<Uuid>,
    /// The stream rightly lacks the events that were published before this time.
    expired_before: Option<OffsetDateTime>,
}

/// Fails if an inbox lacks an event that it should get. [`ensure_consumed`] cannot tell, because a
/// consumer has nothing left to do when the stream has lost the event's message.
///
/// The inboxes of the `unchecked` consumers cannot be read, so for them a lost message is enough.
async fn ensure_received(
    services: &[Operator],
    broker: &Broker,
    outbox: &StreamSpec,
    aggregate: &AggregateId,
    copies: &Copies,
    unchecked: &[String],
) -> Result<(), OperatorError> {
    let Copies {
        in_outbox,
        in_stream,
        expired_before,
    } = copies;
    let refuse = |who: &str, event: &PublishedEvent, advice: &str| {
        OperatorError::Refused(format!(
            "{who} lacks {}, sequence {}: {advice}publish it again, and erase when it has taken effect: outboxctl replay {} --yes",
            event.event_type, event.aggregate_sequence, event.event_id
        ))
    };
    let mut checked = Vec::new();
    for service in services {
        let subscriptions = first_missing(service, broker, outbox, aggregate, in_outbox, in_stream)
            .await
            .map_err(|error| service.context(error))?;
        for (name, missing) in subscriptions {
            if let Some(event) = missing {
                return Err(refuse(&format!("the inbox of {name}"), event, ""));
            }
            checked.push(name);
        }
    }
    // A stream that has lost its messages may have lost its consumers too, so an empty list is no proof.
    let are_all_checked =
        !checked.is_empty() && unchecked.iter().all(|name| checked.contains(name));
    let lost = in_outbox.iter().find(|event| {
        !in_stream.contains(&event.event_id) && Some(event.published_at.0) >= *expired_before
    });
    match lost {
        Some(event) if !are_all_checked => Err(refuse(
            &format!("the stream {}", outbox.name),
            event,
            "name the database of every subscriber, or else ",
        )),
        _ => Ok(()),
    }
}

async fn checkpoint(service: &Operator, stream: &str, reader: &str) -> sqlx::Result<Option<u64>> {
    let sql = "SELECT max(sequence) FROM stream_checkpoints WHERE stream = $1 AND reader = $2";
    let sequence: Option<i64> = sqlx::query_scalar(sql)
        .bind(stream)
        .bind(reader)
        .fetch_one(&service.db)
        .await?;
    Ok(sequence.map(i64::unsigned_abs))
}

async fn ensure_finished(service: &Operator, target: &Target<'_>) -> Result<(), OperatorError> {
    let unfinished: Vec<String> = target
        .query(UNFINISHED)
        .bind(required_timeouts(service).await?)
        .try_map(|row| row.try_get(0))
        .fetch_all(&service.db)
        .await?;
    if unfinished.is_empty() {
        return Ok(());
    }
    Err(OperatorError::Refused(format!(
        "{} has not finished with this aggregate: {}",
        service.setting,
        unfinished.join("; ")
    )))
}

/// Records the erasure in one service's inbox, and removes the payloads from its audit log. Returns
/// the number of operator actions that had such a payload.
async fn erase_inbox(
    service: &Operator,
    target: &Target<'_>,
    ids: &[Uuid],
    erased_at: Timestamp,
    dry_run: DryRun,
) -> sqlx::Result<u64> {
    let mut tx = service.db.begin().await?;
    let ordered = target
        .query(SKIP_EVENTS)
        .bind(erased_at)
        .execute(&mut *tx)
        .await?
        .rows_affected();
    let unordered = target
        .query(SKIP_UNORDERED)
        .bind(ids)
        .execute(&mut *tx)
        .await?
        .rows_affected();
    let redacted = target
        .query(REDACT_ACTIONS)
        .execute(&mut *tx)
        .await?
        .rows_affected();
    if dry_run == DryRun::No && ordered + unordered + redacted > 0 {
        record(
            service,
            &mut tx,
            "erase inbox",
            redacted as usize,
            json!({"target": target}),
        )
        .await?;
        tx.commit().await?;
    }
    Ok(redacted)
}

/// An SQL condition for the target's parked events and dead letters, including its timeouts. An
/// unordered subscription stores `unordered:<event id>` as the aggregate type, so the condition
/// also looks at the real type in the message's header.
macro_rules! of_aggregate {
    () => {
        " source IN ($1, 'timeouts') AND $2 IN (aggregate_type, headers ->> 'ce-aggregatetype') AND aggregate_id = $3 "
    };
}

const HAS_RECONCILER: &str =
    "SELECT EXISTS (SELECT FROM outbox_reconciled_epoch WHERE compared_epoch IS NOT NULL)";

const ERASED_EARLIER: &str = "
SELECT greatest($4, max((details #>> '{target,last_sequence}')::bigint)),
       coalesce(array_remove(array_agg(id::uuid), NULL), '{}')
FROM operator_actions
LEFT JOIN jsonb_array_elements_text(details -> 'event_ids') id ON true
WHERE command = 'erase' AND details -> 'target' @> jsonb_build_object('source', $1, 'aggregate_type', $2, 'aggregate_id', $3)";

/// Describes each piece of unfinished work, and what the operator can do about it. Once the service
/// has taken a due timeout, its headers are in `parked_events` or `dead_letters`, so the first two
/// parts find it. They do not offer a discard, because the event's effect would be lost.
const UNFINISHED: &str = concat!(
    "SELECT format('%s is parked in %s (wait, or see why with `outboxctl parked list`)', event_type, consumer) FROM parked_events WHERE",
    of_aggregate!(),
    "UNION SELECT format('%s is a dead letter in %s (retry the event)', event_type, consumer) FROM dead_letters WHERE",
    of_aggregate!(),
    "UNION SELECT format('the timeout %s is due at %s (wait%s)', event_type, date_trunc('second', due_at),
                         CASE WHEN event_type <> ALL ($5) THEN format(
                             ', or if its handler is no longer needed, run `outboxctl timeouts cancel %s --yes` on that database', event_id
                         ) END)
     FROM inbox_timeouts WHERE key = $3 AND headers ->> 'ce-aggregatetype' = $2
     ORDER BY 1"
);

const LAST_IN_OUTBOX: &str = "
SELECT greatest($4, max(event.aggregate_sequence)),
       count(*) FILTER (WHERE published_at IS NULL OR (found_at IS NOT NULL AND resolved_at IS NULL)) > 0 AS is_pending
FROM outbox_events event
LEFT JOIN outbox_deliveries USING (event_id)
LEFT JOIN recovered_events USING (event_id)
WHERE event.aggregate_type = $2 AND event.aggregate_id = $3";

const SOURCES: &str = "
SELECT source FROM outbox_source WHERE EXISTS (SELECT FROM outbox_events WHERE aggregate_type = $2 AND aggregate_id = $3)
UNION
SELECT source FROM inbox_sequences WHERE aggregate_type = $2 AND aggregate_id = $3";

const PUBLISHED: &str = "
SELECT event_id, event_type, event.aggregate_sequence, event.created_at, published_at
FROM outbox_events event
JOIN outbox_deliveries USING (event_id)
WHERE event.aggregate_type = $2 AND event.aggregate_id = $3 AND event.aggregate_sequence <= $4 AND published_at IS NOT NULL
ORDER BY event.aggregate_sequence";

/// $1 is the stream's `max_age`, or NULL. The stored time counts too, because that age may have been raised.
const EXPIRED_BEFORE: &str = "SELECT nullif(greatest(now() - $1::interval, expired_before), '-infinity') FROM outbox_retention_watermark";

const DELETE_EVENTS: &str = "
WITH events AS (
    DELETE FROM outbox_events WHERE aggregate_type = $2 AND aggregate_id = $3 AND aggregate_sequence <= $4 RETURNING event_id
), recovered AS (
    DELETE FROM recovered_events WHERE event_id IN (TABLE events)
)
DELETE FROM outbox_deliveries WHERE event_id IN (TABLE events) RETURNING event_id";

/// Moves the inbox past the erased events, so that a copy that arrives later is dropped as a
/// duplicate.
///
/// But if the producer reuses the key and starts again at sequence 1, the new event must be
/// reported as a conflict, and not dropped. The inbox tells the two apart by the id and the time of
/// the last event. If it does not have those, the time of the erasure, $5, takes their place.
const SKIP_EVENTS: &str = "
UPDATE inbox_sequences
SET erased_sequence = $4, last_sequence = greatest(last_sequence, $4),
    last_event_id = CASE WHEN last_sequence >= $4 THEN last_event_id END,
    last_event_time = CASE WHEN last_sequence >= $4 AND last_event_id IS NOT NULL THEN last_event_time ELSE $5 END
WHERE (source, aggregate_type, aggregate_id) = ($1, $2, $3) AND erased_sequence < $4";

const SKIP_UNORDERED: &str = "
UPDATE inbox_sequences SET erased_sequence = 1, last_sequence = 1
WHERE source = $1 AND aggregate_id = $3 AND aggregate_type IN (SELECT 'unordered:' || unnest($5::uuid[]))
  AND erased_sequence = 0";

/// Removes the aggregate's messages from the audit log, into which each retry and discard has
/// copied them. One row has the events of only one aggregate, so all its entries are redacted.
/// The error texts go too, because they may quote a payload.
const REDACT_ACTIONS: &str = concat!(
    "
UPDATE operator_actions
SET details = jsonb_set(details, '{events}', (
    SELECT jsonb_agg(entry - ARRAY['payload', 'headers', 'reason', 'last_error'])
    FROM jsonb_array_elements(details -> 'events') entry
))
WHERE EXISTS (
    SELECT FROM jsonb_populate_recordset(NULL::dead_letters, details -> 'events') WHERE payload IS NOT NULL AND",
    of_aggregate!(),
    ")"
);
