//! A database that forgets: its state saved, and brought back later as a restored backup would.

use sqlx::{AssertSqlSafe, Connection, PgConnection};
use uuid::Uuid;

use crate::postgres::Postgres;

/// What a database held at one moment, as a database of its own on the same server.
#[derive(Debug, Clone)]
pub struct DatabasePoint {
    database: String,
    copy: String,
}

/// How long a session that is told to end may take.
const ENDED_WITHIN_MS: i64 = 10_000;

impl Postgres {
    /// Copies the database of this URL. Its connections are cut, and new ones refused meanwhile.
    pub async fn save_database(&self, url: &str) -> anyhow::Result<DatabasePoint> {
        let database = name_in(url)?;
        let copy = format!("point_{}", Uuid::now_v7().simple());
        let mut admin = self.connect().await?;
        close(&mut admin, &database).await?;
        let copied = copy_database(&mut admin, &database, &copy).await;
        open(&mut admin, &database).await?;
        copied?;
        Ok(DatabasePoint { database, copy })
    }

    /// Puts the saved state into the database's place: what was committed since is lost. Its
    /// connections are cut, and new ones refused meanwhile. A point can be brought back again.
    pub async fn restore_database(&self, point: &DatabasePoint) -> anyhow::Result<()> {
        let DatabasePoint { database, copy } = point;
        let [restored, replaced] = ["restored", "replaced"].map(|what| format!("{what}_{}", Uuid::now_v7().simple()));
        let mut admin = self.connect().await?;
        copy_database(&mut admin, copy, &restored).await?;
        close(&mut admin, database).await?;
        // At once, so that nobody ever finds no database of that name.
        let mut tx = admin.begin().await?;
        rename(&mut tx, database, &replaced).await?;
        rename(&mut tx, &restored, database).await?;
        tx.commit().await?;
        execute(&mut admin, format!(r#"DROP DATABASE "{replaced}""#)).await
    }
}

/// Refuses new connections to a database, and ends those that are there.
async fn close(admin: &mut PgConnection, database: &str) -> anyhow::Result<()> {
    execute(admin, format!(r#"ALTER DATABASE "{database}" ALLOW_CONNECTIONS false"#)).await?;
    // A session that is still starting is not in pg_stat_activity yet. It holds a lock on its database until it is.
    let starting = "SELECT pg_terminate_backend(pid, $2) FROM pg_locks JOIN pg_database ON objid = oid
                    WHERE classid = 'pg_database'::regclass AND datname = $1";
    sqlx::query(starting).bind(database).bind(ENDED_WITHIN_MS).execute(&mut *admin).await?;
    sqlx::query("SELECT pg_terminate_backend(pid, $2) FROM pg_stat_activity WHERE datname = $1")
        .bind(database)
        .bind(ENDED_WITHIN_MS)
        .execute(admin)
        .await?;
    Ok(())
}

async fn open(admin: &mut PgConnection, database: &str) -> anyhow::Result<()> {
    execute(admin, format!(r#"ALTER DATABASE "{database}" ALLOW_CONNECTIONS true"#)).await
}

async fn copy_database(admin: &mut PgConnection, from: &str, to: &str) -> anyhow::Result<()> {
    execute(admin, format!(r#"CREATE DATABASE "{to}" TEMPLATE "{from}""#)).await
}

async fn rename(admin: &mut PgConnection, from: &str, to: &str) -> anyhow::Result<()> {
    execute(admin, format!(r#"ALTER DATABASE "{from}" RENAME TO "{to}""#)).await
}

async fn execute(admin: &mut PgConnection, sql: String) -> anyhow::Result<()> {
    sqlx::query(AssertSqlSafe(sql)).execute(admin).await?;
    Ok(())
}

fn name_in(url: &str) -> anyhow::Result<String> {
    Ok(url.parse::<reqwest::Url>()?.path().trim_start_matches('/').to_owned())
}
