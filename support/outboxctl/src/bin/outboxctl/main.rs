//! The operator's tool: shows where events are and what holds them back, and repairs it.

mod answer;
mod args;
mod audit;
mod dead_letters;
mod incidents;
mod list;
mod progress;
mod purge;
mod repair;
mod replay;
mod scope;
mod selecting;
mod serve;
mod show;
mod status;
mod stop;
mod table;
mod text;
mod time_range;

use std::process::ExitCode;

use clap::CommandFactory;
use futures::FutureExt;
use outbox_core::{Broker, BrokerError, error_chain};
use outboxctl::{Operator, OperatorError};
use service_kit::StartError;

use crate::answer::{Answer, print_error};
use crate::args::{Args, Command, ServiceCommand};

/// Why a command has no answer.
#[derive(Debug, thiserror::Error)]
enum Failure {
    #[error("neither {setting} nor --{flag} is set: {what}")]
    Missing { setting: &'static str, flag: &'static str, what: &'static str },

    #[error(transparent)]
    BrokerSetting(#[from] BrokerError),
    #[error(transparent)]
    Start(#[from] StartError),
    #[error(transparent)]
    Operator(#[from] OperatorError),
}

impl Failure {
    fn exit_code(&self) -> ExitCode {
        match self {
            Self::Operator(OperatorError::SameService { .. }) => ExitCode::from(2),
            Self::Operator(_) => ExitCode::FAILURE,
            _ => ExitCode::from(2),
        }
    }
}

#[tokio::main]
async fn main() -> ExitCode {
    let args: Args = service_kit::config::read();
    let answer = match &args.command {
        Command::Completions { shell } => Ok(completions(*shell)),
        Command::Serve(options) if options.health_check => return service_kit::check_health(options.page_addr).await,
        Command::Serve(options) => serve::serve(&args, options).await,
        Command::Service(command) => run(&args, command).await,
    };
    match answer {
        Ok(answer) => answer.print(args.json),
        Err(failure) => {
            print_error(&error_chain(&failure));
            failure.exit_code()
        }
    }
}

/// The service, the other one if it is set, and the broker. Nothing waits for a server yet.
async fn connect(args: &Args) -> Result<(Operator, Option<Operator>, Broker), Failure> {
    let connect = |setting: &str, url: &str| outboxctl::connect(setting, url, &args.who());
    let operator = connect("DATABASE_URL", args.database_url.as_deref().ok_or(MISSING_DATABASE)?)?;
    let peer_url = args.peer_database_url.as_deref();
    let peer = peer_url.map(|url| connect("PEER_DATABASE_URL", url)).transpose()?;
    Ok((operator, peer, Broker::connect(&args.nats_url, "outboxctl").await?))
}

async fn run(args: &Args, command: &ServiceCommand) -> Result<Answer, Failure> {
    let (operator, peer, broker) = connect(args).await?;
    // No command begins before it is awaited: a wrong setting is reported even if no server replies.
    let answer = match command {
        ServiceCommand::Status => status::status(&operator, &broker).boxed(),
        ServiceCommand::List(filter) => list::list(&operator, filter).boxed(),
        ServiceCommand::Show { subject } => show::show(&operator, peer.as_ref(), &broker, subject).boxed(),
        ServiceCommand::Requeue(which) => repair::requeue(&operator, which).boxed(),
        ServiceCommand::Release { worker, yes } => repair::release(&operator, worker, yes.dry_run()).boxed(),
        ServiceCommand::Purge(args) => purge::purge(&operator, args).boxed(),
        ServiceCommand::Replay(args) => replay::replay(&operator, broker, args).boxed(),
        ServiceCommand::Republish(yes) => {
            incidents::republish(&operator, peer.as_ref(), &broker, yes.dry_run()).boxed()
        }
        ServiceCommand::Incidents(command) => incidents::run(&operator, command).boxed(),
        ServiceCommand::Parked(command) => dead_letters::run_parked(&operator, command).boxed(),
        ServiceCommand::DeadLetters(command) => dead_letters::run(&operator, command).boxed(),
        ServiceCommand::Audit(args) => {
            audit::audit(&operator, peer.as_ref().ok_or(MISSING_PEER)?, &broker, args).boxed()
        }
    };
    operator.check().await?;
    Ok(answer.await.map_err(|error| operator.name(error))?)
}

const MISSING_DATABASE: Failure =
    Failure::Missing { setting: "DATABASE_URL", flag: "database-url", what: "the service's database" };

const MISSING_PEER: Failure =
    Failure::Missing { setting: "PEER_DATABASE_URL", flag: "peer-database-url", what: "the other service's database" };

fn completions(shell: clap_complete::Shell) -> Answer {
    // Into memory first, because the generator panics if its reader closes the pipe.
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Args::command(), "outboxctl", &mut script);
    let script = String::from_utf8_lossy(&script).into_owned();
    Answer::new(&script.clone(), script)
}
