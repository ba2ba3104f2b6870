//! The commands `migrate` and `health`, which read only their own settings.
//!
//! A migration job gets `DATABASE_URL` and nothing else. If `migrate` parsed the service's whole
//! `Config`, a new required setting such as `MAIL_URL` would make the job fail, and the release
//! would never be deployed.

use std::ffi::OsString;
use std::net::SocketAddr;

use clap::error::ErrorKind;
use clap::{ArgMatches, Args, FromArgMatches, Id, Subcommand};

use super::{DatabaseArgs, ProcessArgs, variables};

/// What a service does instead of serving.
#[derive(Debug, Clone, Copy, Subcommand)]
pub enum Command {
    /// Migrate the database and exit.
    Migrate,
    /// Exit with 0 if the service at ADMIN_ADDR is ready, otherwise with 1.
    Health,
}

/// What the command line asks for.
#[derive(Debug)]
pub(crate) enum Invocation {
    Migrate(MigrateArgs),
    Health(HealthArgs),
    /// Anything that needs the service's whole `Config`, including `--help` and an unknown flag.
    Other,
}

#[derive(Debug, Args)]
pub(crate) struct MigrateArgs {
    #[command(flatten)]
    pub database: DatabaseArgs,
    #[command(flatten)]
    pub process: ProcessArgs,
}

#[derive(Debug, Args)]
pub(crate) struct HealthArgs {
    #[arg(long)]
    pub admin_addr: SocketAddr,
}

impl Invocation {
    /// `program` describes all settings of the service. The flags and the defaults come from there,
    /// so that `health` finds the service's own default of `ADMIN_ADDR`.
    pub fn parse(program: &clap::Command, words: &[OsString]) -> Result<Self, clap::Error> {
        let Ok(matches) = match_only(program, &[], words) else {
            return Ok(Self::Other);
        };
        match Command::from_arg_matches(&matches) {
            Ok(Command::Migrate) => parse_only(program, words).map(Self::Migrate),
            Ok(Command::Health) => parse_only(program, words).map(Self::Health),
            Err(_) => Ok(Self::Other),
        }
    }
}

/// Parses the settings of `A`, which are some of the settings of `program`.
fn parse_only<A: Args>(program: &clap::Command, words: &[OsString]) -> Result<A, clap::Error> {
    let own = A::augment_args(clap::Command::default());
    let ids: Vec<&Id> = own.get_arguments().map(clap::Arg::get_id).collect();
    variables::check(
        program
            .get_arguments()
            .filter(|arg| ids.contains(&arg.get_id())),
    )?;
    let matches = match_only(program, &ids, words)?;
    for setting in own.get_arguments() {
        let id = setting.get_id().as_str();
        if setting.is_required_set() && !matches.contains_id(id) {
            let message = format!("{} is required", id.to_uppercase());
            return Err(clap::Error::raw(
                ErrorKind::MissingRequiredArgument,
                message,
            ));
        }
    }
    A::from_arg_matches(&matches)
}

/// Accepts every flag of `program`, but reads only the variables of `ids`, and requires no setting
/// of a subcommand.
fn match_only(
    program: &clap::Command,
    ids: &[&Id],
    words: &[OsString],
) -> Result<ArgMatches, clap::Error> {
    variables::tidy(program.clone())
        .mut_args(|arg| {
            if ids.contains(&arg.get_id()) {
                arg
            } else {
                arg.env(None)
            }
        })
        .subcommand_negates_reqs(true)
        .try_get_matches_from(words)
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use clap::{CommandFactory, Parser};

    use super::*;
    use crate::config::ServiceConfig;

    #[derive(Debug, Parser)]
    #[command(mut_arg("admin_addr", |arg| arg.default_value("127.0.0.1:9099")))]
    struct Config {
        #[command(flatten)]
        service: ServiceConfig,
        #[arg(long, env)]
        mail_url: String,
    }

    fn parse(line: &str) -> Invocation {
        let words: Vec<OsString> = line.split(' ').map(OsString::from).collect();
        Invocation::parse(&Config::command(), &words).unwrap()
    }

    #[test]
    fn migrate_does_not_need_a_required_setting_of_the_service() {
        for line in [
            "mail --database-url postgres://mail migrate",
            "mail --database-url postgres://mail --mail-url smtp://mail migrate",
        ] {
            let Invocation::Migrate(args) = parse(line) else {
                panic!("{line} does not migrate");
            };
            assert_eq!(args.database.database_url, "postgres://mail");
        }
    }

    #[test]
    fn health_needs_no_setting_and_uses_the_address_of_its_service() {
        let Invocation::Health(args) = parse("mail health") else {
            panic!("no health check runs");
        };
        assert_eq!(args.admin_addr.port(), 9099);
    }

    #[test]
    fn serving_needs_the_required_setting() {
        let line = "mail --database-url postgres://mail";
        assert_matches!(parse(line), Invocation::Other);
        let error = Config::try_parse_from(line.split(' ')).unwrap_err();
        assert!(error.to_string().contains("--mail-url"), "{error}");
    }
}
