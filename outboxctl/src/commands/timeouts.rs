//! `outboxctl timeouts`.

use uuid::Uuid;

use super::args::{Confirm, Limit, other_kind_of_id, parse_id, stored_aggregate};
use crate::admin::{self, Operator, OperatorError, ScheduledTimeout, TimeoutFilter};
use crate::format::{counted, time};
use crate::output::{Output, Row, optional};

#[derive(clap::Subcommand)]
pub enum TimeoutsCommand {
    /// List scheduled timeouts, in the order in which they are due.
    List {
        #[command(flatten)]
        filter: FilterArgs,
        #[command(flatten)]
        limit: Limit,
    },
    /// Cancel scheduled timeouts, so that their handlers never run.
    // A filter is required, so that the command cannot cancel every timeout by accident.
    #[command(group = clap::ArgGroup::new("selection").required(true).multiple(true).args(["ids", "aggregate", "event_type"]))]
    Cancel {
        #[command(flatten)]
        filter: FilterArgs,
        #[command(flatten)]
        confirm: Confirm,
    },
}

#[derive(Debug, clap::Args)]
pub struct FilterArgs {
    /// Ids of the timeouts to select.
    #[arg(value_name = "ID", value_parser = parse_id, conflicts_with_all = ["aggregate", "event_type"])]
    ids: Vec<Uuid>,
    /// Select the timeouts of this aggregate, such as order/42.
    #[arg(long, value_name = "[TYPE/]KEY")]
    aggregate: Option<String>,
    /// Select the timeouts of this type.
    #[arg(long = "type", value_name = "TYPE")]
    event_type: Option<String>,
}

impl FilterArgs {
    async fn resolve(self, operator: &Operator) -> Result<TimeoutFilter, OperatorError> {
        Ok(TimeoutFilter {
            ids: (!self.ids.is_empty()).then_some(self.ids),
            aggregate: stored_aggregate(operator, self.aggregate).await?,
            event_type: self.event_type,
        })
    }
}

impl TimeoutsCommand {
    pub async fn run(self, operator: &Operator) -> Result<Output, OperatorError> {
        match self {
            Self::List { filter, limit } => {
                list(operator, &filter.resolve(operator).await?, &limit).await
            }
            Self::Cancel { filter, confirm } => {
                cancel(operator, &filter.resolve(operator).await?, &confirm).await
            }
        }
    }
}

async fn list(
    operator: &Operator,
    filter: &TimeoutFilter,
    limit: &Limit,
) -> Result<Output, OperatorError> {
    let mut timeouts = admin::scheduled_timeouts(operator, filter, Some(limit.plus_one())).await?;
    let mut output = Output::list(&mut timeouts, limit.limit);
    table(&mut output, &timeouts);
    if timeouts.is_empty() {
        output.line("no scheduled timeouts");
        output.hint(other_kind_of_id(
            filter.ids.as_deref(),
            filter.aggregate.as_deref(),
        ));
    }
    Ok(output)
}

async fn cancel(
    operator: &Operator,
    filter: &TimeoutFilter,
    confirm: &Confirm,
) -> Result<Output, OperatorError> {
    admin::ensure_aggregate(operator, filter.aggregate.as_deref()).await?;
    let result = admin::cancel_timeouts(operator, filter, confirm.dry_run()).await?;
    let mut output = Output::change("timeouts cancel", confirm.dry_run(), &result);
    let count = counted(result.cancelled.len() as i64, "timeout");
    output.summary("cancel", "cancelled", count);
    output.excerpt(&result.cancelled, table);
    for id in result.unknown {
        output.problem(format!(
            "no scheduled timeout has the id {id}: if the timeout was due, it may be parked or a dead letter: outboxctl show {id}"
        ));
    }
    Ok(output)
}

fn table(output: &mut Output, timeouts: &[ScheduledTimeout]) {
    let rows = timeouts.iter().map(|timeout| {
        Row::new(&[&timeout.event_id, &time(&timeout.due_at)]).details([format!(
            "{}, version {}, of {}/{}",
            timeout.event_type,
            optional(&timeout.event_version),
            optional(&timeout.aggregate_type),
            timeout.aggregate_id
        )])
    });
    output.table(&["id", "due"], rows);
}
