//! The command line.

use std::net::SocketAddr;
use std::time::Duration;

use clap::{Parser, Subcommand};
use outboxctl::DryRun;
use service_kit::config::{RetentionArgs, duration};
use strum::VariantNames;
use uuid::Uuid;

use crate::selecting::{DeadLetterFilter, ListArgs, ReplayArgs, RequeueArgs, ResolveArgs, id};

/// Shows where events are and what holds them back, and repairs it.
///
/// A command that changes data only prints what it would change, until you add
/// --yes. Then it also records the change in the table operator_actions.
#[derive(Debug, Parser)]
#[command(
    name = "outboxctl",
    version,
    verbatim_doc_comment,
    after_help = "Exit codes: 0 done; 1 problem found or command failed; 2 bad arguments."
)]
pub(crate) struct Args {
    /// PostgreSQL database of the service.
    #[arg(long, env, global = true, hide_env_values = true)]
    pub(crate) database_url: Option<String>,
    /// NATS with JetStream.
    #[arg(
        long,
        env,
        global = true,
        hide_env_values = true,
        value_name = "URL[,URL]",
        default_value = "nats://127.0.0.1:4222"
    )]
    pub(crate) nats_url: String,
    /// Other service's database, for audit, show, republish.
    #[arg(long, env, global = true, hide_env_values = true)]
    pub(crate) peer_database_url: Option<String>,
    /// Your name in the record [default: your user name].
    #[arg(long, env, global = true)]
    operator: Option<String>,
    /// Print JSON.
    #[arg(long, global = true)]
    pub(crate) json: bool,
    #[command(subcommand)]
    pub(crate) command: Command,
}

impl Args {
    pub(crate) fn who(&self) -> String {
        let user = || ["SUDO_USER", "USER", "LOGNAME"].iter().find_map(|name| std::env::var(name).ok());
        self.operator.clone().or_else(user).unwrap_or_else(|| "unknown".to_owned())
    }
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    #[command(flatten)]
    Service(ServiceCommand),
    /// Serve a web page that shows all of this, live.
    ///
    /// It shows the services of DATABASE_URL and PEER_DATABASE_URL, and of every variable that begins with
    /// DATABASE_URL_, such as DATABASE_URL_SHIPPING.
    Serve(ServeArgs),
    /// Print the completions for a shell.
    Completions {
        /// Shell.
        shell: clap_complete::Shell,
    },
}

/// A command that needs the service's database.
#[derive(Debug, Subcommand)]
pub(crate) enum ServiceCommand {
    /// Show the flow of events; exit code 1 if an operator must act.
    Status,
    /// List events, newest first.
    List(ListArgs),
    /// Show the history of an event, an aggregate or a request.
    Show {
        /// An event_id, an aggregate (KEY or TYPE/KEY) or a correlation id.
        #[arg(value_name = "ID")]
        subject: String,
    },
    /// Make failed events due again, and the events behind them.
    Requeue(RequeueArgs),
    /// Clear the leases of a dead worker.
    Release {
        /// Worker, as status shows it.
        worker: String,
        #[command(flatten)]
        yes: Yes,
    },
    /// Publish events again; every consumer receives them once more.
    Replay(ReplayArgs),
    /// Remove old published events, as retention does.
    Purge(PurgeArgs),
    /// Show or resolve the events that the service's consumer gave up on.
    #[command(subcommand)]
    DeadLetters(DeadLettersCommand),
    /// Compare two services; exit code 1 if events are lost or doubled.
    Audit(AuditArgs),
    /// Publish events again that the stream lost or a consumer missed.
    Republish(Yes),
    /// List or resolve data-loss incidents.
    #[command(subcommand)]
    Incidents(IncidentsCommand),
    /// List, retry or discard events that wait at a consumer.
    #[command(subcommand)]
    Parked(ParkedCommand),
}

#[derive(Debug, Subcommand)]
pub(crate) enum IncidentsCommand {
    /// List incidents, and the changes that a restore lost.
    List,
    /// Close an incident that you have repaired by hand, or accept.
    Resolve {
        /// Kind of incident, as the list shows it.
        #[arg(value_parser = outboxctl::IncidentKind::VARIANTS.to_vec(), hide_possible_values = true)]
        kind: String,
        #[command(flatten)]
        yes: Yes,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum ParkedCommand {
    /// List parked events, oldest first.
    List {
        /// Maximum number of events.
        #[arg(long, default_value_t = 50)]
        limit: u32,
    },
    /// Make parked events due now, and reset their attempts.
    Retry(ResolveArgs),
    /// Give up parked events; their aggregates continue without them.
    Discard(ResolveArgs),
}

#[derive(Debug, clap::Args)]
pub(crate) struct ServeArgs {
    /// Do not serve; exit with 0 if the page at PAGE_ADDR answers.
    #[arg(long)]
    pub(crate) health_check: bool,
    /// Address of the page. Everyone who reaches it can read it.
    #[arg(long, env, value_name = "ADDRESS", default_value = "127.0.0.1:8000")]
    pub(crate) page_addr: SocketAddr,
    /// Host name of the page in browsers, if a proxy leads to it.
    #[arg(long, env, value_name = "NAME")]
    pub(crate) page_name: Option<String>,
    /// Let people who know the token change data, each time after a dry run.
    #[arg(long)]
    pub(crate) allow_changes: bool,
    /// Token for changes [default: a new one, printed at the start].
    #[arg(long, env, hide_env_values = true, value_name = "TOKEN", requires = "allow_changes")]
    pub(crate) page_token: Option<String>,
}

#[derive(Debug, Clone, Copy, clap::Args)]
pub(crate) struct Yes {
    /// Change the data; without it, only print what would change.
    #[arg(long)]
    yes: bool,
}

impl Yes {
    pub(crate) fn dry_run(self) -> DryRun {
        if self.yes { DryRun::No } else { DryRun::Yes }
    }
}

#[derive(Debug, clap::Args)]
pub(crate) struct AuditArgs {
    /// A finding must persist after waits of one, two and three times this delay, because work in flight looks like one.
    #[arg(long, env, default_value = "1s", value_parser = duration)]
    pub(crate) audit_recheck_delay: Duration,
    #[command(flatten)]
    pub(crate) retention: RetentionArgs,
}

#[derive(Debug, clap::Args)]
pub(crate) struct PurgeArgs {
    /// Minimum time since the publication.
    #[arg(long, env = "OUTBOX_RETENTION", value_name = "AGE", default_value = "14d", value_parser = duration)]
    pub(crate) older_than: Duration,
    #[command(flatten)]
    pub(crate) yes: Yes,
}

#[derive(Debug, Subcommand)]
pub(crate) enum DeadLettersCommand {
    /// List dead letters, ordered by aggregate and sequence.
    List(DeadLetterFilter),
    /// Show a dead letter with its message.
    Show {
        /// Id of the dead letter or of its event.
        #[arg(value_parser = id)]
        id: Uuid,
    },
    /// Return dead letters to their consumer.
    #[command(after_help = EITHER_ID)]
    Retry(ResolveArgs),
    /// Give up dead letters; their aggregates continue without them.
    #[command(after_help = EITHER_ID)]
    Discard(ResolveArgs),
}

const EITHER_ID: &str = "An id may be the dead letter's or its event's.";

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn the_command_line_is_valid() {
        Args::command().debug_assert();
    }
}
