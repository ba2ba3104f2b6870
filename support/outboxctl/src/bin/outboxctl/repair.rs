//! `requeue` and `release`.

use std::fmt::Write;

use outbox_core::admin;
use outboxctl::{DryRun, Operator, OperatorError, Repaired};
use serde_json::json;

use crate::answer::Answer;
use crate::scope::{nothing_changed, scope};
use crate::selecting::RequeueArgs;
use crate::text::{bad, events, warning};

pub(crate) async fn requeue(operator: &Operator, args: &RequeueArgs) -> Result<Answer, OperatorError> {
    let dry_run = args.yes.dry_run();
    let repaired = admin::requeue(operator, &args.selector.selection(), dry_run).await?;
    Ok(answer("requeue", "requeued", &repaired, dry_run))
}

pub(crate) async fn release(operator: &Operator, worker: &str, dry_run: DryRun) -> Result<Answer, OperatorError> {
    let repaired = admin::release(operator, worker, dry_run).await?;
    let answer = answer("release", "released", &repaired, dry_run);
    if repaired.scope.total.events > 0 {
        return Ok(answer);
    }
    Ok(answer.with_text(warning(format!("No worker {worker} holds a lease. outboxctl status lists those that do."))))
}

fn answer(what: &str, done: &str, repaired: &Repaired, dry_run: DryRun) -> Answer {
    let count = repaired.scope.total.events;
    let mut text = match dry_run {
        DryRun::No => format!("{done} {}", events(count)),
        DryRun::Yes => format!("would {what} {}", events(count)),
    };
    if repaired.followers > 0 {
        let _ = write!(text, ", and {} behind", events(repaired.followers as i64));
    }
    text.push('\n');
    text += &scope(&repaired.scope);
    text.extend(repaired.refused.iter().map(|id| bad(format!("{id} is not a failed event of this outbox"))));
    if dry_run == DryRun::Yes {
        text += &nothing_changed(count);
    }
    let json = json!({"what": what, "dry_run": dry_run == DryRun::Yes, "result": repaired});
    Answer::new(&json, text).with_problem(!repaired.refused.is_empty())
}
