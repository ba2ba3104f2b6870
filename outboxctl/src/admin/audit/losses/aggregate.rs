//! Which events of one aggregate an inbox lacks. `erase` asks before it deletes the last copies.

use std::collections::BTreeSet;

use outbox_core::internal::shared::{Timestamp, UNORDERED_PREFIX};
use outbox_core::{AggregateId, Broker, StreamSpec, column};
use sqlx::FromRow;
use uuid::Uuid;

use super::backlog::Backlog;
use super::scope::Scope;
use super::store::SUBSCRIPTIONS;
use crate::admin::error::OperatorError;
use crate::admin::operator::Operator;

/// A published event of the aggregate.
#[derive(FromRow)]
pub(in crate::admin) struct PublishedEvent {
    pub event_id: Uuid,
    pub event_type: String,
    pub aggregate_sequence: i64,
    pub created_at: Timestamp,
    pub published_at: Timestamp,
}

/// Returns each subscription of `service` that reads `outbox`, with the first of `events` that it
/// should get and has neither applied, skipped nor discarded.
///
/// `in_stream` has the ids of the events whose messages the stream still has. The caller has checked
/// that every durable consumer is past those.
pub(in crate::admin) async fn first_missing<'a>(
    service: &Operator,
    broker: &Broker,
    outbox: &StreamSpec,
    aggregate: &AggregateId,
    events: &'a [PublishedEvent],
    in_stream: &BTreeSet<Uuid>,
) -> Result<Vec<(String, Option<&'a PublishedEvent>)>, OperatorError> {
    let scopes: Vec<Scope> = sqlx::query_as(SUBSCRIPTIONS).fetch_all(&service.db).await?;
    let mut subscriptions = Vec::new();
    for scope in scopes.into_iter().filter(|scope| scope.reads(outbox)) {
        let received: Vec<Uuid> = sqlx::query_scalar(RECEIVED)
            .bind(&scope.durable)
            .bind(&outbox.source)
            .bind(&aggregate.kind)
            .bind(&aggregate.key)
            .bind(column(events, |event| event.event_id))
            .bind(column(events, |event| event.aggregate_sequence))
            .bind(UNORDERED_PREFIX)
            .fetch_all(&service.db)
            .await?;
        let received = BTreeSet::from_iter(received);
        let backlog = Backlog::read(broker, &scope.stream, &scope.durable, None).await?;
        let is_missing = |event: &&PublishedEvent| {
            let Timestamp(published_at) = event.published_at;
            // The consumer has passed the message, so the filter of that time must have left it out.
            let was_filtered_out = in_stream.contains(&event.event_id)
                && backlog.durable_created.is_some()
                && scope.may_have_been_narrower_at(published_at, &backlog);
            !received.contains(&event.event_id)
                && scope.wants(&format!("{}.{}", outbox.subject_prefix, event.event_type))
                && !scope.starts_after(Some(event.created_at), published_at, &backlog)
                && !was_filtered_out
        };
        let missing = events.iter().find(is_missing);
        subscriptions.push((scope.durable, missing));
    }
    Ok(subscriptions)
}

/// Reads `inbox_sequences`, because retention deletes from `processed_events`, and a discard leaves
/// no row there. An unordered subscription has a row for each event.
const RECEIVED: &str = "
SELECT event.id
FROM unnest($5::uuid[], $6::bigint[]) AS event (id, sequence),
     LATERAL (VALUES ($3::text, event.sequence), ($7 || event.id, 1)) AS wanted (type, sequence)
JOIN inbox_sequences ON (consumer, source, aggregate_type, aggregate_id) = ($1, $2, wanted.type, $4)
WHERE last_sequence >= wanted.sequence";
