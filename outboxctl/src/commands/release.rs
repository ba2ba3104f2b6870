//! `outboxctl release`.

use super::args::Confirm;
use crate::admin::{self, Operator, OperatorError};
use crate::format::events;
use crate::output::Output;

/// Clear the leases of a dead relay, so that another relay can publish its events.
#[derive(clap::Args)]
pub struct ReleaseArgs {
    /// Name of the worker that holds the leases, as `outboxctl status` shows it.
    worker: String,
    #[command(flatten)]
    confirm: Confirm,
}

impl ReleaseArgs {
    pub async fn run(self, operator: &Operator) -> Result<Output, OperatorError> {
        let result = admin::release(operator, &self.worker, self.confirm.dry_run()).await?;
        let mut output = Output::change("release", self.confirm.dry_run(), &result);
        match result.impact.total.events {
            0 => output.warning(format!(
                "No worker {} holds a lease. To see the workers: outboxctl status",
                self.worker
            )),
            count => output.summary("release", "released", events(count)),
        }
        output.impact(&result.impact);
        Ok(output)
    }
}
