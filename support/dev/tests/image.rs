//! Tests the image of `docker compose build`, which has the feature `wal-tls`. It needs Linux and
//! OpenSSL.

use std::process::Command;

use anyhow::{Result, ensure};
use test_support::things::{TestOutbox, WAIT_TIMEOUT, run};
use test_support::{
    Nats, Postgres, await_rows, eventually, free_port, http_client, private_folder, workspace,
};
use uuid::Uuid;

struct Container(String);

impl Drop for Container {
    fn drop(&mut self) {
        let _ = Command::new("docker").args(["logs", &self.0]).status();
        let _ = Command::new("docker")
            .args(["rm", "--force", &self.0])
            .status();
    }
}

/// Each checkout's image has a name of its own, so ask compose.
fn image_name() -> Result<String> {
    let output = Command::new("docker")
        .args(["compose", "config", "--images", "ui"])
        .current_dir(workspace())
        .output()?;
    ensure!(output.status.success(), "{output:?}");
    Ok(String::from_utf8(output.stdout)?.trim().to_owned())
}

#[tokio::test]
async fn cdc_publishes_over_tls_with_a_private_ca() -> Result<()> {
    let (postgres, nats) = tokio::try_join!(Postgres::start_program(), Nats::start())?;
    let outbox = TestOutbox::at(&postgres, &nats).await;
    let db = &outbox.db;
    outbox_core::db::write_source(db, &outbox.name).await?;
    // The server creates its key, because it must own the file.
    let openssl = "openssl req -x509 -nodes -subj /CN=postgres -out server.crt -keyout server.key \
                   -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE";
    run(db, &format!("COPY (SELECT 1) TO PROGRAM '{openssl} 2>&1'")).await;
    run(db, "ALTER SYSTEM SET ssl = on").await;
    run(db, "SELECT pg_reload_conf()").await;
    let (name, certificate): (String, String) =
        sqlx::query_as("SELECT current_database(), pg_read_file('server.crt')")
            .fetch_one(db)
            .await?;
    let folder = private_folder("tls")?;
    let ca = folder.path().join("ca.crt");
    std::fs::write(&ca, certificate)?;

    let admin = format!("127.0.0.1:{}", free_port());
    let url = format!(
        "{}?sslmode=verify-full&sslrootcert=/ca.crt",
        postgres.url(&name)
    );
    let container = Container(name.clone());
    let status = Command::new("docker")
        .args([
            "run",
            "--detach",
            "--network=host",
            "--env=RELAY=cdc",
            "--env=MAINTENANCE=on",
            "--name",
            &container.0,
        ])
        .arg(format!("--volume={}:/ca.crt:ro,z", ca.display()))
        .args([
            format!("--env=DATABASE_URL={url}"),
            format!("--env=REPLICATION_URL={url}"),
        ])
        .arg(format!("--env=NATS_URL={}", nats.url()))
        .args([&image_name()?, "outbox-relay", "--admin-addr", &admin])
        .status()?;
    ensure!(status.success(), "docker run failed");

    await_rows(
        db,
        "SELECT ssl FROM pg_stat_ssl JOIN pg_replication_slots ON pid = active_pid",
        &["t"],
    )
    .await;
    eventually(
        WAIT_TIMEOUT,
        "an event is published from the WAL",
        async || {
            outbox.append(Uuid::now_v7(), 1).await;
            let metrics = http_client()
                .get(format!("http://{admin}/metrics"))
                .send()
                .await?
                .text()
                .await?;
            let published = metrics
                .lines()
                .find_map(|line| line.strip_prefix("outbox_wal_published_total "));
            ensure!(published.is_some_and(|count| count != "0"), "{published:?}");
            Ok(())
        },
    )
    .await;
    Ok(())
}
