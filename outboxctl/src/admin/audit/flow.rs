//! The audit of one stream: its producer's outbox against the stream, and against the inbox of each
//! subscriber.

use std::collections::{BTreeMap, HashSet};
use std::time::Duration;

use futures::TryStreamExt;
use outbox_core::db::interval;
use outbox_core::internal::shared::{Timestamp, covers, subject_of};
use outbox_core::nats::WireMessage;
use outbox_core::{Broker, BrokerError, StreamSpec, column, is_in_accepted_purge, with_states};
use sqlx::FromRow;
use time::OffsetDateTime;
use uuid::Uuid;

use super::finding::{Audit, FindingKind, MAX_FINDINGS};
use super::service::{AuditedService, CLOCK_SKEW};
use crate::admin::error::OperatorError;
use crate::admin::stream_messages::{event_id, scan_headers};
use crate::admin::stream_status::stream_status;

/// Compares the events of `producer` with its stream, and with their effects in those `services`
/// that consume it.
pub(crate) async fn compare_flow(
    audit: &mut Audit,
    producer: &AuditedService<'_>,
    spec: &StreamSpec,
    services: &[AuditedService<'_>],
    broker: &Broker,
) -> Result<(), OperatorError> {
    let horizon = producer
        .horizon()
        .await
        .map_err(|error| producer.context(error))?;
    let is_recent = |time: OffsetDateTime| time > horizon;
    let may_be_deleted = |time: OffsetDateTime| Some(Timestamp(time)) < producer.deleted_before;
    // Read against the direction in which events travel: the inboxes, the stream, and then the
    // outbox. If we read the outbox first, an event that was appended and applied just afterwards
    // would look like an effect without an event.
    let mut inboxes = Vec::new();
    for consumer in services {
        inboxes.extend(
            Inbox::read_all(consumer, spec)
                .await
                .map_err(|error| consumer.context(error))?,
        );
    }
    let stream = StreamContents::read(broker, spec, services).await?;
    let outbox = read_outbox(audit, producer, spec, &stream, &mut inboxes).await;
    let outbox = outbox.map_err(|error| producer.context(error))?;

    let service = &producer.name;
    let name = &spec.name;
    audit.count(format!("{service}: events"), outbox.len() as i64);
    audit.count(
        format!("{name}: events in the stream"),
        stream.own_events().count() as i64,
    );
    for durable in stream
        .durables
        .iter()
        .filter(|durable| inboxes.iter().all(|inbox| inbox.durable != **durable))
    {
        audit.note(format!(
            "{durable} consumes {name} and is not compared: name its database in a variable DATABASE_URL_*"
        ));
    }

    for consumer in &stream.silent_consumers {
        audit.note(format!(
            "the consumer {consumer} of {name} does not respond"
        ));
    }

    let is_unknown = |id: &Uuid| outbox.binary_search(id).is_err();
    for (id, origin) in stream.own_events().filter(|(id, _)| is_unknown(id)) {
        if let Some(time) = created_at(*id)
            && is_recent(time)
        {
            if may_be_deleted(time) {
                audit.likely_causes.insert(producer.retention_hint());
            }
            if *origin == Origin::Unknown {
                audit.likely_causes.insert(format!(
                    "Some events in {name} have the subjects of {service}, but another source. If another outbox \
                     shares those subjects, name its database in a variable DATABASE_URL_*, and run the audit again."
                ));
            }
            audit.find(
                FindingKind::PublicationWithoutEvent,
                service,
                id,
                format!("in stream {name}"),
            );
        }
    }
    let erased: Vec<Uuid> = sqlx::query_scalar(ERASED)
        .fetch_all(producer.db)
        .await
        .map_err(|error| producer.context(error))?;
    for Inbox {
        consumer,
        durable,
        effects,
        missing,
        knows_others,
        ..
    } in inboxes
    {
        audit.count(format!("{durable}: effects"), effects.len() as i64);
        explain_missing_effects(audit, consumer, &durable, &spec.source, missing)
            .await
            .map_err(|error| consumer.context(error))?;
        if knows_others {
            audit.note(format!(
                "{durable} also consumes other services: its effects may come from the events of those services"
            ));
            continue;
        }
        for effect in effects.iter().filter(|effect| {
            is_unknown(&effect.event_id) && erased.binary_search(&effect.event_id).is_err()
        }) {
            let time = created_at(effect.event_id).unwrap_or(effect.processed_at);
            if is_recent(time) {
                if may_be_deleted(time) {
                    audit.likely_causes.insert(producer.retention_hint());
                }
                let detail = format!(
                    "processed by {durable} at {}, unknown to {service}",
                    effect.processed_at
                );
                audit.find(
                    FindingKind::EffectWithoutEvent,
                    &consumer.name,
                    effect.event_id,
                    detail,
                );
            }
        }
    }
    Ok(())
}

const ERASED: &str = "
SELECT jsonb_array_elements_text(details -> 'event_ids')::uuid FROM operator_actions WHERE command = 'erase' ORDER BY 1";

/// The time in an event_id, which is a UUID of version 7.
fn created_at(event_id: Uuid) -> Option<OffsetDateTime> {
    let seconds = event_id.get_timestamp()?.to_unix().0;
    OffsetDateTime::from_unix_timestamp(i64::try_from(seconds).ok()?).ok()
}

#[derive(FromRow)]
struct Effect {
    event_id: Uuid,
    #[sqlx(try_from = "Timestamp")]
    processed_at: OffsetDateTime,
}

struct Inbox<'a> {
    consumer: &'a AuditedService<'a>,
    /// The durable consumer that reads the producer's stream.
    durable: String,
    /// The processed events, sorted by id for a binary search.
    effects: Vec<Effect>,
    /// Published events without an effect. One more than `MAX_FINDINGS` shows that the list is cut.
    missing: BTreeMap<Uuid, Event>,
    /// The events that an operator has given up, and that therefore are no findings.
    discarded: HashSet<Uuid>,
    skipped: Vec<SkippedRange>,
    filter: String,
    start_time: Option<Timestamp>,
    knows_others: bool,
}

impl<'a> Inbox<'a> {
    /// The inbox of each subscription that `consumer` has to this stream.
    async fn read_all(
        consumer: &'a AuditedService<'a>,
        spec: &StreamSpec,
    ) -> sqlx::Result<Vec<Self>> {
        let mut inboxes = Vec::new();
        for (durable, _) in consumer
            .subscriptions
            .iter()
            .filter(|(_, stream)| *stream == spec.name)
        {
            let db = consumer.db;
            let effects = sqlx::query_as(EFFECTS).bind(durable).fetch_all(db).await?;
            let knows_others = sqlx::query_scalar(HAS_OTHER_SOURCES)
                .bind(durable)
                .bind(&spec.source)
                .fetch_one(db)
                .await?;
            let (filter, start_time) = sqlx::query_as(SCOPE).bind(durable).fetch_one(db).await?;
            let discarded = sqlx::query_scalar(DISCARDED).bind(durable).fetch_all(db);
            let discarded = HashSet::from_iter(discarded.await?);
            let skipped = sqlx::query_as(SKIPPED).bind(durable).fetch_all(db).await?;
            let durable = durable.clone();
            inboxes.push(Self {
                consumer,
                durable,
                effects,
                filter,
                start_time,
                missing: BTreeMap::new(),
                discarded,
                skipped,
                knows_others,
            });
        }
        Ok(inboxes)
    }

    fn lacks(&self, event: &Event, subject_prefix: &str) -> bool {
        self.effects
            .binary_search_by_key(&event.event_id, |effect| effect.event_id)
            .is_err()
            && event.created_at >= self.start_time
            && !self.discarded.contains(&event.event_id)
            && !self.skipped.iter().any(|gap| gap.contains(event))
            && covers(&self.filter, &subject_of(subject_prefix, &event.event_type))
    }
}

const EFFECTS: &str = "
SELECT event_id, processed_at
FROM processed_events
WHERE consumer = $1
ORDER BY event_id";

const HAS_OTHER_SOURCES: &str =
    "SELECT EXISTS (SELECT FROM inbox_sequences WHERE consumer = $1 AND source <> $2)";

/// Who has published a message. Several outboxes may share a stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Origin {
    /// The message has the source of the outbox that is being compared.
    ThisOutbox,
    /// The message has the source of another outbox of this audit, or another source under other
    /// subjects. This outbox need not know its event.
    AnotherOutbox,
    /// The message has the subjects of this outbox, but a source that the audit does not know.
    Unknown,
}

impl Origin {
    fn of(message: &WireMessage, spec: &StreamSpec, services: &[AuditedService<'_>]) -> Self {
        let source = message.headers.get("ce-source");
        let mut outboxes = services.iter().flat_map(|service| &service.stream);
        if source == Some(&spec.source) {
            Self::ThisOutbox
        } else if outboxes.any(|other| other.name == spec.name && source == Some(&other.source))
            || !covers(&spec.subjects(), &message.subject)
        {
            Self::AnotherOutbox
        } else {
            Self::Unknown
        }
    }
}

struct StreamContents {
    /// The stream's events, sorted by id for a binary search.
    events: Vec<(Uuid, Origin)>,
    max_age: Option<Duration>,
    durables: Vec<String>,
    silent_consumers: Vec<String>,
}

impl StreamContents {
    async fn read(
        broker: &Broker,
        spec: &StreamSpec,
        services: &[AuditedService<'_>],
    ) -> Result<Self, BrokerError> {
        let name = &spec.name;
        let mut events = scan_headers(broker, name, |_, message| {
            Some((event_id(message)?, Origin::of(message, spec, services)))
        })
        .await?;
        events.sort_unstable();
        events.dedup_by_key(|(id, _)| *id);
        match stream_status(broker, name).await {
            Ok(status) => Ok(Self {
                events,
                max_age: status.max_age_seconds.map(Duration::from_secs_f64),
                durables: status
                    .consumers
                    .into_iter()
                    .map(|durable| durable.name)
                    .collect(),
                silent_consumers: status.silent_consumers,
            }),
            Err(BrokerError::NoStream(_)) => Ok(Self {
                events,
                max_age: None,
                durables: Vec::new(),
                silent_consumers: Vec::new(),
            }),
            Err(error) => Err(error),
        }
    }

    fn has(&self, event_id: Uuid) -> bool {
        self.events
            .binary_search_by_key(&event_id, |(id, _)| *id)
            .is_ok()
    }

    /// The events that this outbox must know.
    fn own_events(&self) -> impl Iterator<Item = &(Uuid, Origin)> {
        self.events
            .iter()
            .filter(|(_, origin)| *origin != Origin::AnotherOutbox)
    }
}

#[derive(Clone, FromRow)]
struct Event {
    event_id: Uuid,
    event_type: String,
    aggregate_type: String,
    aggregate_id: String,
    aggregate_sequence: i64,
    created_at: Option<Timestamp>,
    state: String,
    /// True if the stream should still have the event's message, because it has neither expired nor
    /// been removed by a purge that an operator has accepted.
    is_in_retention: bool,
    /// The event is younger than the audit, so it may still be on its way. In a busy service, such events
    /// would fill the list of findings in each check.
    is_new: bool,
}

impl Event {
    fn described(&self) -> String {
        format!(
            "{} {} of {}",
            self.event_type, self.aggregate_sequence, self.aggregate_id
        )
    }
}

/// Compares each event of the outbox with the stream and the inboxes, and returns the sorted event
/// ids. The rows are read one at a time, because a whole outbox may not fit into memory.
async fn read_outbox(
    audit: &mut Audit,
    producer: &AuditedService<'_>,
    spec: &StreamSpec,
    stream: &StreamContents,
    inboxes: &mut [Inbox<'_>],
) -> Result<Vec<Uuid>, sqlx::Error> {
    let mut outbox = Vec::new();
    let mut events = sqlx::query_as(EVENTS)
        .bind(stream.max_age.map(interval))
        .bind(interval(CLOCK_SKEW))
        .bind(&spec.name)
        .bind(interval(producer.audit_started_at.elapsed()))
        .fetch(producer.db);
    while let Some(event) = events.try_next().await? {
        let event: Event = event;
        outbox.push(event.event_id);
        if event.is_new {
            continue;
        }
        let is_published = event.state == "published";
        let is_in_stream = stream.has(event.event_id);
        let problem = match is_published {
            false => Some(event.state.clone()),
            true if !is_in_stream && event.is_in_retention => {
                Some(format!("not in stream {}", spec.name))
            }
            true => None,
        };
        if let Some(problem) = problem {
            let detail = format!("{}: {problem}", event.described());
            audit.find(
                FindingKind::EventWithoutPublication,
                &producer.name,
                event.event_id,
                detail,
            );
        }
        let is_sent = is_published || is_in_stream;
        for inbox in inboxes
            .iter_mut()
            .filter(|inbox| inbox.missing.len() <= MAX_FINDINGS)
            .filter(|inbox| is_sent && inbox.lacks(&event, &spec.subject_prefix))
        {
            inbox.missing.insert(event.event_id, event.clone());
        }
    }
    outbox.sort_unstable();
    Ok(outbox)
}

/// Selects every event with its state. $1 is the stream's `max_age`, $2 the margin for clock skew,
/// and $3 the stream's name. The outer join keeps an event whose delivery is missing, which the
/// audit must report because no relay will ever publish it.
const EVENTS: &str = concat!(
    "
WITH unpublished AS (",
    with_states!("outbox_deliveries WHERE published_at IS NULL"),
    "
)
SELECT event.event_id, event.event_type, event.aggregate_type, event.aggregate_id, event.aggregate_sequence,
       CASE WHEN isfinite(event.created_at) THEN event.created_at END AS created_at,
       CASE WHEN delivery.event_id IS NULL THEN 'without a delivery'
            WHEN delivery.published_at IS NOT NULL THEN 'published'
            ELSE unpublished.state END AS state,
       coalesce(delivery.published_at > $2::interval
                    + greatest(now() - $1::interval, (SELECT expired_before FROM outbox_retention_watermark)), false)
       AND NOT ",
    is_in_accepted_purge!("$3"),
    " AS is_in_retention,
       event.created_at BETWEEN now() - $4::interval AND clock_timestamp() AS is_new
FROM outbox_events event
LEFT JOIN outbox_deliveries delivery USING (event_id)
LEFT JOIN unpublished USING (event_id)"
);

/// Reports each published event that has had no effect, and says whether it is parked, a dead
/// letter or not in the inbox at all.
async fn explain_missing_effects(
    audit: &mut Audit,
    consumer: &AuditedService<'_>,
    durable: &str,
    source: &str,
    missing: BTreeMap<Uuid, Event>,
) -> Result<(), sqlx::Error> {
    let ids: Vec<Uuid> = missing.keys().copied().collect();
    let unapplied: BTreeMap<Uuid, String> = sqlx::query_as(UNAPPLIED)
        .bind(durable)
        .bind(ids)
        .fetch_all(consumer.db)
        .await?
        .into_iter()
        .collect();
    let absent: Vec<&Event> = missing
        .values()
        .filter(|event| !unapplied.contains_key(&event.event_id))
        .collect();
    let is_any_passed: bool = sqlx::query_scalar(IS_ANY_PASSED)
        .bind(durable)
        .bind(source)
        .bind(column(&absent, |event| event.aggregate_type.clone()))
        .bind(column(&absent, |event| event.aggregate_id.clone()))
        .bind(column(&absent, |event| event.aggregate_sequence))
        .bind(column(&absent, |event| event.event_id))
        .fetch_one(consumer.db)
        .await?;
    if is_any_passed {
        audit.likely_causes.insert(format!(
            "{durable} has passed the sequences of some events that are not in its inbox, so the likely cause is \
             retention. Keep the INBOX_RETENTION of {} above the OUTBOX_RETENTION of the producer.",
            consumer.name
        ));
    }
    for (id, event) in missing {
        let state = unapplied
            .get(&id)
            .map_or("not in the inbox", String::as_str);
        let detail = format!("{} in {durable}: {state}", event.described());
        audit.find(
            FindingKind::PublicationWithoutEffect,
            &consumer.name,
            id,
            detail,
        );
    }
    Ok(())
}

/// Returns true if the subscription $1 has passed the sequence of any of these events of the source
/// $2. Retention deletes an event's row of `processed_events`, but leaves `inbox_sequences` alone.
/// An event that has such a row by now was applied while the audit ran, so it says nothing about
/// retention.
const IS_ANY_PASSED: &str = "
SELECT EXISTS (
    SELECT FROM unnest($3::text[], $4::text[], $5::bigint[], $6::uuid[]) AS event (aggregate_type, aggregate_id, sequence, id)
    JOIN inbox_sequences USING (aggregate_type, aggregate_id)
    WHERE consumer = $1 AND source = $2 AND last_sequence >= event.sequence
      AND NOT EXISTS (SELECT FROM processed_events WHERE consumer = $1 AND event_id = event.id)
)";

const UNAPPLIED: &str = "
SELECT event_id, 'parked, ' || concat_ws(': ', reason, last_error)
FROM parked_events
WHERE consumer = $1 AND event_id = ANY ($2)
UNION ALL
SELECT event_id, 'dead letter, ' || reason
FROM dead_letters
WHERE consumer = $1 AND event_id = ANY ($2)";

const DISCARDED: &str = "
SELECT (event ->> 'event_id')::uuid
FROM operator_actions
CROSS JOIN jsonb_array_elements(details -> 'events') AS event
WHERE command IN ('dead-letters discard', 'parked discard')
  AND event ->> 'consumer' = $1 AND event ->> 'event_id' IS NOT NULL";

/// Events of an aggregate that had not arrived when an operator discarded a later one.
#[derive(FromRow)]
struct SkippedRange {
    /// The aggregate's type and key, such as `order/42`.
    aggregate: String,
    first: i64,
    last: i64,
}

impl SkippedRange {
    fn contains(&self, event: &Event) -> bool {
        self.aggregate == format!("{}/{}", event.aggregate_type, event.aggregate_id)
            && (self.first..=self.last).contains(&event.aggregate_sequence)
    }
}

const SKIPPED: &str = "
SELECT gap ->> 0 AS aggregate, (gap ->> 1)::bigint AS first, (gap ->> 2)::bigint AS last
FROM operator_actions
CROSS JOIN jsonb_array_elements(details -> 'skipped') AS gap
WHERE command IN ('dead-letters discard', 'parked discard') AND details #>> '{events,0,consumer}' = $1";

/// Returns the filter and the start time of the subscription $1. If two releases are running, the
/// one that has run longer counts. The other may have a wider filter, under which the events that
/// were rightly filtered out before the deploy would look lost.
const SCOPE: &str = "SELECT filter, start_time FROM inbox_subscriptions WHERE consumer = $1 ORDER BY running_since LIMIT 1";
