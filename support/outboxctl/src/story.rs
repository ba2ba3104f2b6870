//! The story of an event, an aggregate or a request: each step, in both services, the stream and third parties.

use std::collections::HashMap;
use std::time::Duration;

use outbox_core::admin::{EventRow, InboxRecord, Operator, OperatorError, ServiceHistory, message_of, with_followers};
use outbox_core::{Broker, admin};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;
use tokio::time::timeout;
use uuid::Uuid;

use crate::full_history::find_everywhere;

/// The broker is asked for one message after the other, so that a story has an end.
const MESSAGES: usize = 200;
const BROKER_ANSWERS_WITHIN: Duration = Duration::from_secs(1);

/// Where a step happened, in the order in which an event passes these places.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Place {
    /// A third party that a handler called.
    External,
    /// The inbox of a consumer.
    Inbox,
    /// The outbox of a service.
    Outbox,
    /// The stream.
    Stream,
    /// The relay.
    Relay,
}

/// One step.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Step {
    /// When it happened, by the clock of the place; `None` for what is still to happen.
    pub at: Option<OffsetDateTime>,
    /// Where.
    pub place: Place,
    /// The service or the stream.
    pub owner: String,
    /// What happened.
    pub what: String,
    /// The event.
    pub event_id: Option<Uuid>,
    /// Only an operator can help.
    pub is_stuck: bool,
}

/// All steps, in order.
#[derive(Debug, Clone, Default)]
pub struct Story {
    /// What happened, and at the end what is still to happen.
    pub steps: Vec<Step>,
    /// The events with their payloads, each after the name of its service.
    pub events: Vec<(String, EventRow)>,
    /// Why the steps of the stream are missing.
    pub unknown: Option<String>,
}

impl Story {
    /// Reads the story that `subject` belongs to: an event, an aggregate or a request. It includes the events that
    /// followed in the other service.
    pub async fn of(operators: &[&Operator], broker: &Broker, subject: &str) -> Result<Self, OperatorError> {
        let named = find_everywhere(operators, subject).await?;
        let ids = with_followers(operators, named).await?;
        let mut story = Self::default();
        for operator in operators {
            let known = admin::history(operator, subject, &ids).await.map_err(|error| operator.name(error))?;
            story.add(&known);
            let external = admin::external_steps(operator, &ids).await.map_err(|error| operator.name(error))?;
            story.steps.extend(external.into_iter().map(|step| Step {
                at: Some(step.at),
                place: Place::External,
                owner: step.actor,
                what: step.description,
                event_id: Some(step.event_id),
                is_stuck: false,
            }));
            story.events.extend(known.outbox.into_iter().map(|event| (known.service.clone(), event)));
        }
        story.name_effects();
        let storing = story.add_messages(operators, broker);
        if !timeout(BROKER_ANSWERS_WITHIN, storing).await.unwrap_or(Ok(false))? {
            story.unknown = Some("the broker does not answer".to_owned());
        }
        story.steps.sort_by_key(|step| (step.at.is_none(), step.at, step.place));
        Ok(story)
    }

    fn add(&mut self, known: &ServiceHistory) {
        for event in &known.outbox {
            self.steps.extend(publication(event, &known.service));
        }
        self.steps.extend(known.inbox.iter().map(|record| effect(record, &known.service)));
    }

    /// Names the events that took effect: an inbox keeps only their ids.
    fn name_effects(&mut self) {
        let types: HashMap<Uuid, &str> =
            self.events.iter().map(|(_, event)| (event.event_id, event.event_type.as_str())).collect();
        for step in self.steps.iter_mut().filter(|step| step.place == Place::Inbox) {
            if let Some(event_type) = step.event_id.and_then(|id| types.get(&id)) {
                step.what = format!("{} {event_type}", step.what);
            }
        }
    }

    /// Adds when the stream stored each event. Returns false if the broker does not answer.
    async fn add_messages(&mut self, operators: &[&Operator], broker: &Broker) -> Result<bool, OperatorError> {
        if !broker.is_connected() {
            return Ok(false);
        }
        for operator in operators {
            let name = operator.service().await?;
            let published =
                self.events.iter().filter(|(service, event)| *service == name && event.stream_sequence.is_some());
            if published.clone().next().is_none() {
                continue;
            }
            let source = operator.source().await?;
            for (_, event) in published.take(MESSAGES) {
                let Ok(stored) = message_of(broker, &source.name, event).await else { return Ok(false) };
                self.steps.extend(stored.map(|stored| Step {
                    at: Some(stored.stored_at),
                    place: Place::Stream,
                    owner: source.name.clone(),
                    what: format!("stored {} as message {}", event.event_type, stored.sequence),
                    event_id: Some(event.event_id),
                    is_stuck: false,
                }));
            }
        }
        Ok(true)
    }
}

/// The steps of an event in its own service.
fn publication(event: &EventRow, service: &str) -> Vec<Step> {
    let EventRow { event_type, aggregate_type, aggregate_sequence, attempts, .. } = event;
    let step = |at: Option<&str>, place, what: String| Step {
        at: at.and_then(parse),
        place,
        owner: service.to_owned(),
        what,
        event_id: Some(event.event_id),
        is_stuck: matches!(event.state.as_str(), "failed" | "blocked") && place == Place::Relay,
    };
    let appended = format!("committed {event_type} with its {aggregate_type}, as sequence {aggregate_sequence}");
    let error = event.last_error.as_deref().map(|error| format!(": {error}")).unwrap_or_default();
    let relayed = match event.state.as_str() {
        "published" => step(event.published_at.as_deref(), Place::Relay, format!("published {event_type}")),
        "failed" => {
            let what = format!("failed to publish {event_type} after {attempts} attempts{error}");
            step(event.failed_at.as_deref(), Place::Relay, what)
        }
        state => step(None, Place::Relay, format!("has to publish {event_type}, which is {state}{error}")),
    };
    vec![step(Some(&event.created_at), Place::Outbox, appended), relayed]
}

/// What a consumer did with an event.
fn effect(record: &InboxRecord, service: &str) -> Step {
    let reason = record.reason.as_deref().map(|reason| format!(": {reason}")).unwrap_or_default();
    let what = match record.state.as_str() {
        "processed" => "applied".to_owned(),
        "parked" => format!("parked{reason}"),
        state => format!("gave up, {state}{reason}"),
    };
    Step {
        at: parse(&record.at),
        place: Place::Inbox,
        owner: service.to_owned(),
        what,
        event_id: record.event_id,
        is_stuck: record.state == "dead letter",
    }
}

fn parse(time: &str) -> Option<OffsetDateTime> {
    OffsetDateTime::parse(time, &Rfc3339).ok()
}
