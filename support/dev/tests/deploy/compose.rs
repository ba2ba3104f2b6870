//! What `.ci/docker` cannot find out by running the compose files.

use anyhow::ensure;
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

/// Compose gives a container only the variables that its file names.
#[test]
fn the_issuer_and_the_mode_of_the_relays_reach_the_containers() -> anyhow::Result<()> {
    for path in [
        "docker-compose.yml",
        "support/dev/skeleton/docker-compose.yml",
    ] {
        let text = std::fs::read_to_string(workspace().join(path))?;
        let lines: Vec<_> = text
            .lines()
            .filter_map(|line| line.split(" #").next())
            .map(str::trim)
            .collect();
        for line in [
            "OIDC_ISSUER:",
            "OIDC_AUDIENCE:",
            "OIDC_JWKS_URL:",
            "RELAYS: ${RELAY:-} ${SEPARATE_RELAY:-}",
        ] {
            assert!(lines.contains(&line), "{path} lacks {line}");
        }
    }
    Ok(())
}

/// Returns the error message of `command` if it fails.
async fn run(command: &mut Command) -> anyhow::Result<()> {
    let output = command.current_dir(workspace()).output().await?;
    let error = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{error}");
    Ok(())
}

#[tokio::test]
#[ignore = "needs psql"]
async fn the_public_password_for_cdc_works_only_while_a_relay_needs_it() -> anyhow::Result<()> {
    let postgres = Postgres::start().await?;
    let create = std::fs::read_to_string(workspace().join("deploy/postgres/create.sh"))?
        .replace("/databases/", "deploy/postgres/")
        .replace("psql ", &format!("psql '{}' ", postgres.url("postgres")));
    let reader = format!(
        "postgres://order_service_reader:reader-secret@{}/orders?replication=database",
        postgres.address()
    );
    for (relays, may_log_in) in [
        (" ", false),
        ("cdc ", true),
        ("embedded ", false),
        ("off cdc", true),
    ] {
        let url = "postgres://order_service:real@postgres/orders";
        let settings = [("DATABASE_URL_ORDER", url), ("RELAYS", relays)];
        run(Command::new("sh").args(["-c", &create]).envs(settings)).await?;

        let copy = [&reader, "--no-psqlrc", "--command=IDENTIFY_SYSTEM"];
        match run(Command::new("psql").args(copy)).await {
            Ok(()) => assert!(may_log_in, "{relays}"),
            Err(error) => {
                let is_closed = error.to_string().contains("is not permitted to log in");
                assert!(is_closed && !may_log_in, "{relays}: {error}");
            }
        }
    }
    Ok(())
}
