//! The history of an event, an aggregate or a request, from all databases and the broker.

use outbox_core::admin::{
    ConsumerStatus, EventRow, MessagePlace, Operator, OperatorError, ServiceHistory, message_of, stream_status,
};
use outbox_core::{Broker, admin, error_chain};
use serde::Serialize;
use uuid::Uuid;

/// What the services' databases and the broker know of an event, an aggregate or a request.
#[derive(Debug, Serialize)]
pub struct FullHistory {
    /// What each service knows.
    pub databases: Vec<ServiceHistory>,
    /// The message of each published event.
    pub messages: Vec<EventMessage>,
    /// Why the broker could not be asked.
    pub unknown: Option<String>,
}

/// The message of an event.
#[derive(Debug, Serialize)]
pub struct EventMessage {
    /// The event.
    pub event_id: Uuid,
    /// Its place in the stream; `None` if the stream no longer has it.
    pub message: Option<MessagePlace>,
    /// How far it came with each consumer.
    pub consumers: Vec<Delivery>,
}

/// How far a message came with a consumer.
#[derive(Debug, Serialize)]
pub struct Delivery {
    /// The durable consumer.
    pub consumer: String,
    /// `pending`, `delivered` or `acknowledged`.
    pub state: &'static str,
}

impl FullHistory {
    /// Asks the databases of one or two services, and the broker. If the broker does not answer, the history says so.
    pub async fn of(operators: &[&Operator], broker: &Broker, subject: &str) -> Result<Self, OperatorError> {
        let ids = find_everywhere(operators, subject).await?;
        let mut history = Self { databases: Vec::new(), messages: Vec::new(), unknown: None };
        for operator in operators {
            let of_service = admin::history(operator, subject, &ids).await.map_err(|error| operator.name(error))?;
            match find_messages(operator, broker, &of_service.outbox).await {
                Ok(messages) => history.messages.extend(messages),
                Err(error) => history.unknown = Some(error_chain(&error)),
            }
            history.databases.push(of_service);
        }
        Ok(history)
    }

    /// Whether no database knows anything.
    pub fn is_empty(&self) -> bool {
        self.databases.iter().all(ServiceHistory::is_empty)
    }
}

/// The ids of the events that `subject` names, in all outboxes.
pub(crate) async fn find_everywhere(operators: &[&Operator], subject: &str) -> Result<Vec<Uuid>, OperatorError> {
    let mut ids = Vec::new();
    for operator in operators {
        ids.extend(admin::find(operator, subject).await.map_err(|error| operator.name(error))?);
    }
    Ok(ids)
}

async fn find_messages(
    operator: &Operator,
    broker: &Broker,
    events: &[EventRow],
) -> Result<Vec<EventMessage>, OperatorError> {
    let mut messages = Vec::new();
    if events.iter().all(|event| event.stream_sequence.is_none()) {
        return Ok(messages);
    }
    broker.connected().await?;
    let name = operator.source().await?;
    let consumers = stream_status(broker, &name.name).await?.consumers;
    for event in events.iter().filter(|event| event.stream_sequence.is_some()) {
        let stored = message_of(broker, &name.name, event).await?;
        let message = stored.map(|stored| MessagePlace::of(&stored, &name.name));
        let consumers = message.iter().flat_map(|message| deliveries(message.sequence, &consumers)).collect();
        messages.push(EventMessage { event_id: event.event_id, message, consumers });
    }
    Ok(messages)
}

fn deliveries(sequence: u64, consumers: &[ConsumerStatus]) -> Vec<Delivery> {
    let state = |consumer: &ConsumerStatus| {
        if consumer.acknowledged_up_to >= sequence {
            "acknowledged"
        } else if consumer.delivered_up_to >= sequence {
            "delivered"
        } else {
            "pending"
        }
    };
    consumers.iter().map(|consumer| Delivery { consumer: consumer.name.clone(), state: state(consumer) }).collect()
}
