//! The settings that all services share, and how a program reads its settings.

mod args;
mod command;
mod nats;
pub(crate) mod variables;

use std::fmt;
use std::net::SocketAddr;
use std::time::Duration;

use clap::{Args, Parser};
use outbox_core::config::{ConfigError, ConsumerConfig};

pub use self::args::Switch;
pub(crate) use self::args::{
    ConsumerArgs, HttpArgs, LogFormat, ProcessArgs, RelayArgs, StreamArgs,
};
#[doc(hidden)]
pub use self::args::{RelaySetting, RetentionArgs};
pub(crate) use self::command::{Command, Invocation, MigrateArgs};
#[doc(hidden)]
pub use self::nats::BrokerArgs;
#[doc(hidden)]
pub use crate::db::pool::DatabaseArgs;
use crate::start::{StartError, print_error};
use crate::value::{address, duration_or_zero};
pub use crate::value::{duration, secret};

/// The settings of any service. A service flattens them into its own `Config` and sets the two
/// addresses' defaults there, with `mut_arg`.
#[derive(Clone, Args)]
pub struct ServiceConfig {
    /// What to do instead of serving.
    #[command(subcommand)]
    pub(crate) command: Option<Command>,
    /// Address on which the HTTP API listens. Unless this is a loopback address, you must also set
    /// OIDC_ISSUER or ALLOW_ANONYMOUS.
    #[arg(long, env, default_value = "127.0.0.1:8080", value_parser = address)]
    pub(crate) http_addr: SocketAddr,
    /// Address on which the health checks and the metrics are served.
    #[arg(long, env, default_value = "127.0.0.1:9080", value_parser = address)]
    pub(crate) admin_addr: SocketAddr,
    /// How long the service still accepts requests after SIGTERM. The readiness check fails during
    /// this time, so that load balancers can send new requests elsewhere.
    #[arg(long, env, default_value = "0s", value_parser = duration_or_zero)]
    pub(crate) shutdown_drain: Duration,
    /// Whether the service migrates its database when it starts.
    #[arg(long, env, default_value = "on")]
    pub(crate) migrate: Switch,
    /// How the relay runs. With `embedded` the service polls its outbox, with `cdc` the service
    /// reads the write-ahead log, and with `off` you run outbox-relay separately.
    #[arg(long, env, default_value = "embedded")]
    #[doc(hidden)]
    pub relay: RelaySetting,
    /// URL of your OpenID Connect issuer. If you set this, every API request needs a bearer token
    /// from that issuer, unless its route is public.
    #[arg(long, env, requires = "oidc_audience")]
    pub(crate) oidc_issuer: Option<String>,
    /// The audience that a bearer token must name to be accepted.
    #[arg(long, env, requires = "oidc_issuer")]
    pub(crate) oidc_audience: Option<String>,
    /// URL of the issuer's signing keys, if the service cannot reach the issuer at OIDC_ISSUER.
    #[arg(long, env, requires = "oidc_issuer")]
    pub(crate) oidc_jwks_url: Option<reqwest::Url>,
    /// Let anyone use the API without OIDC_ISSUER, even if HTTP_ADDR is not a loopback address.
    #[arg(long, env)]
    pub(crate) allow_anonymous: bool,
    /// The HTTP API.
    #[command(flatten)]
    pub(crate) http: HttpArgs,
    /// Log, spans, shutdown.
    #[command(flatten)]
    pub(crate) process: ProcessArgs,
    /// The database.
    #[command(flatten)]
    pub(crate) database: DatabaseArgs,
    /// The broker.
    #[command(flatten)]
    pub(crate) broker: BrokerArgs,
    /// The stream that the service publishes to.
    #[command(flatten)]
    pub(crate) stream: StreamArgs,
    /// The relay.
    #[command(flatten)]
    pub(crate) relaying: RelayArgs,
    /// The consumers.
    #[command(flatten)]
    pub(crate) consumer: ConsumerArgs,
}

/// Leaves most settings out, because several hold a password, and you may log your `Config`.
impl fmt::Debug for ServiceConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ServiceConfig")
            .field("http_addr", &self.http_addr)
            .field("admin_addr", &self.admin_addr)
            .finish_non_exhaustive()
    }
}

impl ServiceConfig {
    /// Returns the settings with which the service's consumers run, such as `CONSUMER_PREFETCH`.
    pub fn consumer_config(&self) -> ConsumerConfig {
        self.consumer.config()
    }

    /// Finds settings that contradict each other.
    pub(crate) fn check(&self) -> Result<(), ConfigError> {
        self.relaying.config().check()?;
        self.stream.config().check()?;
        self.consumer.config().check()
    }

    /// Fails if other machines could use the API without a token, and nobody has asked for that. An
    /// image listens on all addresses, so a forgotten `OIDC_ISSUER` would open every customer's data.
    pub(crate) fn check_access(&self) -> Result<(), StartError> {
        let is_local = self.http_addr.ip().to_canonical().is_loopback();
        if is_local || self.oidc_issuer.is_some() || self.allow_anonymous {
            return Ok(());
        }
        let problem = "is not a loopback address: set OIDC_ISSUER and OIDC_AUDIENCE, or \
                       ALLOW_ANONYMOUS=true to let anyone read and change all data";
        Err(StartError::setting("HTTP_ADDR", problem))
    }
}

/// Parses flags and environment. An empty variable counts as unset. A bad setting exits with 2 and
/// one line that names it.
#[doc(hidden)]
pub fn read<C: Parser>() -> C {
    variables::check_all(&C::command())
        .and_then(|()| with_short_help(variables::tidy(C::command())).try_get_matches())
        .and_then(|matches| C::from_arg_matches(&matches))
        .unwrap_or_else(|error| exit_with(&C::command(), &error))
}

/// Makes `-h` leave out the shared settings that a first run does not need. `--help` has all.
fn with_short_help(program: clap::Command) -> clap::Command {
    const FIRST: [&str; 9] = [
        "http_addr",
        "admin_addr",
        "database_url",
        "nats_url",
        "relay",
        "oidc_issuer",
        "oidc_audience",
        "allow_anonymous",
        "log_format",
    ];
    let shared = ServiceConfig::augment_args(clap::Command::default());
    program.mut_args(|arg| {
        let id = arg.get_id();
        let is_rare =
            !FIRST.contains(&id.as_str()) && shared.get_arguments().any(|it| it.get_id() == id);
        if is_rare {
            arg.hide_short_help(true)
        } else {
            arg
        }
    })
}

/// Prints the help or the usage error of `program`, and exits.
pub(crate) fn exit_with(program: &clap::Command, error: &clap::Error) -> ! {
    if !error.use_stderr() {
        error.exit();
    }
    print_error(&format!(
        "{}: {}",
        program.get_name(),
        one_line(&error.to_string())
    ));
    std::process::exit(2)
}

/// Keeps clap's first paragraph and its spelling suggestion.
fn one_line(usage_error: &str) -> String {
    let what: Vec<&str> = usage_error
        .lines()
        .take_while(|line| !line.is_empty())
        .map(str::trim)
        .collect();
    let tips = usage_error
        .lines()
        .filter_map(|line| line.trim().strip_prefix("tip: "));
    let tips = tips.filter(|tip| tip.contains("similar"));
    let what = what.join(" ").trim_start_matches("error: ").to_owned();
    tips.fold(what, |line, tip| format!("{line}; {tip}"))
}
