//! `recover`.

use outboxctl::{DryRun, Operator, OperatorError, Recovered};
use serde_json::json;

use crate::answer::Answer;
use crate::scope::nothing_changed;
use crate::table::Table;
use crate::text::{counted, events};

pub(crate) async fn recover(operator: &Operator, dry_run: DryRun) -> Result<Answer, OperatorError> {
    let recovered = operator.recover(dry_run).await?;
    let is_dry = dry_run == DryRun::Yes;
    let mut text = describe(&recovered, if is_dry { "would accept" } else { "accepted" });
    if is_dry {
        text += &nothing_changed((recovered.behind.len() + recovered.losses.len()) as i64);
    }
    Ok(Answer::new(&json!({"what": "recover", "dry_run": is_dry, "result": recovered}), text))
}

fn describe(recovered: &Recovered, accepted: &str) -> String {
    let Recovered { behind, losses } = recovered;
    let mut text = String::new();
    for loss in losses {
        text += &format!("{accepted} {}: {} of {}\n", loss.kind, events(loss.events), loss.stream);
    }
    if !behind.is_empty() {
        let rows = counted(behind.len() as i64, "row");
        text += &format!("{accepted} {rows} without these changes:\n");
        let table = Table::of(["aggregate", "id", "sequences", "events"], behind, |row| {
            let sequences = format!("{} to {}", row.first_sequence, row.last_sequence);
            [(&row.aggregate_type).into(), row.aggregate_id.into(), sequences.into(), row.events.len().into()]
        });
        text += &table.to_string();
    }
    text
}
