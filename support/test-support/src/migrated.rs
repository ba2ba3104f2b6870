//! Databases that have a service's tables already.
//!
//! The migrations take longer than most tests, so the shared server runs them once for each service,
//! and each test gets a copy.

use std::collections::BTreeMap;

use anyhow::{Context, ensure};
use sqlx::{AssertSqlSafe, ConnectOptions, Connection, PgConnection, PgPool};
use tokio::process::Command;
use tokio::sync::Mutex;

use crate::postgres::Postgres;
use crate::programs::{program, service_folder, workspace};
use crate::shell::isolated_command;

/// The name of each service's template database on the shared server.
static TEMPLATES: Mutex<BTreeMap<String, String>> = Mutex::const_new(BTreeMap::new());

/// Each new session reads these catalogs, in which the migrations leave many dead rows. The service's
/// own tables get no vacuum, because it would change their query plans.
const COMPACT: &str =
    "VACUUM (FULL, FREEZE) pg_attribute, pg_class, pg_constraint, pg_index, pg_proc, pg_type";

/// A migration has recorded the template's epoch, so the copy would look like a restored backup.
const RENEW_EPOCH: &str = "UPDATE inbox_epochs SET epoch = DEFAULT, first_seen_at = DEFAULT";

impl Postgres {
    /// Creates a database as the command `migrate` of this program leaves it, and returns its URL.
    pub async fn create_database_of(&self, name: &str) -> anyhow::Result<String> {
        let mut migrate = Command::from(isolated_command(program(name).await?));
        self.create_migrated(name, async |db| {
            let url = db.connect_options().to_url_lossy();
            let output = migrate
                .arg("migrate")
                .env("DATABASE_URL", url.as_str())
                .output()
                .await?;
            ensure!(output.status.success(), "{name} migrate: {output:?}");
            Ok(())
        })
        .await
    }

    /// Creates a database as `migrate` and [`seed`] leave it, and returns its URL. All calls with one
    /// `service` must have the same migrations.
    pub(crate) async fn create_migrated(
        &self,
        service: &str,
        migrate: impl AsyncFnOnce(PgPool) -> anyhow::Result<()>,
    ) -> anyhow::Result<String> {
        let prefix = service.replace('-', "_");
        let create = async {
            let url = self.create_database(&prefix).await?;
            let db = PgPool::connect(&url).await?;
            migrate(db.clone()).await?;
            seed(service, &url).await?;
            if self.is_shared {
                sqlx::raw_sql(COMPACT).execute(&db).await?;
            }
            db.close().await;
            anyhow::Ok(url)
        };
        if !self.is_shared {
            return create.await;
        }
        let mut templates = TEMPLATES.lock().await;
        if !templates.contains_key(service) {
            let template = crate::database_backup::database_name(&create.await?)?;
            templates.insert(service.to_owned(), template);
        }
        let options = format!(r#"TEMPLATE "{}""#, templates[service]);
        drop(templates);
        let url = self.create_database_with(&prefix, &options).await?;
        run(&url, RENEW_EPOCH).await?;
        Ok(url)
    }
}

/// Creates a database on the shared server, as `migrate` and the `dev.sql` of `service` leave it, and
/// returns its URL. Only the first call of a process runs `migrate`.
pub async fn new_migrated_database(
    service: &str,
    migrate: impl AsyncFnOnce(PgPool) -> anyhow::Result<()>,
) -> anyhow::Result<String> {
    Postgres::shared()
        .await?
        .create_migrated(service, migrate)
        .await
}

/// Does the same with the command `migrate` of this program.
pub async fn new_database_of(name: &str) -> anyhow::Result<String> {
    Postgres::shared().await?.create_database_of(name).await
}

/// Runs the service's `dev.sql`, if it has one, on the migrated database at `url`.
pub async fn seed(service: &str, url: &str) -> anyhow::Result<()> {
    let path = workspace().join(service_folder(service)).join("dev.sql");
    if !path.exists() {
        return Ok(());
    }
    let result = run(url, &std::fs::read_to_string(&path)?).await;
    result.with_context(|| path.display().to_string())
}

async fn run(url: &str, sql: &str) -> sqlx::Result<()> {
    let mut db = PgConnection::connect(url).await?;
    sqlx::raw_sql(AssertSqlSafe(sql)).execute(&mut db).await?;
    db.close().await
}
