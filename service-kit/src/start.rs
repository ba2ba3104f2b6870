//! Startup errors and exit codes.

use std::error::Error;
use std::io::Write;
use std::process::ExitCode;

use outbox_core::config::ConfigError;
use outbox_core::nats::BrokerError;
use tokio::runtime::Runtime;

/// An invalid setting, named in a one-line message.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// Two settings contradict each other.
    #[error("{}", with_variables(.0))]
    Contradiction(#[from] ConfigError),
    /// `NATS_URL` cannot be used.
    #[error("NATS_URL: {0}")]
    Broker(#[from] BrokerError),
    /// A setting or its file cannot be used, according to code that does not know this crate. The
    /// error's own text must name the setting.
    #[error(transparent)]
    Io(#[from] std::io::Error),
    /// A setting has a value that cannot be used.
    #[error("{setting}: {problem}")]
    Setting {
        /// The setting, as an environment variable.
        setting: String,
        /// What is wrong with its value.
        problem: Box<dyn Error + Send + Sync>,
    },
}

impl StartError {
    /// The setting `setting` has a value that cannot be used.
    pub fn setting(
        setting: impl Into<String>,
        problem: impl Into<Box<dyn Error + Send + Sync>>,
    ) -> Self {
        Self::Setting {
            setting: setting.into(),
            problem: problem.into(),
        }
    }
}

/// Returns the message of `error` with each field replaced by the variable that sets it. For
/// example, `relay.lease` becomes `RELAY_LEASE`.
fn with_variables(error: &ConfigError) -> String {
    let mut message = error.to_string();
    for field in error.fields() {
        message = message.replace(field, &field.to_uppercase().replace('.', "_"));
    }
    message
}

/// Runs a program on a new runtime. A [`StartError`] is printed and exits with 2.
pub fn run_program(
    program: &str,
    running: impl Future<Output = Result<ExitCode, StartError>>,
) -> ExitCode {
    let runtime = match Runtime::new() {
        Ok(runtime) => runtime,
        Err(error) => return failure(&format!("{program}: {error}")),
    };
    let ended = runtime.block_on(running);
    // Does not wait for blocking work, such as the search for a host name while the name server is
    // down.
    runtime.shutdown_background();
    ended.unwrap_or_else(|error| {
        print_error(&format!("{program}: {error}"));
        ExitCode::from(2)
    })
}

/// Ends a command that failed.
pub(crate) fn failure(reason: &str) -> ExitCode {
    print_error(reason);
    ExitCode::FAILURE
}

/// Unlike `eprintln!`, it never panics.
pub(crate) fn print_error(line: &str) {
    let _ = writeln!(std::io::stderr(), "{line}");
}
