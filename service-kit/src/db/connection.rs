//! Connection settings.
//!
//! A direct connection gets them for its session. Behind a pooler that would change the sessions of
//! other clients, so there the role's settings apply, and each transaction of the outbox sets its
//! own timeouts.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::FutureExt;
use outbox_core::BoxError;
use outbox_core::db::IS_DIRECT_SESSION;
use reqwest::Url;
use sqlx::postgres::{PgConnectOptions, PgPoolOptions, PgSslMode};
use sqlx::{AssertSqlSafe, ConnectOptions, PgConnection, PgPool};

use crate::start::StartError;
use crate::value::secret;

type Setting = (&'static str, &'static str);

/// The URL may override these.
const DEFAULTS: [Setting; 5] = [
    ("statement_timeout", "30s"),
    ("idle_in_transaction_session_timeout", "30s"),
    ("tcp_user_timeout", "15s"),
    // It exists from PostgreSQL 17 on.
    ("transaction_timeout", "0"),
    // The pool closes idle connections.
    ("idle_session_timeout", "0"),
];

/// The URL must not set these.
const REQUIRED: [Setting; 5] = [
    // After a lock wait, a statement must see the holder's writes.
    ("default_transaction_isolation", "read committed"),
    // A crash must not lose confirmed changes.
    ("synchronous_commit", "on"),
    // Text formats that we parse.
    ("bytea_output", "hex"),
    ("intervalstyle", "postgres"),
    ("standard_conforming_strings", "on"),
];

/// sqlx would ignore other URL parameters.
const PARAMETERS: &str = "host hostaddr port dbname user password application_name options \
                          sslmode sslrootcert sslcert sslkey statement-cache-capacity";

const UNESCAPED_PASSWORD: &str =
    "the password seems to contain /, ? or #: write these as %2F, %3F and %23";

const RELOAD_INTERVAL: Duration = Duration::from_secs(1);

/// Those that a transaction repeats. A frozen process would otherwise keep its locks for ever.
const TRANSACTION_TIMEOUTS: [&str; 3] = [
    "lock_timeout",
    "statement_timeout",
    "idle_in_transaction_session_timeout",
];

/// Connection options and session settings.
#[derive(Clone)]
pub struct ConnectionSettings {
    setting: String,
    url: String,
    application: String,
    options: PgConnectOptions,
    settings: Vec<Setting>,
    lock_timeout: Duration,
}

/// Leaves the fields out, because the URL and the options have the password.
impl std::fmt::Debug for ConnectionSettings {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ConnectionSettings").finish_non_exhaustive()
    }
}

impl ConnectionSettings {
    /// Parses `url`, which may be `file:PATH`. `setting` names it in errors.
    pub fn new(setting: &str, url: &str, application: &str) -> Result<Self, StartError> {
        Ok(Self {
            options: parse(&secret(setting, url)?, application)
                .map_err(|error| StartError::setting(setting, error))?,
            setting: setting.to_owned(),
            url: url.to_owned(),
            application: application.to_owned(),
            settings: [&DEFAULTS[..], &REQUIRED].concat(),
            lock_timeout: Duration::from_secs(10),
        })
    }

    /// If the URL is a file or names a certificate, keeps passing its current value to `apply`. The
    /// task cannot fail, and ends with the process.
    pub(crate) fn watch(self, apply: impl Fn(PgConnectOptions) + Send + 'static) {
        // sqlx caches the certificates of each set of options.
        if !self.url.starts_with("file:") && !self.url.contains("cert=") {
            return;
        }
        tokio::spawn(async move {
            loop {
                tokio::time::sleep(RELOAD_INTERVAL).await;
                match Self::new(&self.setting, &self.url, &self.application) {
                    Ok(current) => apply(current.options),
                    Err(error) => {
                        tracing::warn!(%error, "cannot reload a secret; keeping the previous value")
                    }
                }
            }
        });
    }

    /// Sets these too; a later value replaces an earlier one.
    #[must_use]
    pub fn with(mut self, settings: impl IntoIterator<Item = Setting>) -> Self {
        self.settings.extend(settings);
        self
    }

    /// Replaces the default `lock_timeout` of 10 s.
    #[must_use]
    pub(crate) fn with_lock_timeout(self, lock_timeout: Duration) -> Self {
        Self {
            lock_timeout,
            ..self
        }
    }

    /// The parsed URL.
    pub fn options(&self) -> &PgConnectOptions {
        &self.options
    }

    /// Opens one connection.
    pub async fn connect(&self) -> Result<PgConnection, sqlx::Error> {
        let mut connection = self.options.connect().await?;
        sqlx::raw_sql(AssertSqlSafe(self.sql()))
            .execute(&mut connection)
            .await?;
        Ok(connection)
    }

    /// A pool that connects on first use.
    pub fn pool(self, pool: PgPoolOptions) -> PgPool {
        let sql = self.sql();
        let pool = pool.after_connect(move |connection, _| {
            let query = sqlx::raw_sql(AssertSqlSafe(sql.clone()));
            async move { query.execute(connection).await.map(drop) }.boxed()
        });
        let pool = pool.connect_lazy_with(self.options.clone());
        let handle = pool.clone();
        self.watch(move |options| handle.set_connect_options(options));
        pool
    }

    /// The timeouts for [`Outbox::with_settings`](outbox_core::Outbox::with_settings).
    pub(crate) fn transaction_timeouts(&self) -> BTreeMap<&'static str, String> {
        let mut timeouts = self.values();
        timeouts.retain(|name, _| TRANSACTION_TIMEOUTS.contains(name));
        timeouts
    }

    /// The settings that the URL does not override.
    fn values(&self) -> BTreeMap<&'static str, String> {
        let mut values: BTreeMap<_, _> = self
            .settings
            .iter()
            .map(|(name, value)| (*name, value.to_string()))
            .collect();
        // PostgreSQL reads 0 as "no timeout".
        values.insert(
            "lock_timeout",
            self.lock_timeout
                .as_millis()
                .clamp(1, i32::MAX as u128)
                .to_string(),
        );
        values.retain(|name, _| !url_sets(&self.options, name));
        values
    }

    /// One round trip. The first statement is there because a role may have a very short timeout.
    fn sql(&self) -> String {
        let rows: Vec<String> = self
            .values()
            .iter()
            .map(|(name, value)| format!("('{name}', '{value}')"))
            .collect();
        format!(
            "SET LOCAL statement_timeout = '30s';
             SELECT set_config(name, value, false) FROM (VALUES {}) AS setting (name, value)
             WHERE current_setting(name, true) IS NOT NULL AND {IS_DIRECT_SESSION}",
            rows.join(", ")
        )
    }
}

fn parse(url: &str, application: &str) -> Result<PgConnectOptions, BoxError> {
    if !["postgres://", "postgresql://"]
        .iter()
        .any(|scheme| url.starts_with(scheme))
    {
        return Err("must begin with postgres://, and have no quotes around it".into());
    }
    let url = parse_url(url)?;
    if url
        .query_pairs()
        .any(|(name, value)| name == "sslmode" && value == "no-verify")
    {
        return Err("write sslmode=require in place of sslmode=no-verify".into());
    }
    // sqlx logs an unknown parameter with its value, which may be a secret such as `sslpassword`. So
    // we refuse such a parameter before sqlx sees the URL.
    for (name, value) in url.query_pairs() {
        // Merely removing one of these would give up TLS, or put the tables into another schema.
        match &*name {
            "ssl" => return Err("write sslmode=require in place of ssl=true".into()),
            "schema" => return Err("write options[search_path] in place of schema".into()),
            _ => {}
        }
        if !name.starts_with("options[") && !PARAMETERS.split(' ').any(|known| known == name) {
            // The name may be the rest of a password with a `?`, which the error must not show.
            if url.query().is_some_and(|query| query.contains('@')) {
                return Err(UNESCAPED_PASSWORD.into());
            }
            return Err(format!(
                "remove {name}, which is not supported; the parameters are: {PARAMETERS}"
            )
            .into());
        }
        // libpq knows this value, but sqlx would look for a file of that name.
        if name == "sslrootcert" && value == "system" {
            return Err(
                "remove sslrootcert=system: the public authorities are trusted without it".into(),
            );
        }
    }
    // Poolers refuse `extra_float_digits`, and binary values do not need it.
    let options = PgConnectOptions::from_url(&url)?.extra_float_digits(None);
    if url.query_pairs().any(|(name, _)| name == "sslrootcert")
        && !matches!(
            options.get_ssl_mode(),
            PgSslMode::VerifyCa | PgSslMode::VerifyFull
        )
    {
        return Err("sslrootcert needs sslmode=verify-full or verify-ca".into());
    }
    if let Some((name, value)) = REQUIRED.iter().find(|(name, _)| url_sets(&options, name)) {
        return Err(format!("remove {name}: it is always {value}").into());
    }
    Ok(if options.get_application_name().is_some() {
        options
    } else {
        options.application_name(application)
    })
}

/// A `/`, `?` or `#` in a password ends the URL's host part early. The parser then takes the role for
/// the host, and the beginning of the password for the port.
fn parse_url(text: &str) -> Result<Url, BoxError> {
    let (_, rest) = text.split_once("://").unwrap_or_default();
    let (login, server) = rest.rsplit_once('@').unwrap_or(("", rest));
    let hosts = server.split(['/', '?']).next().unwrap_or_default();
    if hosts.contains(',') {
        return Err("must name one host: for a failover, name a proxy or a DNS name that leads to the primary".into());
    }
    if hosts.is_empty() && !login.is_empty() {
        return Err("needs a host after the @: for a Unix socket, write localhost there, and keep ?host=FOLDER".into());
    }
    match Url::parse(text) {
        Ok(url) if url.path().contains('@') || url.fragment().is_some() => {
            Err(UNESCAPED_PASSWORD.into())
        }
        Err(_) if login.contains(['/', '?', '#']) => Err(UNESCAPED_PASSWORD.into()),
        result => Ok(result?),
    }
}

/// Finds `-c name=value` or `--name=value`.
fn url_sets(options: &PgConnectOptions, name: &str) -> bool {
    let mut pairs = options
        .get_options()
        .unwrap_or_default()
        .split(' ')
        .filter_map(|option| option.split_once('='));
    pairs.any(|(key, _)| {
        key.trim_start_matches("-c")
            .trim_start_matches("--")
            .replace('-', "_")
            .eq_ignore_ascii_case(name)
    })
}
