//! `outboxctl rebuild`.

use outbox_core::Broker;

use super::args::Confirm;
use crate::admin::{self, Operator, OperatorError};
use crate::format::events;
use crate::output::Output;

/// Empty a projection's tables, so that its service refills them from the stream.
///
/// Back up the tables first. They are emptied completely, so every other subscription that declares
/// one of them is rebuilt too, with all its tables. You need the right to delete from them.
///
/// The command refuses if the stream no longer has every event, or if a foreign key would carry the
/// deletion to another table.
#[derive(clap::Args)]
pub struct RebuildArgs {
    /// Name of the subscription, as `outboxctl status` shows it.
    subscription: String,
    #[command(flatten)]
    confirm: Confirm,
}

impl RebuildArgs {
    pub async fn run(self, operator: &Operator, broker: &Broker) -> Result<Output, OperatorError> {
        broker.connected().await?;
        let plan =
            admin::rebuild(operator, broker, &self.subscription, self.confirm.dry_run()).await?;
        let mut output = Output::change("rebuild", self.confirm.dry_run(), &plan);
        output.summary("empty", "emptied", plan.tables.join(", "));
        output.line(format!(
            "The service then applies {} again. To follow it: outboxctl status",
            events(plan.events as i64)
        ));
        if plan.has_external_calls {
            output.warning(
                "A handler calls another system, and will repeat that call for each event.",
            );
        }
        for other in &plan.shared_with {
            output.warning(format!(
                "The subscription {other} fills one of these tables too, so it is rebuilt as well."
            ));
        }
        Ok(output)
    }
}
