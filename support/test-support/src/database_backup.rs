//! Database backup and restore.

use sqlx::{AssertSqlSafe, Connection, PgConnection};
use uuid::Uuid;

use crate::postgres::{Postgres, limit_lock_waits};

/// A copy of a database, on the same server.
#[derive(Debug, Clone)]
pub struct DatabaseBackup {
    database: String,
    copy: String,
}

impl DatabaseBackup {
    /// The name of the copy, which is a database of its own.
    pub fn name(&self) -> &str {
        &self.copy
    }
}

const TERMINATE_TIMEOUT_MS: i64 = 10_000;

impl Postgres {
    /// Copies the database of this URL. Its connections are cut, and new ones refused meanwhile.
    pub async fn save_database(&self, url: &str) -> anyhow::Result<DatabaseBackup> {
        let database = database_name(url)?;
        let copy = format!("point_{}", Uuid::now_v7().simple());
        let mut admin = self.connect().await?;
        close(&mut admin, &database).await?;
        let copied = copy_database(&mut admin, &database, &copy).await;
        open(&mut admin, &database).await?;
        copied?;
        Ok(DatabaseBackup { database, copy })
    }

    /// Replaces the database with the backup, closing its connections. The backup stays usable.
    pub async fn restore_database(&self, backup: &DatabaseBackup) -> anyhow::Result<()> {
        let DatabaseBackup { database, copy } = backup;
        let [restored, replaced] =
            ["restored", "replaced"].map(|what| format!("{what}_{}", Uuid::now_v7().simple()));
        let mut admin = self.connect().await?;
        copy_database(&mut admin, copy, &restored).await?;
        limit_lock_waits(&mut admin, &restored).await?;
        close(&mut admin, database).await?;
        // Swap atomically, so that the database name always exists.
        let mut tx = admin.begin().await?;
        rename(&mut tx, database, &replaced).await?;
        rename(&mut tx, &restored, database).await?;
        tx.commit().await?;
        execute(&mut admin, format!(r#"DROP DATABASE "{replaced}""#)).await
    }

    /// Runs `ALTER DATABASE` with `change`, such as `ALLOW_CONNECTIONS false`, on the database of
    /// this URL. The change applies only to new sessions, so the open sessions are ended.
    #[doc(hidden)]
    pub async fn alter_database(&self, url: &str, change: &str) -> anyhow::Result<()> {
        alter_and_end_sessions(&mut self.connect().await?, &database_name(url)?, change).await
    }
}

/// Refuses new connections to a database, and ends those that are there.
async fn close(admin: &mut PgConnection, database: &str) -> anyhow::Result<()> {
    alter_and_end_sessions(admin, database, "ALLOW_CONNECTIONS false").await
}

async fn alter_and_end_sessions(
    admin: &mut PgConnection,
    database: &str,
    change: &str,
) -> anyhow::Result<()> {
    execute(admin, format!(r#"ALTER DATABASE "{database}" {change}"#)).await?;
    // A session that is still starting is not in pg_stat_activity yet. It holds a lock on its
    // database until it is.
    let starting =
        "SELECT pg_terminate_backend(pid, $2) FROM pg_locks JOIN pg_database ON objid = oid
                    WHERE classid = 'pg_database'::regclass AND datname = $1";
    sqlx::query(starting)
        .bind(database)
        .bind(TERMINATE_TIMEOUT_MS)
        .execute(&mut *admin)
        .await?;
    sqlx::query("SELECT pg_terminate_backend(pid, $2) FROM pg_stat_activity WHERE datname = $1")
        .bind(database)
        .bind(TERMINATE_TIMEOUT_MS)
        .execute(admin)
        .await?;
    Ok(())
}

async fn open(admin: &mut PgConnection, database: &str) -> anyhow::Result<()> {
    execute(
        admin,
        format!(r#"ALTER DATABASE "{database}" ALLOW_CONNECTIONS true"#),
    )
    .await
}

async fn copy_database(admin: &mut PgConnection, from: &str, to: &str) -> anyhow::Result<()> {
    execute(
        admin,
        format!(r#"CREATE DATABASE "{to}" TEMPLATE "{from}""#),
    )
    .await
}

async fn rename(admin: &mut PgConnection, from: &str, to: &str) -> anyhow::Result<()> {
    execute(
        admin,
        format!(r#"ALTER DATABASE "{from}" RENAME TO "{to}""#),
    )
    .await
}

async fn execute(admin: &mut PgConnection, sql: String) -> anyhow::Result<()> {
    sqlx::query(AssertSqlSafe(sql)).execute(admin).await?;
    Ok(())
}

pub(crate) fn database_name(url: &str) -> anyhow::Result<String> {
    Ok(url
        .parse::<reqwest::Url>()?
        .path()
        .trim_start_matches('/')
        .to_owned())
}
