//! `show`: the history of an event, an aggregate or a request, in text.

use outbox_core::Broker;
use outboxctl::{EventMessage, EventRow, FullHistory, InboxRecord, Operator, OperatorError, ServiceHistory};

use crate::answer::Answer;
use crate::text::{bad, counted, field, heading, payload};

pub(crate) async fn show(
    operator: &Operator,
    peer: Option<&Operator>,
    broker: &Broker,
    subject: &str,
) -> Result<Answer, OperatorError> {
    if let Some(peer) = peer {
        peer.check().await?;
        operator.differs_from(peer).await?;
    }
    let operators: Vec<&Operator> = [operator].into_iter().chain(peer).collect();
    let history = FullHistory::of(&operators, broker, subject).await?;
    if history.is_empty() {
        let text = bad(format!("nothing is known of {subject}"));
        return Ok(Answer::new(&history, text).with_problem(true));
    }
    Ok(Answer::new(&history, describe(&history)))
}

fn describe(history: &FullHistory) -> String {
    let mut text = String::new();
    for of_service in history.databases.iter().filter(|of_service| !of_service.is_empty()) {
        if !of_service.outbox.is_empty() {
            text += &heading(format!("outbox of {}", of_service.service));
            for event in &of_service.outbox {
                text += &describe_event(event);
                let messages = history.messages.iter().filter(|message| message.event_id == event.event_id);
                text.extend(messages.map(describe_message));
                text.push('\n');
            }
        }
        if !of_service.inbox.is_empty() || !of_service.sequences.is_empty() {
            text += &describe_inbox(of_service);
        }
    }
    if let Some(reason) = &history.unknown {
        text += &bad(format!("the stream is not shown: {reason}"));
    }
    text
}

fn describe_event(event: &EventRow) -> String {
    let mut text = field("event", event.event_id);
    text += &field("type", format!("{}, version {}", event.event_type, event.event_version));
    text += &field("aggregate", format!("{} {}", event.aggregate_type, event.aggregate_id));
    text += &field("sequence", event.aggregate_sequence);
    text += &field("state", &event.state);
    text += &field("appended", &event.created_at);
    let optional = [("published", &event.published_at), ("failed", &event.failed_at)];
    text.extend(optional.iter().filter_map(|(name, time)| Some(field(name, time.as_ref()?))));
    if let (Some(worker), Some(until)) = (&event.locked_by, &event.lock_until) {
        text += &field("leased", format!("by {worker} until {until}"));
    }
    if event.attempts > 0 {
        text += &field("attempts", event.attempts);
    }
    if event.published_at.is_none() && event.failed_at.is_none() {
        text += &field("next attempt", &event.next_attempt_at);
    }
    if let Some(error) = &event.last_error {
        text += &field("last error", error);
    }
    if let Some(correlation_id) = &event.correlation_id {
        text += &field("correlation id", correlation_id);
    }
    if let Some(json) = &event.payload {
        text += &payload(&json.to_string());
    }
    text
}

fn describe_message(found: &EventMessage) -> String {
    let message = found.message.as_ref().map_or_else(
        || "no longer in the stream".to_owned(),
        |message| format!("{} {}, stored {}", message.stream, message.sequence, message.stored_at),
    );
    let consumers = found.consumers.iter().map(|delivery| field(&delivery.consumer, delivery.state));
    field("message", message) + &consumers.collect::<String>()
}

fn describe_inbox(of_service: &ServiceHistory) -> String {
    let mut text = heading(format!("inbox of {}", of_service.service));
    for record in &of_service.inbox {
        text += &describe_record(record);
        text.push('\n');
    }
    for sequence in &of_service.sequences {
        text += &field(
            "aggregate",
            format!("{} {} of {}", sequence.aggregate_type, sequence.aggregate_id, sequence.source),
        );
        text += &field("last sequence", sequence.last_sequence);
        text.push('\n');
    }
    text
}

fn describe_record(record: &InboxRecord) -> String {
    let mut text = String::new();
    let ids = [("event", record.event_id), ("dead letter", record.dead_letter_id)];
    text.extend(ids.iter().filter_map(|(name, id)| Some(field(name, (*id)?))));
    if let Some(event_type) = &record.event_type {
        text += &field("type", event_type);
    }
    if let (Some(aggregate), Some(sequence)) = (&record.aggregate_id, record.aggregate_sequence) {
        text += &field("aggregate", aggregate);
        text += &field("sequence", sequence);
    }
    text += &field("state", format!("{} since {}", record.state, record.at));
    if let Some(reason) = &record.reason {
        let attempts = record.attempts.map(|attempts| format!(" after {}", counted(attempts.into(), "attempt")));
        text += &field("reason", format!("{reason}{}", attempts.unwrap_or_default()));
    }
    text
}
