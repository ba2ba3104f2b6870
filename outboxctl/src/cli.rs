//! Parses the command line and dispatches to a command.

use std::process::ExitCode;

use clap::{CommandFactory, Parser, Subcommand};
use futures::FutureExt;

use crate::admin::{self, InboxTable, OperatorError};
use crate::commands::{
    audit, erase, ignore, inbox, incidents, list, purge, rebuild, release, replay, republish,
    requeue, serve, show, status, timeouts,
};
use crate::connection::ConnectionArgs;
use crate::error::Error;
use crate::output::{Output, log};

/// Inspects and repairs a service's outbox and inbox.
///
/// A command that changes data is a dry run until you add --yes.
/// Changes are recorded in the table operator_actions.
#[derive(Parser)]
#[command(
    name = "outboxctl",
    version,
    verbatim_doc_comment,
    after_help = "Exit codes: 0 done; 1 problem found or command failed; 2 bad arguments."
)]
struct Cli {
    #[command(flatten, next_help_heading = "Global options")]
    connection: ConnectionArgs,
    /// Print the result as JSON.
    #[arg(long, global = true, help_heading = "Global options")]
    json: bool,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    #[command(flatten)]
    Service(Box<ServiceCommand>),
    Serve(serve::ServeArgs),
    /// Print shell completions.
    Completions {
        /// The shell to print completions for.
        shell: clap_complete::Shell,
    },
}

#[derive(Subcommand)]
enum ServiceCommand {
    /// Show backlogs and problems, and exit with 1 if you need to act.
    Status,
    List(list::ListArgs),
    Show(show::ShowArgs),
    Requeue(requeue::RequeueArgs),
    Release(release::ReleaseArgs),
    Replay(replay::ReplayArgs),
    Rebuild(rebuild::RebuildArgs),
    Purge(purge::PurgeArgs),
    Erase(erase::EraseArgs),
    /// Inspect, retry or discard dead letters.
    #[command(subcommand)]
    DeadLetters(inbox::InboxCommand),
    /// Inspect, retry or discard parked events.
    #[command(subcommand)]
    Parked(inbox::InboxCommand),
    Ignore(ignore::IgnoreArgs),
    /// List or cancel scheduled timeouts.
    #[command(subcommand)]
    Timeouts(timeouts::TimeoutsCommand),
    Audit(audit::AuditArgs),
    Republish(republish::RepublishArgs),
    /// List or resolve data-loss incidents.
    #[command(subcommand)]
    Incidents(incidents::IncidentsCommand),
}

/// Runs `outboxctl` with the arguments of this process.
pub async fn run() -> ExitCode {
    let cli: Cli = service_kit::config::read();
    let result = match cli.command {
        Command::Completions { shell } => Ok(completions(shell).print(cli.json)),
        Command::Serve(args) => args.run(&cli.connection).await,
        Command::Service(command) => dispatch(*command, &cli.connection)
            .await
            .map(|output| output.print(cli.json)),
    };
    result.unwrap_or_else(|error| {
        log(outbox_core::telemetry::error_chain(&error));
        error.exit_code()
    })
}

async fn dispatch(command: ServiceCommand, connection: &ConnectionArgs) -> Result<Output, Error> {
    let operator = &connection.database()?;
    let peer = connection.peer()?;
    let broker = &connection.broker().await?;
    let output = match command {
        ServiceCommand::Status => status::run(operator, broker).boxed(),
        ServiceCommand::List(args) => args.run(operator).boxed(),
        ServiceCommand::Show(args) => args.run(operator, peer.as_ref(), broker).boxed(),
        ServiceCommand::Requeue(args) => args.run(operator).boxed(),
        ServiceCommand::Release(args) => args.run(operator).boxed(),
        ServiceCommand::Replay(args) => args.run(operator, broker).boxed(),
        ServiceCommand::Rebuild(args) => args.run(operator, broker).boxed(),
        ServiceCommand::Purge(args) => args.run(operator).boxed(),
        ServiceCommand::Erase(args) => args
            .run(operator, connection.all_databases()?, broker)
            .boxed(),
        ServiceCommand::DeadLetters(command) => {
            command.run(operator, InboxTable::DeadLetters).boxed()
        }
        ServiceCommand::Parked(command) => command.run(operator, InboxTable::Parked).boxed(),
        ServiceCommand::Ignore(args) => args.run(operator).boxed(),
        ServiceCommand::Timeouts(command) => command.run(operator).boxed(),
        ServiceCommand::Audit(args) => args.run(connection.all_databases()?, broker).boxed(),
        ServiceCommand::Republish(args) => args.run(operator, peer.as_ref(), broker).boxed(),
        ServiceCommand::Incidents(command) => command.run(operator).boxed(),
    };
    operator.check().await?;
    match output.await {
        Ok(output) => Ok(output),
        Err(error) => Err(name_the_database(operator.context(error), connection)
            .await?
            .into()),
    }
}

/// An operator often pastes a command for one service into the shell of another. If a database in the
/// settings has the subscription that the command names, the error says which.
async fn name_the_database(
    error: OperatorError,
    connection: &ConnectionArgs,
) -> Result<OperatorError, Error> {
    let OperatorError::NoSubscription { name, .. } = &error else {
        return Ok(error);
    };
    let mut advice =
        "If another service has it, set DATABASE_URL to that service's database".to_owned();
    for other in connection.all_databases()? {
        let subscriptions = admin::subscriptions(&other).await;
        if subscriptions.is_ok_and(|names| names.contains(name)) {
            advice = format!(
                "It belongs to {}, so run the command with that service's database, which is in {} here",
                other.service().await?,
                other.setting()
            );
        }
    }
    Ok(OperatorError::Refused(format!("{error}. {advice}")))
}

fn completions(shell: clap_complete::Shell) -> Output {
    // Buffered, because the generator panics on a closed pipe.
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Cli::command(), "outboxctl", &mut script);
    let mut output = Output::new(&String::from_utf8_lossy(&script));
    output.verbatim(script);
    output
}
