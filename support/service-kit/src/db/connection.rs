//! Connection settings. Each session runs `SET`, because most poolers refuse startup parameters.

use std::time::Duration;

use futures::FutureExt;
use outbox_core::BoxError;
use sqlx::postgres::{PgConnectOptions, PgPoolOptions, PgSslMode};
use sqlx::{AssertSqlSafe, ConnectOptions, PgConnection, PgPool};

use crate::start::StartError;
use crate::value::secret;

type Setting = (&'static str, &'static str);

/// The URL may override these.
const DEFAULTS: [Setting; 6] = [
    ("statement_timeout", "30s"),
    ("idle_in_transaction_session_timeout", "30s"),
    ("tcp_user_timeout", "15s"),
    // The pool closes idle connections.
    ("idle_session_timeout", "0"),
    // Our statements are short index lookups.
    ("random_page_cost", "1.1"),
    ("jit", "off"),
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

const RELOAD_INTERVAL: Duration = Duration::from_secs(1);

/// The setting exists from PostgreSQL 17 on.
const NO_TRANSACTION_TIMEOUT: &str = "
SELECT set_config('transaction_timeout', '0', false)
WHERE current_setting('transaction_timeout', true) IS NOT NULL";

/// Connection options and session settings.
#[derive(Debug, Clone)]
pub struct ConnectionSettings {
    setting: String,
    url: String,
    application: String,
    options: PgConnectOptions,
    settings: Vec<Setting>,
    lock_timeout: Duration,
    cache_statements: bool,
}

impl ConnectionSettings {
    /// Parses `url`, which may be `file:PATH`. `setting` names it in errors.
    pub fn new(setting: &str, url: &str, application: &str) -> Result<Self, StartError> {
        Ok(Self {
            options: parse(&secret(setting, url)?, application).map_err(|error| StartError::setting(setting, error))?,
            setting: setting.to_owned(),
            url: url.to_owned(),
            application: application.to_owned(),
            settings: [&DEFAULTS[..], &REQUIRED].concat(),
            lock_timeout: Duration::from_secs(10),
            cache_statements: true,
        })
    }

    /// If the URL is a file or names a certificate, keeps passing its current value to `apply`. The task cannot fail, and ends with the process.
    pub(crate) fn watch(self, apply: impl Fn(PgConnectOptions) + Send + 'static) {
        // sqlx caches the certificates of each set of options.
        if !self.url.starts_with("file:") && !self.url.contains("cert=") {
            return;
        }
        tokio::spawn(async move {
            loop {
                tokio::time::sleep(RELOAD_INTERVAL).await;
                match Self::new(&self.setting, &self.url, &self.application) {
                    Ok(current) if self.cache_statements => apply(current.options),
                    Ok(current) => apply(current.without_statement_cache().options),
                    Err(error) => tracing::warn!(%error, "cannot reload a secret; keeping the previous value"),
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
        Self { lock_timeout, ..self }
    }

    /// Disables the statement cache, because a migration can invalidate cached plans.
    #[must_use]
    pub fn without_statement_cache(mut self) -> Self {
        self.cache_statements = false;
        self.options = self.options.statement_cache_capacity(0);
        self
    }

    /// The parsed URL.
    pub fn options(&self) -> &PgConnectOptions {
        &self.options
    }

    /// Opens one connection.
    pub async fn connect(&self) -> Result<PgConnection, sqlx::Error> {
        let mut connection = self.options.connect().await?;
        sqlx::raw_sql(AssertSqlSafe(self.sql())).execute(&mut connection).await?;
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

    /// One round trip. The timeouts come first, because a role may have a very short one.
    fn sql(&self) -> String {
        // PostgreSQL reads 0 as "no timeout".
        let milliseconds = self.lock_timeout.as_millis().clamp(1, i32::MAX as u128).to_string();
        std::iter::once(&("lock_timeout", &*milliseconds))
            .chain(&self.settings)
            .filter(|(name, _)| !url_sets(&self.options, name))
            .map(|(name, value)| format!("SET {name} = '{value}'; "))
            .chain((!url_sets(&self.options, "transaction_timeout")).then(|| NO_TRANSACTION_TIMEOUT.to_owned()))
            .collect()
    }
}

fn parse(url: &str, application: &str) -> Result<PgConnectOptions, BoxError> {
    if !["postgres://", "postgresql://"].iter().any(|scheme| url.starts_with(scheme)) {
        return Err("must begin with postgres://".into());
    }
    let url = url.parse()?;
    // Poolers refuse `extra_float_digits`, and binary values do not need it.
    let options = PgConnectOptions::from_url(&url)?.extra_float_digits(None);
    for (name, _) in url.query_pairs() {
        if !name.starts_with("options[") && !PARAMETERS.split(' ').any(|known| known == name) {
            return Err(format!("{name} is not supported; the parameters are: {PARAMETERS}").into());
        }
        if name == "sslrootcert" && !matches!(options.get_ssl_mode(), PgSslMode::VerifyCa | PgSslMode::VerifyFull) {
            return Err("sslrootcert needs sslmode=verify-full or verify-ca".into());
        }
    }
    if let Some((name, value)) = REQUIRED.iter().find(|(name, _)| url_sets(&options, name)) {
        return Err(format!("remove {name}: it is always {value}").into());
    }
    Ok(if options.get_application_name().is_some() { options } else { options.application_name(application) })
}

/// Finds `-c name=value` or `--name=value`.
fn url_sets(options: &PgConnectOptions, name: &str) -> bool {
    let mut pairs = options.get_options().unwrap_or_default().split(' ').filter_map(|option| option.split_once('='));
    pairs.any(|(key, _)| {
        key.trim_start_matches("-c").trim_start_matches("--").replace('-', "_").eq_ignore_ascii_case(name)
    })
}
