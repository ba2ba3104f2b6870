//! psql.sh logs in with the URLs that the services accept. If psql refused one, its error would put
//! the password into the log of the migration Job.

use anyhow::{Result, ensure};
use sqlx::PgPool;
use test_support::rows::run;
use test_support::{new_database, workspace};
use tokio::process::Command;
use uuid::Uuid;

/// Has all the punctuation of ASCII, except the `/`, `?` and `#` that the services refuse, and the `&`
/// and `+` that mean something else in a query.
const PASSWORD: &str = r#" hidden !"$%'()*,-.:;<=>@[\]^_`{|}~ hidden"#;

fn psql_sh(url: &str) -> Command {
    let mut command = Command::new("sh");
    command
        .arg(workspace().join("deploy/kubernetes/psql.sh"))
        .arg("--command=SELECT")
        .env("DATABASE_URL", url);
    command
}

#[tokio::test]
#[ignore = "needs psql"]
async fn a_password_that_is_not_escaped_logs_in_and_is_never_shown() -> Result<()> {
    let admin = new_database("psql").await?;
    let (_, server) = admin.rsplit_once('@').unwrap_or_default();
    let (server, _) = server.split_once('?').unwrap_or((server, ""));
    let (host, database) = server.split_once('/').unwrap_or_default();
    let role = format!("role_{}", Uuid::now_v7().simple());
    let create = format!("CREATE ROLE {role} LOGIN PASSWORD $text${PASSWORD}$text$");
    run(&PgPool::connect(&admin).await?, &create).await;

    for (url, is_right) in [
        (format!("postgres://{role}:{PASSWORD}@{server}"), true),
        (
            format!("postgres://{host}?dbname={database}&user={role}&password=\t{PASSWORD}"),
            true,
        ),
        (format!("postgres://{role}:{PASSWORD}2@{server}"), false),
    ] {
        assert_eq!(PgPool::connect(&url).await.is_ok(), is_right, "{url}");
        let output = psql_sh(&url).output().await?;
        assert_eq!(output.status.success(), is_right, "{url}: {output:?}");
        assert!(!format!("{output:?}").contains("hidden"), "{output:?}");
    }
    Ok(())
}

/// The Job's psql 18 refuses a space, and quotes the password. An older psql accepts the space, so
/// with that the test above cannot notice one. This test reads the URL that psql gets.
#[tokio::test]
async fn psql_gets_no_space_in_a_password() -> Result<()> {
    let folder = tempfile::tempdir()?;
    // A child process writes the file. If this process did, a concurrent fork could inherit the open
    // file, and running it would fail with "Text file busy".
    let written = Command::new("sh")
        .args([
            "-c",
            r#"printf '#!/bin/sh\necho "$1"\n' >psql && chmod +x psql"#,
        ])
        .current_dir(&folder)
        .status();
    ensure!(written.await?.success());
    let path = format!("{}:{}", folder.path().display(), std::env::var("PATH")?);

    let mut command = psql_sh("postgres://shop:three short words@db/shop");
    let output = command.env("PATH", path).output().await?;

    let arguments = String::from_utf8(output.stdout)?;
    ensure!(
        arguments.starts_with("postgres://shop:three%20short%20words@db/shop?"),
        arguments
    );
    Ok(())
}
