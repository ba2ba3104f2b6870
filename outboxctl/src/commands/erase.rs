//! `outboxctl erase`.

use outbox_core::admin::{self, Operator, OperatorError};
use outbox_core::{AggregateId, Broker};

use super::args::Confirm;
use crate::output::Output;

/// Erase an aggregate's events from the outbox, the stream and the inboxes.
///
/// Set DATABASE_URL to the producer's database. Name the databases of the subscribers in
/// PEER_DATABASE_URL and in DATABASE_URL_* variables.
#[derive(clap::Args)]
pub struct EraseArgs {
    /// Type of the aggregate, such as order.
    #[arg(value_name = "TYPE")]
    kind: String,
    /// Key of the aggregate, such as the order's id.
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
                .warning("Neither the outbox nor the stream has an event of this aggregate. Check the aggregate's type with outboxctl show KEY.");
        }
        for name in erased.unchecked {
            output.problem(format!(
                "subscription {name} may have copies: run the command again with that subscriber's database in PEER_DATABASE_URL"
            ));
        }
        Ok(output)
    }
}
