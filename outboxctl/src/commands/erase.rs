//! `outboxctl erase`.

use outbox_core::admin::{self, Operator, OperatorError};
use outbox_core::{AggregateId, Broker};

use super::args::Confirm;
use crate::output::Output;

/// Erase an aggregate's events from outbox, stream and inboxes.
///
/// DATABASE_URL is the producer. PEER_DATABASE_URL and all DATABASE_URL_* variables are its
/// subscribers.
#[derive(clap::Args)]
pub struct EraseArgs {
    /// Type of the aggregate, such as order.
    #[arg(value_name = "TYPE")]
    kind: String,
    /// Key of the aggregate.
    key: String,
    #[command(flatten)]
    confirm: Confirm,
}

impl EraseArgs {
    pub async fn run(
        self,
        operator: &Operator,
        services: Vec<Operator>,
        broker: &Broker,
    ) -> Result<Output, OperatorError> {
        let aggregate = AggregateId {
            kind: self.kind,
            key: self.key,
        };
        let erased = admin::erase(
            operator,
            &services,
            broker,
            &aggregate,
            self.confirm.dry_run(),
        )
        .await?;
        let mut output = Output::change("erase", self.confirm.dry_run(), &erased);
        output.summary(
            "erase",
            "erased",
            format!("these copies of {}/{}:", aggregate.kind, aggregate.key),
        );
        output.fields(&erased);
        if erased.outbox_events + erased.messages == 0 {
            output
                .warning("Outbox and stream have no event of this aggregate. Check its type with outboxctl show KEY.");
        }
        for name in erased.unchecked {
            output.problem(format!(
                "subscription {name} may have copies: run it again with that database as the peer"
            ));
        }
        Ok(output)
    }
}
