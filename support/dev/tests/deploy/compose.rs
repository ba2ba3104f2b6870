//! What `.ci/docker` cannot find out by running the compose files.

use anyhow::{Context, ensure};
use test_support::{Postgres, workspace};
use tokio::process::Command;

#[test]
fn every_bind_mount_has_a_label_for_selinux() -> anyhow::Result<()> {
    for path in [
        "docker-compose.yml",
        "deploy/compose.observability.yml",
        "support/dev/skeleton/docker-compose.yml",
        "support/devkit/src/compose.rs",
    ] {
        let text = std::fs::read_to_string(workspace().join(path))?;
        let mounts: Vec<&str> = text.lines().filter(|line| line.contains("- ./")).collect();
        assert!(!mounts.is_empty(), "{path} has no bind mount");
        for mount in mounts {
            assert!(mount.contains(":ro,z"), "{path}: {mount}");
        }
    }
    Ok(())
}

/// Runs psql, and returns its error message if it fails.
async fn psql(url: &str, arguments: &[&str]) -> anyhow::Result<()> {
    let output = Command::new("psql")
        .current_dir(workspace())
        .args([url, "--no-psqlrc", "--set=ON_ERROR_STOP=1"])
        .args(arguments)
        .output()
        .await?;
    ensure!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(())
}

#[tokio::test]
#[ignore = "needs psql"]
async fn the_public_password_for_cdc_stays_closed_after_the_next_start() -> anyhow::Result<()> {
    let postgres = Postgres::start().await?;
    let admin = postgres.url("postgres");
    let create = [
        "--file=deploy/postgres/service.sql",
        "--set=role=order_service",
        "--set=password=real",
        "--set=database=orders",
    ];
    let reader = format!(
        "postgres://order_service_reader:reader-secret@{}/orders?replication=database",
        postgres.address()
    );
    let attack = async || psql(&reader, &["--command=IDENTIFY_SYSTEM"]).await;
    psql(&admin, &create).await?;
    attack().await?;

    let compose = std::fs::read_to_string(workspace().join("docker-compose.yml"))?;
    let statement = compose
        .split('`')
        .find(|span| span.starts_with("ALTER ROLE"));
    let statement = statement.context("the compose file says how to close the login")?;
    psql(&admin, &["--command", statement]).await?;
    psql(&admin, &create).await?;

    let refusal = attack().await.err().context("the reader has logged in")?;
    assert!(
        refusal.to_string().contains("is not permitted to log in"),
        "{refusal}"
    );
    Ok(())
}
