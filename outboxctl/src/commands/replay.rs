//! `outboxctl replay`.

use outbox_core::Broker;
use serde_json::json;
use uuid::Uuid;

use super::args::{Confirm, Selector, other_kind_of_id, parse_id};
use super::progress::{Progress, cancel_on_signal};
use crate::admin::{self, DryRun, Operator, OperatorError};
use crate::format::events;
use crate::output::Output;

/// Publish events again, so that every subscription receives them once more.
#[derive(clap::Args)]
#[command(group = Selector::required(&[]))]
pub struct ReplayArgs {
    #[command(flatten)]
    selector: Selector,
    /// Maximum number of events to publish per second.
    #[arg(long, value_name = "N", default_value = "500")]
    rate: std::num::NonZeroU32,
    /// Resume an interrupted replay after this event.
    #[arg(long, value_name = "EVENT_ID", value_parser = parse_id)]
    after: Option<Uuid>,
    #[command(flatten)]
    confirm: Confirm,
}

impl ReplayArgs {
    pub async fn run(self, operator: &Operator, broker: &Broker) -> Result<Output, OperatorError> {
        let selection = self.selector.resolve(operator).await?;
        admin::ensure_own_aggregate(operator, selection.aggregate.as_deref()).await?;
        let refused = admin::not_published(operator, &selection).await?;
        let unknown = admin::not_in_outbox(operator, &selection).await?;
        let mut output;
        if self.confirm.dry_run() == DryRun::Yes {
            let impact = admin::published(operator, &selection, self.after).await?;
            output = Output::change(
                "replay",
                DryRun::Yes,
                &json!({"impact": impact, "refused": refused}),
            );
            output.line(format!(
                "would publish {} again, {} per second",
                events(impact.total.events),
                self.rate
            ));
            output.impact(&impact);
        } else {
            let mut progress = Progress::new("published again");
            let report = |sent, total| progress.show(sent as i64, Some(total));
            let replayed = admin::replay(
                operator,
                broker,
                &selection,
                self.after,
                self.rate.get(),
                &cancel_on_signal(),
                report,
            )
            .await?;
            output = Output::change(
                "replay",
                DryRun::No,
                &json!({"replayed": replayed, "refused": refused}),
            );
            output.line(format!("published {} again", events(replayed.sent as i64)));
            if let Some(reason) = replayed.interrupted {
                output.problem(format!("interrupted: {reason}"));
                match replayed.last.or(self.after) {
                    Some(last) => output.line(format!("run it again with --after {last}")),
                    None => output.line("run it again"),
                }
            }
        }
        for id in refused {
            if unknown.contains(&id) {
                output.problem(format!(
                    "this outbox does not have {id}: is this the database of its producer?"
                ));
            } else {
                output.problem(format!("{id} is not published"));
            }
        }
        output.hint(other_kind_of_id(Some(&unknown), None));
        Ok(output)
    }
}
