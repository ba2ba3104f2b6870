//! `outboxctl purge`.

use std::time::Duration;

use serde_json::json;
use service_kit::config::duration;

use super::args::Confirm;
use super::progress::{Progress, cancel_on_signal};
use crate::admin::{self, DryRun, Operator, OperatorError};
use crate::format::events;
use crate::output::Output;

/// Remove old published events, as retention does.
#[derive(clap::Args)]
pub struct PurgeArgs {
    /// Remove only events that were published at least this long ago. The age has no default, because the
    /// service may keep its events for years.
    #[arg(long, env = "OUTBOX_RETENTION", value_name = "AGE", value_parser = duration)]
    older_than: Duration,
    #[command(flatten)]
    confirm: Confirm,
}

impl PurgeArgs {
    pub async fn run(self, operator: &Operator) -> Result<Output, OperatorError> {
        if self.confirm.dry_run() == DryRun::Yes {
            let impact = admin::purgeable(operator, self.older_than).await?;
            let mut output = Output::change("purge", DryRun::Yes, &json!({"impact": impact}));
            output.line(format!("would remove {}", events(impact.total.events)));
            output.impact(&impact);
            return Ok(output);
        }
        let stop = cancel_on_signal();
        let mut progress = Progress::new("removed");
        let removed = admin::purge(operator, self.older_than, &stop, |count| {
            progress.show(count as i64, None)
        })
        .await?;
        let mut output = Output::change("purge", DryRun::No, &json!({"removed": removed}));
        output.line(format!("removed {}", events(removed as i64)));
        if stop.is_cancelled() {
            output.problem("stopped by a signal: older events remain");
        }
        Ok(output)
    }
}
