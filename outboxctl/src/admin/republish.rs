//! Brings back events that a stream has removed, and that the producer's outbox still has. The
//! command only *requeues* them: it removes their marks, so that the relay publishes them again.

use std::collections::HashSet;
use std::time::Duration;

use outbox_core::db::read_source;
use outbox_core::internal::notify_relays;
use outbox_core::internal::shared::{
    IncidentKind, Timestamp, deleted_sequences, has_too_many_deleted, max_age, queue_again,
    report_holes, report_purge, resolve_incident, retention_watermark,
};
use outbox_core::{Broker, BrokerError};
use serde::Serialize;
use serde_json::json;
use uuid::Uuid;

use super::action;
use super::error::OperatorError;
use super::operator::{DryRun, Operator, TimeBound};
use super::published::all_published;
use super::stream_messages::event_ids;

/// How many events one statement requeues.
const BATCH_SIZE: usize = 10_000;

/// What was requeued, or would be.
#[derive(Debug, Clone, Default, Serialize)]
pub struct Republished {
    /// The number of events.
    pub events: usize,
    /// One line for each incident that stays open, with the reason.
    pub unrepaired: Vec<String>,
}

/// Repairs two kinds of incident:
///
/// - For `stream_purged`, it requeues the events that the stream of `operator` lacks although they
///   have not expired. If the stream has several replicas, it requeues every event in the
///   incident's range.
/// - For `messages_missed`, it requeues the missed events in their producer's outbox. Both the
///   consumer and the producer must be among `operator` and `peers`. If a subscription has started
///   in the middle of the stream, the incident stays open for the operator to resolve.
///
/// After an error, it is safe to run the command again.
pub async fn republish(
    operator: &Operator,
    peers: &[&Operator],
    broker: &Broker,
    dry_run: DryRun,
) -> Result<Republished, OperatorError> {
    let mut result = Republished::default();
    let others = peers
        .iter()
        .copied()
        .filter(|peer| peer.setting != operator.setting);
    let services: Vec<&Operator> = std::iter::once(operator).chain(others).collect();
    let mut streams = Vec::new();
    // Note each database's time before we look for missing events. An event that is marked after
    // this cutoff has just been published again, so `requeue` leaves it alone.
    let mut cutoffs = Vec::new();
    for service in &services {
        cutoffs.push(Timestamp(service.at(TimeBound::Ago(Duration::ZERO)).await?));
        streams.push(read_source(&service.db).await?.map(|spec| spec.name));
    }
    let mut missing = match &streams[0] {
        Some(name) => missing_in_stream(operator, broker, name, dry_run).await?,
        None => Vec::new(),
    };
    let mut requeued = HashSet::new();
    for consumer in &services {
        let incidents: Vec<(Uuid, String, i64, i64, i64, bool)> =
            sqlx::query_as(MISSED).fetch_all(&consumer.db).await?;
        for (id, name, first, last, events, starts_midway) in incidents {
            let Some(index) = streams
                .iter()
                .position(|stream| stream.as_ref() == Some(&name))
            else {
                result.unrepaired.push(format!(
                    "{name} {first} to {last}: set PEER_DATABASE_URL to the database of the stream's producer"
                ));
                continue;
            };
            let producer = services[index];
            let missed = sqlx::query_scalar(IN_RANGE)
                .bind(first)
                .bind(last)
                .fetch_all(&producer.db)
                .await?;
            requeue(producer, &name, &missed, cutoffs[index], dry_run).await?;
            let absent = events - missed.len() as i64;
            let is_deleted = retention_watermark(&producer.db).await? >= first;
            requeued.extend(missed);
            if absent > 0 || is_deleted {
                let cause = if is_deleted {
                    "retention has deleted them"
                } else {
                    "an earlier republish has requeued them, they were duplicates or erased, or a restore lost them"
                };
                result.unrepaired.push(format!(
                    "{name} {first} to {last}: the outbox does not have all events of this range, because {cause}. \
                     The full audit, without --losses, shows whether the consumer still lacks an event that the outbox has. \
                     The incident stays open until you resolve it, as docs/runbook.md#messages_missed describes"
                ));
            } else if starts_midway {
                // Only the open incident keeps `consumer::start` from taking a parked event 4 for
                // the first one of its aggregate. If we resolved the incident before the copy of
                // event 3 had arrived, the inbox would drop that copy as a duplicate.
                result.unrepaired.push(format!(
                    "{name} {first} to {last}: the incident stays open, so that no later event overtakes the republished ones. \
                     When the producer has published them, and the full audit then lists no event as \"not in the inbox\", \
                     run this on the consumer's database: outboxctl incidents resolve messages_missed --yes"
                ));
            } else if dry_run == DryRun::No {
                sqlx::query(RESOLVE)
                    .bind(id)
                    .bind(last)
                    .execute(&consumer.db)
                    .await?;
            }
        }
    }
    if let Some(name) = &streams[0] {
        missing.retain(|id| !requeued.contains(id));
        requeue(operator, name, &missing, cutoffs[0], dry_run).await?;
        if dry_run == DryRun::No {
            resolve_incident(&operator.db, IncidentKind::StreamPurged, name).await?;
        }
    }
    result.events = requeued.len() + missing.len();
    Ok(result)
}

async fn missing_in_stream(
    operator: &Operator,
    broker: &Broker,
    name: &str,
    dry_run: DryRun,
) -> Result<Vec<Uuid>, OperatorError> {
    let stream = match broker.stream(name).await {
        Err(BrokerError::NoStream(_)) => return Ok(all_published(operator, name, None).await?),
        stream => stream?,
    };
    if dry_run == DryRun::No {
        // Record the loss now, in case the reconciler has not noticed it yet. Requeuing removes
        // the marks, which are the only evidence of it.
        report_purge(&operator.db, &stream).await?;
        // The scan below finds the events of a hole even without an incident.
        if !has_too_many_deleted(&stream) {
            let deleted = deleted_sequences(&stream).await?;
            report_holes(&operator.db, name, &deleted).await?;
        }
    }
    // Leave out the events in the last 1 % of `max_age`. Their messages may expire during the scan,
    // and would then look purged.
    let unexpired = Some(max_age(&stream))
        .filter(|age| *age != Duration::MAX)
        .map(|age| age.mul_f64(0.99));
    // Read the outbox first and the stream second. In the other order, an event that was published
    // between the two reads would seem to be missing from the stream.
    let mut missing = all_published(operator, name, unexpired).await?;
    let stored = event_ids(broker, name).await?;
    // The scan reads any one replica. If that is a healthy one, it has the very events that a
    // consumer has skipped on the damaged one, so here the incident counts for more than the scan.
    let mut reported = HashSet::new();
    if stream.cached_info().config.num_replicas > 1 {
        let ids = sqlx::query_scalar::<_, Uuid>(IN_OPEN_PURGE).bind(name);
        reported.extend(ids.fetch_all(&operator.db).await?);
    }
    missing.retain(|id| stored.binary_search(id).is_err() || reported.contains(id));
    Ok(missing)
}

async fn requeue(
    producer: &Operator,
    name: &str,
    ids: &[Uuid],
    cutoff: Timestamp,
    dry_run: DryRun,
) -> Result<(), OperatorError> {
    if dry_run == DryRun::Yes || ids.is_empty() {
        return Ok(());
    }
    let action = action::begin(producer, "republish", json!({"request": {"stream": name}})).await?;
    for batch in ids.chunks(BATCH_SIZE) {
        action
            .advance(
                queue_again(&producer.db, batch, cutoff).await? as usize,
                json!({}),
            )
            .await?;
    }
    action.end().await?;
    Ok(notify_relays(&producer.db).await?)
}

/// The last column is true if an ordered subscription of the incident has `Start::Now` or `Start::At`.
const MISSED: &str = "
    SELECT incident_id, stream, first_sequence, last_sequence, events,
           EXISTS (SELECT FROM inbox_subscriptions WHERE consumer = ANY (subscriptions) AND is_ordered AND start_time IS NOT NULL)
    FROM data_loss_incidents
    WHERE kind = 'messages_missed' AND resolved_at IS NULL";

/// The events in the range of the open `stream_purged` incident of the stream $1.
const IN_OPEN_PURGE: &str = "
    SELECT event_id FROM data_loss_incidents
    JOIN outbox_deliveries ON stream_sequence BETWEEN first_sequence AND last_sequence
    WHERE kind = 'stream_purged' AND stream = $1 AND resolved_at IS NULL";

const IN_RANGE: &str = "SELECT event_id FROM outbox_deliveries WHERE stream_sequence BETWEEN $1 AND $2 ORDER BY stream_sequence";

/// Resolves the incident $1 only if it still ends at the sequence $2. If it has grown since we read
/// it, it has events that we have not requeued, and must stay open.
const RESOLVE: &str = "UPDATE data_loss_incidents SET resolved_at = now() WHERE incident_id = $1 AND last_sequence = $2";
