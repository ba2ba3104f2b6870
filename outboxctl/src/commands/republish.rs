//! `outboxctl republish`.

use outbox_core::Broker;

use super::args::Confirm;
use crate::admin::{self, Operator, OperatorError};
use crate::format::events;
use crate::output::Output;

/// Republish the events that the stream lost or a consumer missed.
#[derive(clap::Args)]
pub struct RepublishArgs {
    #[command(flatten)]
    confirm: Confirm,
}

impl RepublishArgs {
    pub async fn run(
        self,
        operator: &Operator,
        peer: Option<&Operator>,
        broker: &Broker,
    ) -> Result<Output, OperatorError> {
        broker.connected().await?;
        if let Some(peer) = peer {
            peer.check().await?;
        }
        let result =
            admin::republish(operator, peer.as_slice(), broker, self.confirm.dry_run()).await?;
        let mut output = Output::change("republish", self.confirm.dry_run(), &result);
        output.summary("requeue", "requeued", events(result.events as i64));
        result
            .unrepaired
            .iter()
            .for_each(|reason| output.problem(reason));
        Ok(output)
    }
}
