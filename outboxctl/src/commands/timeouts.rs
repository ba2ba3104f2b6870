//! `outboxctl timeouts`.

use outbox_core::admin::{self, Operator, OperatorError, ScheduledTimeout, TimeoutFilter};
use uuid::Uuid;

use super::args::{Confirm, parse_id};
use crate::format::{counted, time};
use crate::output::{Output, Row, optional};

#[derive(clap::Subcommand)]
pub enum TimeoutsCommand {
    /// List scheduled timeouts, in the order in which they are due.
    List {
        #[command(flatten)]
        filter: FilterArgs,
        /// Maximum number of timeouts to list.
        #[arg(long, value_parser = 1..)]
        limit: Option<i64>,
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

impl From<FilterArgs> for TimeoutFilter {
    fn from(args: FilterArgs) -> Self {
        Self {
            ids: (!args.ids.is_empty()).then_some(args.ids),
            aggregate: args.aggregate,
            event_type: args.event_type,
        }
    }
}

impl TimeoutsCommand {
    pub async fn run(self, operator: &Operator) -> Result<Output, OperatorError> {
        match self {
            Self::List { filter, limit } => list(operator, &filter.into(), limit).await,
            Self::Cancel { filter, confirm } => cancel(operator, &filter.into(), &confirm).await,
        }
    }
}

async fn list(
    operator: &Operator,
    filter: &TimeoutFilter,
    limit: Option<i64>,
) -> Result<Output, OperatorError> {
    let timeouts = admin::scheduled_timeouts(operator, filter, limit).await?;
    let mut output = Output::new(&timeouts);
    table(&mut output, &timeouts);
    if timeouts.is_empty() {
        output.line("no scheduled timeouts");
    }
    Ok(output)
}

async fn cancel(
    operator: &Operator,
    filter: &TimeoutFilter,
    confirm: &Confirm,
) -> Result<Output, OperatorError> {
    let result = admin::cancel_timeouts(operator, filter, confirm.dry_run()).await?;
    let mut output = Output::change("timeouts cancel", confirm.dry_run(), &result);
    let count = counted(result.cancelled.len() as i64, "timeout");
    output.summary("cancel", "cancelled", count);
    table(&mut output, &result.cancelled);
    for id in result.unknown {
        output.problem(format!(
            "no scheduled timeout has the id {id}: if the timeout was due, look for it with outboxctl parked list and outboxctl dead-letters list"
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
