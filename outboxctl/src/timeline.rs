//! The history of an event, an aggregate or a request, from all databases and the broker.

use std::collections::HashSet;
use std::time::Duration;

use outbox_core::Broker;
use outbox_core::telemetry::error_chain;
use serde::Serialize;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;
use tokio::time::timeout;
use uuid::Uuid;

use crate::admin::{
    self, EventAction, EventRow, InboxState, InboxTable, Operator, OperatorError, Pause,
    ServiceHistory, Subject, Unhandled,
};
use crate::advice::{cure, describe_pause};

/// Where a step happened. The order sorts steps with equal times.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, strum::Display)]
#[strum(serialize_all = "lowercase")]
#[allow(missing_docs)]
pub enum Component {
    External,
    Inbox,
    Outbox,
    Stream,
    Relay,
    Operator,
}

/// One entry of a timeline.
#[derive(Debug, Clone, PartialEq, Eq)]
#[allow(missing_docs)]
pub struct Step {
    /// By the component's clock; `None` if the step is pending.
    pub at: Option<OffsetDateTime>,
    pub component: Component,
    /// The service, stream, subscription, third party or operator.
    pub owner: String,
    pub description: String,
    pub event_id: Option<Uuid>,
    pub needs_operator: bool,
}

/// An event that has not taken effect, and why.
#[derive(Debug)]
pub struct Wait {
    /// The service whose database has the event.
    pub service: String,
    pub event_type: String,
    /// Continues a sentence that begins with the event's type.
    pub reason: String,
    /// `None` unless the event only waits for a time.
    pub next_attempt_at: Option<String>,
    pub remedy: Option<Remedy>,
}

/// What an operator can do about a [`Wait`]. A discard is never proposed, because it loses the event.
#[derive(Debug)]
pub enum Remedy {
    Requeue(Uuid),
    Replay(Uuid),
    Retry {
        table: InboxTable,
        id: Uuid,
        subscription: String,
    },
    /// A sentence, for a step that the web UI cannot take.
    Advice(String),
}

/// The stored rows and messages, and the steps that they imply.
#[derive(Debug, Default, Serialize)]
#[allow(missing_docs)]
pub struct Timeline {
    pub databases: Vec<ServiceHistory>,
    pub messages: Vec<Message>,
    /// Why `messages` is incomplete.
    pub broker_error: Option<String>,
    #[serde(skip)]
    pub steps: Vec<Step>,
    #[serde(skip)]
    pub waits: Vec<Wait>,
    /// The published events whose messages have gone from the stream before their time.
    #[serde(skip)]
    gone: HashSet<Uuid>,
}

#[derive(Debug, Serialize)]
pub struct Message {
    pub event_id: Uuid,
    pub stream: String,
    pub sequence: u64,
    #[serde(with = "time::serde::rfc3339")]
    pub stored_at: OffsetDateTime,
    pub consumers: Vec<Delivery>,
}

#[derive(Debug, Serialize)]
pub struct Delivery {
    pub consumer: String,
    pub state: &'static str,
}

impl Timeline {
    /// Reads the events of `subject`: an event id, an aggregate or a correlation id.
    pub async fn of(
        operators: &[&Operator],
        broker: &Broker,
        subject: &str,
    ) -> Result<Self, OperatorError> {
        let subject = Subject::find(operators, subject).await?;
        Self::load(operators, broker, &subject, Duration::from_secs(60)).await
    }

    /// Includes the other events of the same requests. It serves live views, so it waits only
    /// briefly for the broker.
    pub async fn correlated(
        operators: &[&Operator],
        broker: &Broker,
        subject: &str,
    ) -> Result<Self, OperatorError> {
        let subject = Subject::find(operators, subject).await?;
        let subject = subject.with_correlated(operators).await?;
        Self::load(operators, broker, &subject, Duration::from_secs(1)).await
    }

    async fn load(
        operators: &[&Operator],
        broker: &Broker,
        subject: &Subject,
        broker_timeout: Duration,
    ) -> Result<Self, OperatorError> {
        let mut timeline = Self::default();
        let mut unhandled = Vec::new();
        let mut pauses = Vec::new();
        for operator in operators {
            let history = admin::history(operator, subject)
                .await
                .map_err(|error| operator.context(error))?;
            // Only the inbox knows the id of a dead letter's event once retention has emptied the outbox.
            let received = history.inbox.iter().filter_map(|record| record.event_id);
            let ids = Vec::from_iter(received.chain(subject.ids.iter().copied()));
            for step in admin::external_steps(operator, &ids)
                .await
                .map_err(|error| operator.context(error))?
            {
                timeline.steps.push(Step::new(
                    Some(step.at),
                    Component::External,
                    &step.actor,
                    step.description,
                    Some(step.event_id),
                ));
            }
            // An unpublished event has no message, but a broker that is down explains its wait.
            let needs_broker =
                |it: &EventRow| it.stream_sequence.is_some() || !broker.is_connected();
            if timeline.broker_error.is_none() && history.outbox.iter().any(needs_broker) {
                let result = timeout(
                    broker_timeout,
                    timeline.add_messages(operator, broker, &history),
                )
                .await;
                timeline.broker_error = match result {
                    Ok(result) => result.err().map(|error| error_chain(&error)),
                    Err(_elapsed) => Some("the broker does not respond".to_owned()),
                };
            }
            if history.inbox.iter().any(|it| it.unhandled_type.is_some()) {
                let missing = admin::unhandled(operator).await;
                unhandled.extend(missing.map_err(|error| operator.context(error))?);
            }
            if history.inbox.iter().any(|it| it.next_attempt_at.is_some()) {
                let found = admin::pauses(operator).await;
                pauses.extend(found.map_err(|error| operator.context(error))?);
            }
            timeline.databases.push(history);
        }
        let inboxes = timeline.databases.iter().flat_map(|history| &history.inbox);
        let received: HashSet<Uuid> = inboxes.filter_map(|record| record.event_id).collect();
        let lost = &timeline.gone - &received;
        for history in &timeline.databases {
            timeline.steps.extend(
                history
                    .outbox
                    .iter()
                    .flat_map(|event| outbox_steps(event, &history.service)),
            );
            timeline.steps.extend(
                history
                    .inbox
                    .iter()
                    .map(|record| inbox_step(record, &timeline.databases)),
            );
            let actions = history.actions.iter();
            timeline
                .steps
                .extend(actions.map(|action| action_step(action, &timeline.databases)));
            let service = &history.service;
            timeline.waits.extend(
                history
                    .outbox
                    .iter()
                    .filter_map(|event| outbox_wait(event, service)),
            );
            let events = history.outbox.iter();
            let lost = events.filter(|event| lost.contains(&event.event_id));
            timeline
                .waits
                .extend(lost.map(|event| lost_wait(event, service)));
            timeline.waits.extend(
                history
                    .inbox
                    .iter()
                    .filter_map(|record| inbox_wait(record, service, &unhandled, &pauses)),
            );
        }
        timeline
            .steps
            .sort_by_key(|step| (step.at.is_none(), step.at, step.component));
        Ok(timeline)
    }

    async fn add_messages(
        &mut self,
        operator: &Operator,
        broker: &Broker,
        history: &ServiceHistory,
    ) -> Result<(), OperatorError> {
        broker.connected().await?;
        let stream = admin::stream_status(broker, &operator.source().await?.name).await?;
        for event in &history.outbox {
            let Some(outbox_core::nats::StoredMessage {
                sequence,
                stored_at,
                ..
            }) = admin::message_of(broker, &stream.name, event).await?
            else {
                let age = event.published_at.as_deref().and_then(parse);
                let age = age.map(|at| (OffsetDateTime::now_utc() - at).as_seconds_f64());
                if age.is_some_and(|age| stream.max_age_seconds.is_none_or(|max| age < max)) {
                    self.gone.insert(event.event_id);
                }
                continue;
            };
            let consumers = stream
                .consumers
                .iter()
                .map(|consumer| Delivery {
                    consumer: consumer.name.clone(),
                    state: if consumer.acknowledged_up_to >= sequence {
                        "acknowledged"
                    } else if consumer.delivered_up_to >= sequence {
                        "delivered"
                    } else {
                        "pending"
                    },
                })
                .collect();
            // A consumer with a filter may never acknowledge this sequence, but then it runs dry.
            let behind = stream
                .consumers
                .iter()
                .filter(|consumer| consumer.delivered_up_to < sequence && consumer.pending > 0);
            self.waits.extend(behind.map(|consumer| Wait {
                service: history.service.clone(),
                event_type: event.event_type.clone(),
                reason: format!(
                    "is in the stream, where {} has not reached it",
                    consumer.name
                ),
                next_attempt_at: None,
                remedy: None,
            }));
            self.messages.push(Message {
                event_id: event.event_id,
                stream: stream.name.clone(),
                sequence,
                stored_at,
                consumers,
            });
            let description = format!("stored {} as message {sequence}", event.event_type);
            self.steps.push(Step::new(
                Some(stored_at),
                Component::Stream,
                &stream.name,
                description,
                Some(event.event_id),
            ));
        }
        Ok(())
    }
}

impl Step {
    fn new(
        at: Option<OffsetDateTime>,
        component: Component,
        owner: &str,
        description: String,
        event_id: Option<Uuid>,
    ) -> Self {
        Self {
            at,
            component,
            owner: owner.to_owned(),
            description,
            event_id,
            needs_operator: false,
        }
    }
}

/// The event without its message, and without `next_attempt_at` unless the relay waits for that time.
/// The column keeps its last value, which an operator would take for the consumer's next attempt.
pub fn event_fields(event: &EventRow) -> serde_json::Value {
    let mut fields = serde_json::json!(EventRow {
        headers: None,
        payload: None,
        ..event.clone()
    });
    fields["next_attempt_at"] = next_publication(event).into();
    fields
}

/// An event is also `scheduled` if only an earlier one has failed, and then has no time of its own.
fn next_publication(event: &EventRow) -> Option<&str> {
    (event.state == "scheduled" && parse(&event.next_attempt_at) > Some(OffsetDateTime::now_utc()))
        .then_some(&event.next_attempt_at)
}

fn outbox_wait(event: &EventRow, service: &str) -> Option<Wait> {
    let next_attempt_at = next_publication(event).map(str::to_owned);
    let cause = match &*event.state {
        "published" => return None,
        "failed" => "an operator, because the relay has given up",
        "blocked" => "an earlier event of its aggregate, which has failed",
        "leased" => "the relay that has claimed it",
        "scheduled" if next_attempt_at.is_some() => "its next attempt",
        "scheduled" => "an earlier event of its aggregate",
        _ => "a relay",
    };
    let error = event.last_error.as_ref();
    let error = error.map(|error| format!(" ({error})")).unwrap_or_default();
    Some(Wait {
        service: service.to_owned(),
        event_type: event.event_type.clone(),
        reason: format!("is not published, and waits for {cause}{error}"),
        next_attempt_at,
        remedy: (event.state == "failed").then_some(Remedy::Requeue(event.event_id)),
    })
}

fn lost_wait(event: &EventRow, service: &str) -> Wait {
    Wait {
        service: service.to_owned(),
        event_type: event.event_type.clone(),
        reason: "has gone from its place in the stream, and none of the inboxes that were searched has it".to_owned(),
        next_attempt_at: None,
        remedy: Some(Remedy::Replay(event.event_id)),
    }
}

fn inbox_wait(
    record: &InboxState,
    service: &str,
    unhandled: &[Unhandled],
    pauses: &[Pause],
) -> Option<Wait> {
    let InboxState { consumer, .. } = record;
    let (place, cause, retry) = match (record.dead_letter_id, &record.waits_for) {
        (Some(id), _) => (
            "a dead letter",
            "an operator",
            Some((InboxTable::DeadLetters, id)),
        ),
        (None, Some(cause)) => {
            let id = record.event_id.filter(|_| record.can_retry);
            ("parked", &**cause, id.map(|id| (InboxTable::Parked, id)))
        }
        (None, None) => return None,
    };
    let retry = retry.map(|(table, id)| Remedy::Retry {
        table,
        id,
        subscription: consumer.clone(),
    });
    let is_needed = |it: &&Unhandled| {
        it.consumer == *consumer && record.unhandled_type.as_ref() == Some(&it.event_type)
    };
    let advice = unhandled
        .iter()
        .find(is_needed)
        .map(|missing| Remedy::Advice(format!("To repair it, {}", cure(missing, service))));
    let mut detail = record.reason.clone().unwrap_or_default();
    let mut next_attempt_at = record.next_attempt_at.clone();
    let is_own = |it: &&Pause| {
        it.consumer == *consumer && record.event_type.as_ref() == Some(&it.event_type)
    };
    if let (Some(at), Some(pause)) = (&mut next_attempt_at, pauses.iter().find(is_own)) {
        detail = format!("{detail}; {}", describe_pause(pause));
        // RFC 3339 in one time zone sorts as text.
        *at = pause.until.clone().max(at.clone());
    } else if let (Some(_), Some(pause)) = (&next_attempt_at, pauses.first()) {
        let pause = describe_pause(pause);
        detail = format!("{detail}; it must wait if it calls the same system: {pause}");
    }
    Some(Wait {
        service: service.to_owned(),
        event_type: record
            .event_type
            .as_deref()
            .unwrap_or("A message")
            .to_owned(),
        reason: format!("is {place} in {consumer}, and waits for {cause} ({detail})"),
        next_attempt_at,
        remedy: retry.or(advice),
    })
}

fn action_step(action: &EventAction, databases: &[ServiceHistory]) -> Step {
    let verb = match &*action.command {
        "dead-letters discard" | "parked discard" => "discarded",
        "dead-letters retry" | "parked retry" => "retried",
        "timeouts cancel" => "cancelled the timeout",
        "requeue" => "requeued",
        "release" => "released",
        "replay" => "replayed",
        "erase" => "erased",
        other => other,
    };
    let event_type = action
        .event_type
        .as_deref()
        .or(type_of(action.event_id, databases));
    let unnamed = if action.event_id.is_some() {
        "the event"
    } else {
        "the events"
    };
    let place = action.consumer.as_ref().map(|name| format!(" in {name}"));
    Step::new(
        parse(&action.at),
        Component::Operator,
        &action.operator,
        format!(
            "{verb} {}{}",
            event_type.unwrap_or(unnamed),
            place.unwrap_or_default()
        ),
        action.event_id,
    )
}

/// Only the outbox has the type of a processed or a requeued event.
fn type_of(event_id: Option<Uuid>, databases: &[ServiceHistory]) -> Option<&str> {
    let mut events = databases.iter().flat_map(|history| &history.outbox);
    let event = events.find(|event| Some(event.event_id) == event_id)?;
    Some(&event.event_type)
}

fn outbox_steps(event: &EventRow, service: &str) -> [Step; 2] {
    let EventRow {
        event_type, state, ..
    } = event;
    let committed = format!(
        "committed {event_type}, sequence {}",
        event.aggregate_sequence
    );
    let relayed = match &event.last_error {
        _ if state == "published" => format!("published {event_type}"),
        Some(error) => format!("{event_type} is {state}: {error}"),
        None => format!("{event_type} is {state}"),
    };
    let relayed_at = event
        .published_at
        .as_deref()
        .or(event.failed_at.as_deref())
        .and_then(parse);
    [
        Step::new(
            parse(&event.created_at),
            Component::Outbox,
            service,
            committed,
            Some(event.event_id),
        ),
        Step {
            needs_operator: matches!(&**state, "failed" | "blocked"),
            ..Step::new(
                relayed_at,
                Component::Relay,
                service,
                relayed,
                Some(event.event_id),
            )
        },
    ]
}

fn inbox_step(record: &InboxState, databases: &[ServiceHistory]) -> Step {
    let event_type = record
        .event_type
        .as_deref()
        .or(type_of(record.event_id, databases))
        .unwrap_or("event");
    let description = match &record.reason {
        Some(_) if record.state == "processed" => format!("ignored {event_type}"),
        Some(reason) if reason == "gap" => format!("parked {event_type} behind an earlier event"),
        Some(reason) => format!("{} {event_type}: {reason}", record.state),
        None => format!("applied {event_type}"),
    };
    Step {
        needs_operator: record.dead_letter_id.is_some(),
        ..Step::new(
            parse(&record.at),
            Component::Inbox,
            &record.consumer,
            description,
            record.event_id,
        )
    }
}

fn parse(time: &str) -> Option<OffsetDateTime> {
    OffsetDateTime::parse(time, &Rfc3339).ok()
}
