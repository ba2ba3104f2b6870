//! `outboxctl erase`.

use outbox_core::{AggregateId, Broker};

use super::args::Confirm;
use crate::admin::{self, Operator, OperatorError};
use crate::format::shell_word;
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
        let databases = Vec::from_iter(&services);
        let prefix = format!("{}/", self.kind);
        let name = admin::stored_spelling(&databases, &format!("{prefix}{}", self.key)).await?;
        let aggregate = AggregateId {
            key: name.strip_prefix(&prefix).unwrap_or(&self.key).to_owned(),
            kind: self.kind,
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
        let is_gone = erased.outbox_events + erased.messages == 0;
        if is_gone && !admin::is_known(&databases, &name).await? {
            output.problem(format!(
                "no database knows {name}, so check its type and its key: outboxctl show {}",
                shell_word(&aggregate.key)
            ));
        } else {
            output.summary("erase", "erased", format!("these copies of {name}:"));
            output.fields(&erased);
            if is_gone {
                output.line("Neither the outbox nor the stream has an event of it any more.");
            }
        }
        for name in erased.unchecked {
            output.problem(format!(
                "subscription {name} may have copies: run the command again with that subscriber's database in PEER_DATABASE_URL"
            ));
        }
        Ok(output)
    }
}
