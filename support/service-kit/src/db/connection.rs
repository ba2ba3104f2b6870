//! The sessions of a process at its database.
//!
//! Each session sets for itself what our statements rely on. So it makes no difference how an administrator has set
//! the server, the database or the role, or whether a pooler stands before them: most poolers refuse settings in the
//! start-up message.

use std::str::FromStr;
use std::time::Duration;

use futures::FutureExt;
use sqlx::postgres::{PgConnectOptions, PgPoolOptions};
use sqlx::{AssertSqlSafe, ConnectOptions, PgConnection, PgPool};

use crate::start::StartError;

/// A setting of PostgreSQL, and its value.
type Setting = (&'static str, &'static str);

const SETTINGS: [Setting; 12] = [
    // Every wait ends, even if the other side disappears.
    ("statement_timeout", "30s"),
    ("idle_in_transaction_session_timeout", "30s"),
    ("tcp_user_timeout", "15s"),
    // The pool ends idle sessions itself.
    ("idle_session_timeout", "0"),
    // After it has waited for a lock, a statement must see what the transaction before it has written.
    ("default_transaction_isolation", "read committed"),
    // A crash of the database must not lose a change that the service has confirmed.
    ("synchronous_commit", "on"),
    // An error is better than events that a policy hides.
    ("row_security", "off"),
    // What we read back as text.
    ("bytea_output", "hex"),
    ("IntervalStyle", "postgres"),
    ("standard_conforming_strings", "on"),
    // Every statement looks up keys, and current disks read as fast at random: prefer the indexes.
    ("random_page_cost", "1.1"),
    // Compiling a statement takes longer than any of ours runs.
    ("jit", "off"),
];

/// From PostgreSQL 17 on, a role may end every longer transaction; older servers do not know the setting.
const NO_TRANSACTION_TIMEOUT: &str = "
SELECT set_config('transaction_timeout', '0', false)
WHERE current_setting('transaction_timeout', true) IS NOT NULL";

/// How to begin a session.
#[derive(Debug, Clone)]
pub struct ConnectionSettings {
    options: PgConnectOptions,
    settings: Vec<Setting>,
    lock_timeout: Duration,
}

impl ConnectionSettings {
    /// Sessions of `application` at the database at `url`, which `setting` names.
    ///
    /// # Errors
    /// [`StartError::Setting`] if the URL is malformed.
    pub fn new(setting: &str, url: &str, application: &str) -> Result<Self, StartError> {
        if !["postgres://", "postgresql://"].iter().any(|scheme| url.starts_with(scheme)) {
            return Err(StartError::setting(setting, "must begin with postgres://"));
        }
        let options = PgConnectOptions::from_str(url).map_err(|error| StartError::setting(setting, error))?;
        // A pooler would refuse the digits, and values travel in binary.
        let options = options.application_name(application).extra_float_digits(None);
        let mut settings = SETTINGS.to_vec();
        // The tables may be in another schema, but only if the URL names it: a role's own search path would lead to
        // new, empty tables as soon as somebody changes it.
        if !options.get_options().is_some_and(|options| options.contains("search_path")) {
            settings.push(("search_path", "public"));
        }
        Ok(Self { options, settings, lock_timeout: Duration::from_secs(10) })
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

    /// Prepares a statement again each time it runs, because a migration can make an older plan fail.
    #[must_use]
    pub fn without_kept_plans(mut self) -> Self {
        self.options = self.options.statement_cache_capacity(0);
        self
    }

    /// The address.
    pub fn options(&self) -> &PgConnectOptions {
        &self.options
    }

    /// Begins one session.
    pub async fn begin(&self) -> Result<PgConnection, sqlx::Error> {
        let mut connection = self.options.connect().await?;
        sqlx::raw_sql(AssertSqlSafe(self.sql())).execute(&mut connection).await?;
        Ok(connection)
    }

    /// A pool that connects when a session is needed.
    pub fn pool(self, pool: PgPoolOptions) -> PgPool {
        let sql = self.sql();
        let pool = pool.after_connect(move |connection, _| {
            let query = sqlx::raw_sql(AssertSqlSafe(sql.clone()));
            async move { query.execute(connection).await.map(drop) }.boxed()
        });
        pool.connect_lazy_with(self.options)
    }

    /// One round trip. The timeouts come first, because a role may have a very short one.
    fn sql(&self) -> String {
        let set = self.settings.iter().map(|(name, value)| format!("SET {name} = '{value}'; "));
        // PostgreSQL reads 0 as "no timeout".
        let milliseconds = self.lock_timeout.as_millis().clamp(1, i32::MAX as u128);
        format!("SET lock_timeout = {milliseconds}; {}{NO_TRANSACTION_TIMEOUT}", set.collect::<String>())
    }
}
