//! `outboxctl show`.

use outbox_core::Broker;
use outbox_core::admin::{self, EventRow, Operator, OperatorError};

use crate::output::Output;

/// Show the history of an event, an aggregate or a request.
#[derive(clap::Args)]
pub struct ShowArgs {
    /// An event id, an aggregate (KEY or TYPE/KEY) or a correlation id.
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
        let timeline = crate::timeline::Timeline::of(
            &[&[operator], peer.as_slice()].concat(),
            broker,
            &self.id,
        )
        .await?;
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
                output.fields(&EventRow {
                    headers: None,
                    payload: None,
                    ..event.clone()
                });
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
        }
        if let Some(error) = &timeline.broker_error {
            output.warning(format!("the stream is not shown: {error}"));
        }
        Ok(output)
    }
}
