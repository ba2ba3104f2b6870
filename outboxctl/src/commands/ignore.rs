//! `outboxctl ignore`.

use super::args::Confirm;
use crate::admin::{self, Operator, OperatorError};
use crate::format::events;
use crate::output::Output;

/// Let a subscription skip a type of event for which it has no handler.
///
/// Such events wait, and hold up their aggregates, until a release has a handler for them. Use this
/// command if the service does not need the type, or if you have removed its handler for good.
///
/// A skipped event can never take effect. Later events of the type do, once a release handles it.
#[derive(clap::Args)]
pub struct IgnoreArgs {
    /// The type, as `outboxctl status` shows it.
    #[arg(value_name = "TYPE", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    event_type: String,
    /// Name of the subscription, as `outboxctl status` shows it.
    #[arg(long, value_name = "NAME")]
    subscription: String,
    #[command(flatten)]
    confirm: Confirm,
}

impl IgnoreArgs {
    pub async fn run(self, operator: &Operator) -> Result<Output, OperatorError> {
        let Self {
            event_type,
            subscription,
            confirm,
        } = self;
        let result = admin::ignore(operator, &subscription, &event_type, confirm.dry_run()).await?;
        let mut output = Output::change("ignore", confirm.dry_run(), &result);
        output.summary(
            "ignore",
            "ignored",
            format!("{event_type} in {subscription}"),
        );
        output.line(format!(
            "The service then skips {} of this type, and each later one. Other events behind them take effect.",
            events(result.events)
        ));
        if result.events == 0 {
            output.warning("No event of this type is parked, so check its spelling.");
        }
        Ok(output)
    }
}
