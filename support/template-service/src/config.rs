//! The settings of template-service.

use clap::Parser;
use service_kit::config::ServiceConfig;

/// Manages parcels. You can give every setting as a flag or as an environment variable.
#[derive(Parser)]
#[allow(missing_debug_implementations, reason = "it would print the secrets")]
#[command(name = "template-service", version)]
#[command(mut_arg("http_addr", |arg| arg.default_value("127.0.0.1:8079")))]
#[command(mut_arg("admin_addr", |arg| arg.default_value("127.0.0.1:9079")))]
pub struct Config {
    /// URL of the system that follows parcels up. Without it, the follow-ups that are due wait.
    /// To read the URL from a file, write `file:PATH`.
    // The URL may have a password or a token, which `--help` would print. And it is a `String`,
    // because clap quotes a value that it cannot parse.
    #[arg(long, env, hide_env_values = true)]
    pub follow_up_url: Option<String>,
    /// The settings that all services share.
    #[command(flatten)]
    pub service: ServiceConfig,
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn the_clap_definition_is_valid() {
        Config::command().debug_assert();
    }
}
