//! The history of an event, an aggregate or a request, from all databases and the broker.

use std::time::Duration;

use outbox_core::Broker;
use outbox_core::admin::{self, EventRow, InboxState, Operator, OperatorError, ServiceHistory};
use outbox_core::telemetry::error_chain;
use serde::Serialize;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;
use tokio::time::timeout;
use uuid::Uuid;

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
}

/// One entry of a timeline.
#[derive(Debug, Clone, PartialEq, Eq)]
#[allow(missing_docs)]
pub struct Step {
    /// By the component's clock; `None` if the step is pending.
    pub at: Option<OffsetDateTime>,
    pub component: Component,
    /// The service, stream, subscription or third party.
    pub owner: String,
    pub description: String,
    pub event_id: Option<Uuid>,
    pub needs_operator: bool,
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
        Self::load(
            operators,
            broker,
            subject,
            &find(operators, subject).await?,
            Duration::from_secs(60),
        )
        .await
    }

    /// Includes the other events of the same requests. It serves live views, so it waits only
    /// briefly for the broker.
    pub async fn correlated(
        operators: &[&Operator],
        broker: &Broker,
        subject: &str,
    ) -> Result<Self, OperatorError> {
        let ids = admin::with_correlated(operators, find(operators, subject).await?).await?;
        Self::load(operators, broker, subject, &ids, Duration::from_secs(1)).await
    }

    async fn load(
        operators: &[&Operator],
        broker: &Broker,
        subject: &str,
        ids: &[Uuid],
        broker_timeout: Duration,
    ) -> Result<Self, OperatorError> {
        let mut timeline = Self::default();
        for operator in operators {
            let history = admin::history(operator, subject, ids)
                .await
                .map_err(|error| operator.context(error))?;
            for step in admin::external_steps(operator, ids)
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
            if timeline.broker_error.is_none()
                && history
                    .outbox
                    .iter()
                    .any(|event| event.stream_sequence.is_some())
            {
                let result = timeout(
                    broker_timeout,
                    timeline.add_messages(operator, broker, &history.outbox),
                )
                .await;
                timeline.broker_error = result
                    .unwrap_or(Err(OperatorError::TimedOut(broker_timeout)))
                    .err()
                    .map(|error| error_chain(&error));
            }
            timeline.databases.push(history);
        }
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
        events: &[EventRow],
    ) -> Result<(), OperatorError> {
        broker.connected().await?;
        let stream = admin::stream_status(broker, &operator.source().await?.name).await?;
        for event in events {
            let Some(outbox_core::nats::StoredMessage {
                sequence,
                stored_at,
                ..
            }) = admin::message_of(broker, &stream.name, event).await?
            else {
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

async fn find(operators: &[&Operator], subject: &str) -> Result<Vec<Uuid>, OperatorError> {
    let mut ids = Vec::new();
    for operator in operators {
        ids.extend(
            admin::find(operator, subject)
                .await
                .map_err(|error| operator.context(error))?,
        );
    }
    Ok(ids)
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
    // Only the outbox has the type of a processed event.
    let event = databases
        .iter()
        .flat_map(|history| &history.outbox)
        .find(|event| Some(event.event_id) == record.event_id);
    let event_type = record
        .event_type
        .as_deref()
        .or(event.map(|event| &*event.event_type))
        .unwrap_or("event");
    let description = match &record.reason {
        Some(reason) if record.state == "processed" => format!("{event_type} skipped, {reason}"),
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
