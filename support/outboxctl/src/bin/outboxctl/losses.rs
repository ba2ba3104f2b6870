//! `rebuild` and `accept`: an operator repairs a loss, or decides to live with it.

use outbox_core::Broker;
use outboxctl::{DryRun, Incident, Operator, OperatorError};
use serde_json::json;

use crate::answer::Answer;
use crate::scope::nothing_changed;
use crate::table::Table;
use crate::text::{age, events, warning};

pub(crate) async fn rebuild(operator: &Operator, broker: &Broker, dry_run: DryRun) -> Result<Answer, OperatorError> {
    broker.connected().await?;
    let (count, text) = match dry_run {
        DryRun::Yes => {
            let missing = operator.missing_in_stream(broker).await?.len() as i64;
            let text = format!("the stream lacks {}; the relay would publish them again\n", events(missing));
            (missing, text + &nothing_changed(missing))
        }
        DryRun::No => {
            let ready = operator.rebuild(broker).await? as i64;
            (ready, format!("{} ready: the relay publishes them again\n", events(ready)))
        }
    };
    let json = json!({"what": "rebuild", "dry_run": dry_run == DryRun::Yes, "result": {"events": count}});
    Ok(Answer::new(&json, text))
}

pub(crate) async fn accept(operator: &Operator, kind: &str, dry_run: DryRun) -> Result<Answer, OperatorError> {
    let accepted = operator.accept(kind, dry_run).await?;
    let count = accepted.len() as i64;
    let text = match dry_run {
        DryRun::Yes => format!("would close {count} {kind}\n{}{}", table(&accepted), nothing_changed(count)),
        DryRun::No => format!("closed {count} {kind}\n{}", table(&accepted)),
    };
    let hint = (kind == "outbox_forgot").then(|| warning("Only outboxctl recover closes this kind."));
    let text = text + &hint.unwrap_or_default();
    let json = json!({"what": "accept", "dry_run": dry_run == DryRun::Yes, "result": accepted});
    Ok(Answer::new(&json, text))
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
