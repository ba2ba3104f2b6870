//! `incidents` and `republish`: an operator inspects data loss, and repairs or accepts it.

use outbox_core::Broker;
use outbox_core::admin::{self, DryRun, Incident, IncidentReport, Operator, OperatorError};
use outboxctl::readable::{age, counted, events};
use serde_json::json;

use crate::answer::Answer;
use crate::args::IncidentsCommand;
use crate::scope::nothing_changed;
use crate::table::Table;
use crate::text::{bad, warning};

pub(crate) async fn republish(
    operator: &Operator,
    peer: Option<&Operator>,
    broker: &Broker,
    dry_run: DryRun,
) -> Result<Answer, OperatorError> {
    broker.connected().await?;
    if let Some(peer) = peer {
        peer.check().await?;
    }
    let result = admin::republish(operator, peer.as_slice(), broker, dry_run).await?;
    let count = result.events as i64;
    let mut text = match dry_run {
        DryRun::Yes => format!("the relay would publish {} again\n{}", events(count), nothing_changed(count)),
        DryRun::No => format!("{} ready: the relay publishes them again\n", events(count)),
    };
    text.extend(result.unrepaired.iter().map(bad));
    let json = json!({"what": "republish", "dry_run": dry_run == DryRun::Yes, "result": result});
    Ok(Answer::new(&json, text).with_problem(!result.unrepaired.is_empty()))
}

pub(crate) async fn run(operator: &Operator, command: &IncidentsCommand) -> Result<Answer, OperatorError> {
    let IncidentsCommand::Resolve { kind, yes } = command else {
        let report = admin::incidents(operator).await?;
        return Ok(Answer::new(&report, describe(&report)));
    };
    let report = admin::resolve_incidents(operator, kind, yes.dry_run()).await?;
    let text = match yes.dry_run() {
        DryRun::Yes => format!("would resolve {}{}", describe(&report), nothing_changed(report.incidents.len() as i64)),
        DryRun::No => format!("resolved {}", describe(&report)),
    };
    Ok(Answer::new(
        &json!({"what": "incidents resolve", "dry_run": yes.dry_run() == DryRun::Yes, "result": report}),
        text,
    ))
}

fn describe(report: &IncidentReport) -> String {
    let text = format!("{}\n{}", counted(report.incidents.len() as i64, "incident"), table(&report.incidents));
    if report.lost_changes.is_empty() {
        return text;
    }
    let rows = Table::of(["aggregate", "key", "sequences", "events"], &report.lost_changes, |row| {
        let sequences = format!("{} to {}", row.first_sequence, row.last_sequence);
        [(&row.aggregate_type).into(), (&row.aggregate_id).into(), sequences.into(), row.events.len().into()]
    });
    let advice =
        warning("Resolving repairs no row. Make these changes by hand first, as the runbook shows, then audit.");
    format!("{text}\nchanges that a restore lost:\n{rows}{advice}")
}

/// The losses of a service; empty if it has none.
pub(crate) fn table(losses: &[Incident]) -> String {
    if losses.is_empty() {
        return String::new();
    }
    let table = Table::of(["loss", "stream", "sequences", "events", "age", "state"], losses, |loss| {
        let sequences = format!("{} to {}", loss.first_sequence, loss.last_sequence);
        let state = if loss.resolved_at.is_some() { "resolved" } else { "open" };
        let age = age(&loss.noticed_at);
        [(&loss.kind).into(), (&loss.stream).into(), sequences.into(), loss.events.into(), age.into(), state.into()]
    });
    table.to_string()
}
