//! A standby of a PostgreSQL server, to fail over to.

use std::process::Command;
use std::time::Duration;

use sqlx::Connection;

use crate::find::run;
use crate::host::{as_server_user, free_port, private_folder};
use crate::postgres::{KIND, Postgres, serve};
use crate::wait::wait_until;

const STOP_TIMEOUT: Duration = Duration::from_secs(30);

impl Postgres {
    /// Starts a standby that follows this server, which [`Postgres::start_program`] has started.
    pub async fn start_standby(&self) -> anyhow::Result<Self> {
        let postgres = KIND.program().await?;
        let folder = private_folder("standby")?;
        let data = folder.path().join("data");
        let mut copy = Command::new(postgres.with_file_name("pg_basebackup"));
        copy.args([
            "--write-recovery-conf",
            "--checkpoint=fast",
            "--dbname",
            &self.url("postgres"),
            "--pgdata",
        ]);
        copy.arg(&data).current_dir(folder.path());
        as_server_user(&mut copy);
        run(copy).await?;
        let port = free_port();
        Self::at(
            &self.url_at(port)?,
            serve(&postgres, folder, data, port, Vec::new())?,
        )
        .await
    }

    /// Disconnects this standby from its primary, so that it lacks everything that is committed from
    /// now on.
    pub async fn stop_replication(&self) -> anyhow::Result<()> {
        let mut connection = self.connect().await?;
        for sql in [
            "ALTER SYSTEM SET primary_conninfo = ''",
            "SELECT pg_reload_conf()",
        ] {
            sqlx::query(sql).execute(&mut connection).await?;
        }
        wait_until(STOP_TIMEOUT, "the standby is disconnected", async || {
            let sql = "SELECT WHERE NOT EXISTS (SELECT FROM pg_stat_wal_receiver)";
            sqlx::query(sql).fetch_one(&mut connection).await
        })
        .await?;
        Ok(connection.close().await?)
    }

    /// Promotes this standby to primary.
    pub async fn promote(&self) -> anyhow::Result<()> {
        let mut connection = self.connect().await?;
        sqlx::query("SELECT pg_promote()")
            .execute(&mut connection)
            .await?;
        Ok(connection.close().await?)
    }
}
