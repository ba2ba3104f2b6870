//! The NATS connection, under the variable names of the `nats` CLI.

use std::future::ready;
use std::path::Path;
use std::time::Duration;

use async_nats::{Auth, AuthError, ConnectOptions};
use clap::Args;
use nkeys::KeyPair;
use outbox_core::{Broker, url_credentials};

use crate::start::StartError;
use crate::value::{duration, read_file, secret};

/// The variables of the `nats` CLI that the programs refuse, each with what to do instead. If a
/// program ignored them, it could connect to another server than the CLI in the same shell.
const UNSUPPORTED: [(&str, &str); 4] = [
    ("NATS_SOCKS_PROXY", "unset it"),
    ("NATS_CONTEXT", "replace it with NATS_URL and your login"),
    ("NATS_JWT", "replace it with the file NATS_CREDS"),
    (
        "NATS_SEED",
        "replace it with the file NATS_CREDS or NATS_NKEY",
    ),
];

/// How to connect to NATS.
#[derive(Clone, Args)]
#[command(next_help_heading = "Broker")]
pub struct BrokerArgs {
    /// URLs of the NATS servers, separated by commas [default: nats://127.0.0.1:4222].
    #[arg(long, env, global = true, hide_env_values = true)]
    nats_url: Option<String>,
    /// User name for NATS. Without a password, the value is sent as a token.
    #[arg(long, env, global = true, hide_env_values = true)]
    nats_user: Option<String>,
    /// Password of NATS_USER.
    #[arg(long, env, global = true, hide_env_values = true)]
    nats_password: Option<String>,
    /// Token with which to log in to NATS.
    #[arg(long, env, global = true, hide_env_values = true)]
    nats_token: Option<String>,
    /// Path of a NATS credentials file, which holds a user JWT and an NKey seed.
    #[arg(long, env, global = true)]
    nats_creds: Option<String>,
    /// Path of a file that holds the user's NKey seed.
    #[arg(long, env, global = true)]
    nats_nkey: Option<String>,
    /// Path of the CA certificate that verifies the NATS server. If you set this, the connection
    /// requires TLS.
    #[arg(long, env, global = true)]
    nats_ca: Option<String>,
    /// Path of the client certificate for mutual TLS. Set NATS_KEY as well.
    #[arg(long, env, global = true, requires = "nats_key")]
    nats_cert: Option<String>,
    /// Path of the private key that belongs to NATS_CERT.
    #[arg(long, env, global = true, requires = "nats_cert")]
    nats_key: Option<String>,
    /// Start the TLS handshake at once, without waiting for the server's greeting.
    #[arg(long, env, global = true)]
    nats_tlsfirst: bool,
    /// Timeout of each attempt to connect to NATS.
    #[arg(long, env, global = true, default_value = "5s", value_parser = duration)]
    nats_timeout: Duration,
    /// JetStream domain that holds the streams.
    #[arg(long, env, global = true, conflicts_with = "nats_js_api_prefix")]
    nats_js_domain: Option<String>,
    /// Subject prefix of the JetStream API, if the prefix is not `$JS.API`. You cannot combine this
    /// with NATS_JS_DOMAIN.
    #[arg(long, env, global = true)]
    nats_js_api_prefix: Option<String>,
    /// Prefix of the subjects on which NATS sends replies. By default, each service has a prefix of
    /// its own.
    #[arg(long, env, global = true)]
    nats_inbox_prefix: Option<String>,
}

/// Leaves the fields out, because several are secrets.
impl std::fmt::Debug for BrokerArgs {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("BrokerArgs").finish_non_exhaustive()
    }
}

impl BrokerArgs {
    /// Refuses unsupported or conflicting settings, and unreadable files.
    pub fn check(&self) -> Result<(), StartError> {
        for (setting, advice) in UNSUPPORTED {
            if std::env::var_os(setting).is_some_and(|value| !value.is_empty()) {
                let problem = format!("is not supported; {advice}");
                return Err(StartError::setting(setting, problem));
            }
        }
        for (setting, path) in [
            ("NATS_CA", &self.nats_ca),
            ("NATS_CERT", &self.nats_cert),
            ("NATS_KEY", &self.nats_key),
        ] {
            optional_file(setting, path)?;
        }
        self.inbox_prefix("service")?;
        self.credentials(&[]).map(drop)
    }

    /// Connects in the background. Each attempt reads the credentials and certificates again.
    pub async fn connect(&self, service: &str) -> Result<Broker, StartError> {
        self.check()?;
        // rustls panics if it has two crypto providers and no default, and any dependency of the
        // service may have enabled a second one.
        let _ = async_nats::rustls::crypto::aws_lc_rs::default_provider().install_default();
        let inbox_prefix = self.inbox_prefix(service)?;
        let this = self.clone();
        let mut options = ConnectOptions::with_auth_callback(move |nonce| {
            ready(this.credentials(&nonce).map_err(AuthError::new))
        })
        .name(service)
        .custom_inbox_prefix(inbox_prefix)
        .connection_timeout(self.nats_timeout);
        if let Some(ca) = &self.nats_ca {
            options = options.add_root_certificates(ca.into());
        }
        if let (Some(cert), Some(key)) = (&self.nats_cert, &self.nats_key) {
            options = options.add_client_certificate(cert.into(), key.into());
        }
        if self.nats_tlsfirst {
            options = options.tls_first();
        }
        let broker = Broker::connect_with(&self.url()?, options).await?;
        let domain = self
            .nats_js_domain
            .as_ref()
            .map(|domain| format!("$JS.{domain}.API"));
        Ok(broker.with_api_prefix(
            domain
                .as_deref()
                .or(self.nats_js_api_prefix.as_deref())
                .unwrap_or("$JS.API"),
        ))
    }

    /// Refuses a prefix that is no subject, because every request would then time out.
    fn inbox_prefix(&self, service: &str) -> Result<String, StartError> {
        let default = format!("_INBOX_{service}");
        let prefix = self.nats_inbox_prefix.clone().unwrap_or(default);
        let is_forbidden = |c: char| c.is_whitespace() || c == '*' || c == '>';
        if prefix.contains(is_forbidden) || prefix.split('.').any(str::is_empty) {
            let problem = format!("{prefix:?} must be a subject without spaces and wildcards");
            return Err(StartError::setting("NATS_INBOX_PREFIX", problem));
        }
        Ok(prefix)
    }

    fn url(&self) -> Result<String, StartError> {
        secret(
            "NATS_URL",
            self.nats_url.as_deref().unwrap_or("nats://127.0.0.1:4222"),
        )
    }

    fn credentials(&self, nonce: &[u8]) -> Result<Auth, StartError> {
        let mut auth = url_credentials(&self.url()?)?;
        let mut seed = None;
        for (setting, path) in [
            ("NATS_CREDS", &self.nats_creds),
            ("NATS_NKEY", &self.nats_nkey),
        ] {
            let Some(text) = optional_file(setting, path)? else {
                continue;
            };
            let find = |prefix| {
                text.lines()
                    .find(|line| line.starts_with(prefix))
                    .map(str::to_owned)
            };
            set_once(
                setting,
                &mut seed,
                find("SU").ok_or(StartError::setting(setting, "has no user seed"))?,
            )?;
            auth.jwt = find("eyJ");
        }
        for (setting, value, field) in [
            ("NATS_USER", &self.nats_user, &mut auth.username),
            ("NATS_PASSWORD", &self.nats_password, &mut auth.password),
            ("NATS_TOKEN", &self.nats_token, &mut auth.token),
        ] {
            if let Some(value) = value {
                set_once(setting, field, secret(setting, value)?)?;
            }
        }
        if auth.password.is_some() && auth.username.is_none() {
            return Err(StartError::setting("NATS_PASSWORD", "needs NATS_USER"));
        }
        if let Some(token) = auth.username.take_if(|_| auth.password.is_none()) {
            set_once("NATS_USER", &mut auth.token, token)?;
        }
        if let Some(seed) = seed {
            let invalid = |error| StartError::setting("NATS_NKEY or NATS_CREDS", error);
            let key = KeyPair::from_seed(&seed).map_err(invalid)?;
            auth.signature = Some(key.sign(nonce).map_err(invalid)?);
            auth.nkey = auth.jwt.is_none().then(|| key.public_key());
        }
        Ok(auth)
    }
}

fn optional_file(setting: &str, path: &Option<String>) -> Result<Option<String>, StartError> {
    // A platform without files invites you to paste the content, and the error for a missing file
    // would then print that secret.
    let is_seed = |text: &str| text.starts_with("SU") && !Path::new(text).exists();
    let is_content = |text: &String| text.contains("-----") || is_seed(text);
    if path.as_ref().is_some_and(is_content) {
        let problem = "must be the path of a file, and not the file's content";
        return Err(StartError::setting(setting, problem));
    }
    path.as_ref()
        .map(|path| read_file(setting, path))
        .transpose()
}

fn set_once(setting: &str, field: &mut Option<String>, value: String) -> Result<(), StartError> {
    field.replace(value).map_or(Ok(()), |_| {
        Err(StartError::setting(
            setting,
            "conflicts with other NATS credentials",
        ))
    })
}
