//! `outboxctl incidents`.

use strum::VariantNames;

use super::args::Confirm;
use crate::admin::{self, Operator, OperatorError};
use crate::format::{age, counted};
use crate::output::{Output, Row};

#[derive(clap::Subcommand)]
pub enum IncidentsCommand {
    /// List incidents, and the changes that a restore lost.
    List,
    /// Close an incident after you have repaired the loss by hand, or decided to accept the loss.
    Resolve {
        /// Kind of the incident, as `outboxctl incidents list` shows it.
        #[arg(value_parser = admin::IncidentKind::VARIANTS.to_vec(), hide_possible_values = true)]
        kind: String,
        #[command(flatten)]
        confirm: Confirm,
    },
}

impl IncidentsCommand {
    pub async fn run(self, operator: &Operator) -> Result<Output, OperatorError> {
        let report;
        let mut output;
        if let Self::Resolve { kind, confirm } = self {
            report = admin::resolve_incidents(operator, &kind, confirm.dry_run()).await?;
            output = Output::change("incidents resolve", confirm.dry_run(), &report);
            output.summary(
                "resolve",
                "resolved",
                counted(report.incidents.len() as i64, "incident"),
            );
        } else {
            report = admin::incidents(operator).await?;
            output = Output::new(&report);
            output.line(counted(report.incidents.len() as i64, "incident"));
        }
        table(&mut output, &report.incidents);
        output.table(
            &["lost changes of", "key", "first", "last"],
            report.lost_changes.iter().map(|row| {
                Row::new(&[
                    &row.aggregate_type,
                    &row.aggregate_id,
                    &row.first_sequence,
                    &row.last_sequence,
                ])
            }),
        );
        if !report.lost_changes.is_empty() {
            output.warning(
                "Resolving an incident does not repair any data. If a handler or a repairer fails, remove the cause, \
                 and the incident resolves itself. Otherwise make these changes by hand first: \
                 see docs/runbook.md#outbox_rolled_back",
            );
        }
        Ok(output)
    }
}

pub fn table(output: &mut Output, incidents: &[admin::Incident]) {
    let rows = incidents.iter().map(|row| {
        let state = if row.resolved_at.is_some() {
            "resolved"
        } else {
            "open"
        };
        Row::new(&[
            &row.kind,
            &row.stream,
            &row.first_sequence,
            &row.last_sequence,
            &row.events,
            &age(&row.noticed_at),
            &state,
        ])
        .details(
            row.subscriptions
                .iter()
                .map(|name| format!("subscription {name}")),
        )
    });
    output.table(
        &[
            "incident", "stream", "first", "last", "events", "age", "state",
        ],
        rows,
    );
}
