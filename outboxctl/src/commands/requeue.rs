//! `outboxctl requeue`.

use super::args::{Confirm, Selector, other_kind_of_id};
use crate::admin::{self, Operator, OperatorError};
use crate::format::events;
use crate::output::Output;

/// Retry failed events, and unblock their aggregates.
#[derive(clap::Args)]
#[command(group = Selector::required(&["error", "all_failed"]))]
pub struct RequeueArgs {
    #[command(flatten)]
    selector: Selector,
    /// Select events whose last error contains this text.
    #[arg(long, value_name = "TEXT", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    error: Option<String>,
    /// Select all failed events.
    #[arg(long, conflicts_with_all = Selector::ARGS, conflicts_with = "error")]
    all_failed: bool,
    #[command(flatten)]
    confirm: Confirm,
}

impl RequeueArgs {
    pub async fn run(self, operator: &Operator) -> Result<Output, OperatorError> {
        let selection = self.selector.resolve(operator).await?;
        admin::ensure_own_aggregate(operator, selection.aggregate.as_deref()).await?;
        let dry_run = self.confirm.dry_run();
        let result = admin::requeue(operator, &selection, self.error.as_deref(), dry_run).await?;
        let mut output = Output::change("requeue", dry_run, &result);
        output.summary("requeue", "requeued", events(result.impact.total.events));
        output.summary("unblock", "unblocked", events(result.successors as i64));
        output.impact(&result.impact);
        for id in &result.refused {
            output.problem(format!("{id} is not a failed event of this outbox"));
        }
        output.hint(other_kind_of_id(Some(&result.refused), None));
        Ok(output)
    }
}
