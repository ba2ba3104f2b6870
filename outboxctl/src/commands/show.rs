//! `outboxctl show`.

use outbox_core::Broker;

use crate::admin::{self, Operator, OperatorError};
use crate::format::shell_word;
use crate::output::Output;
use crate::timeline::{Component, Remedy, Timeline, Wait, event_fields};

/// Show the history of an event, an aggregate or a request.
#[derive(clap::Args)]
pub struct ShowArgs {
    /// An event id, an aggregate (KEY or TYPE/KEY) or a correlation id. The last eight digits of an
    /// event id or a key will do.
    id: String,
}

impl ShowArgs {
    pub async fn run(
        self,
        operator: &Operator,
        peer: Option<&Operator>,
        broker: &Broker,
    ) -> Result<Output, OperatorError> {
        if let Some(peer) = peer {
            peer.check().await?;
            operator.differs_from(peer).await?;
        }
        let timeline =
            Timeline::of(&[&[operator], peer.as_slice()].concat(), broker, &self.id).await?;
        let mut output = Output::new(&timeline);
        if timeline
            .databases
            .iter()
            .all(admin::ServiceHistory::is_empty)
        {
            output.problem(format!("{} not found", self.id));
        }
        for history in &timeline.databases {
            for event in &history.outbox {
                output.heading(format!(
                    "outbox of {}: {}",
                    history.service, event.event_type
                ));
                output.fields(&event_fields(event));
                if let Some(message) = timeline
                    .messages
                    .iter()
                    .find(|message| message.event_id == event.event_id)
                {
                    output.field(
                        "message",
                        format!(
                            "{} {}, stored {}",
                            message.stream, message.sequence, message.stored_at
                        ),
                    );
                    for delivery in &message.consumers {
                        output.field(delivery.state, &delivery.consumer);
                    }
                } else if event.stream_sequence.is_some() && timeline.broker_error.is_none() {
                    output.field("message", "no longer in the stream");
                }
                for (name, json) in [("  headers", &event.headers), ("  payload", &event.payload)] {
                    output.line(name);
                    output.verbatim(json.as_ref().map_or("", |json| json.get()));
                }
                output.line("");
            }
            for record in &history.inbox {
                output.heading(format!(
                    "inbox of {}, subscription {}",
                    history.service, record.consumer
                ));
                output.fields(record);
            }
            for sequence in &history.sequences {
                output.heading(format!("position of subscription {}", sequence.consumer));
                output.fields(sequence);
            }
            for timeout in &history.timeouts {
                output.heading(format!("scheduled timeout of {}", history.service));
                output.fields(timeout);
            }
            for action in &history.actions {
                output.heading(format!("action of an operator on {}", history.service));
                output.fields(action);
            }
        }
        let steps = timeline.steps.iter();
        for step in steps.filter(|step| step.component == Component::External) {
            output.line(format!("{}: {}", step.owner, step.description));
        }
        for wait in &timeline.waits {
            output.warning(format!("{} {}", wait.event_type, wait.reason));
            output.hint(repair(wait));
        }
        if let Some(error) = &timeline.broker_error {
            output.warning(format!("the stream is not shown: {error}"));
        }
        Ok(output)
    }
}

/// Names the dry run of the repair.
fn repair(wait: &Wait) -> Option<String> {
    let command = match wait.remedy.as_ref()? {
        Remedy::Requeue(id) => format!("requeue {id}"),
        Remedy::Replay(id) => format!("replay {id}"),
        Remedy::Retry {
            table,
            id,
            subscription,
        } => format!(
            "{table} retry {id} --subscription {}",
            shell_word(subscription)
        ),
        Remedy::Advice(advice) => return Some(format!("  {advice}")),
    };
    let service = &wait.service;
    Some(format!(
        "  To repair it, with the database of {service}: outboxctl {command}"
    ))
}
