//! `purge`: removes old published events.

use outbox_core::admin;
use outboxctl::{DryRun, Operator, OperatorError};
use serde_json::json;

use crate::answer::Answer;
use crate::args::PurgeArgs;
use crate::progress::Meter;
use crate::scope::{nothing_changed, scope};
use crate::stop::stop;
use crate::text::{bad, events};

pub(crate) async fn purge(operator: &Operator, args: &PurgeArgs) -> Result<Answer, OperatorError> {
    if args.yes.dry_run() == DryRun::Yes {
        return would_purge(operator, args).await;
    }
    let (stop, mut meter) = (stop(), Meter::new("removed"));
    let removed = admin::purge(operator, args.older_than, &stop, |removed| meter.show(removed as i64, None)).await?;
    let mut text = format!("removed {}\n", events(removed as i64));
    if stop.is_cancelled() {
        text += &bad("stopped by a signal: older events remain");
    }
    let json = json!({"what": "purge", "dry_run": false, "result": {"removed": removed}});
    Ok(Answer::new(&json, text).with_problem(stop.is_cancelled()))
}

async fn would_purge(operator: &Operator, args: &PurgeArgs) -> Result<Answer, OperatorError> {
    let purgeable = admin::purgeable(operator, args.older_than).await?;
    let count = purgeable.total.events;
    let text = format!("would remove {}\n", events(count)) + &scope(&purgeable) + &nothing_changed(count);
    let json = json!({"what": "purge", "dry_run": true, "result": {"scope": purgeable}});
    Ok(Answer::new(&json, text))
}
