//! `outboxctl list`.

use strum::VariantNames;

use super::args::{Limit, Selector, other_kind_of_id};
use crate::admin::{self, Operator, OperatorError, Selection};
use crate::format::{age, counted};
use crate::output::{Output, Row};

/// List outbox events, newest first.
#[derive(clap::Args)]
pub struct ListArgs {
    #[command(flatten)]
    selector: Selector,
    /// Select events in this state.
    #[arg(long, value_parser = admin::State::VARIANTS.to_vec())]
    state: Option<String>,
    /// Select events whose last error contains this text.
    #[arg(long, value_name = "TEXT")]
    error: Option<String>,
    #[command(flatten)]
    limit: Limit,
    /// Show every field.
    #[arg(long)]
    wide: bool,
}

impl ListArgs {
    pub async fn run(self, operator: &Operator) -> Result<Output, OperatorError> {
        let filter = admin::Filter {
            selection: self.selector.resolve(operator).await?,
            state: self.state.and_then(|state| state.parse().ok()),
            error: self.error,
            limit: self.limit.plus_one(),
        };
        let mut events = admin::list(operator, &filter).await?;
        let mut output = Output::list(&mut events, self.limit.limit);
        let rows = events.iter().map(|event| {
            let row = Row::new(&[
                &event.event_id,
                &event.aggregate_sequence,
                &event.state,
                &age(&event.created_at),
                &event.event_type,
            ])
            .colored(&event.state);
            if self.wide {
                return row.all_fields(event);
            }
            row.details(
                event
                    .last_error
                    .iter()
                    .map(|error| format!("{}: {error}", counted(event.attempts.into(), "attempt"))),
            )
        });
        output.table(&["event", "#", "state", "age", "type"], rows);
        if events.is_empty() {
            output.line("no such event");
            let Selection { ids, aggregate, .. } = &filter.selection;
            output.hint(other_kind_of_id(ids.as_deref(), aggregate.as_deref()));
        }
        Ok(output)
    }
}
