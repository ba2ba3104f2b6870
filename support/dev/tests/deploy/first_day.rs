//! A common mistake of a first set-up names its cause and its cure.

use sqlx::PgPool;
use test_support::processes::await_log_line;
use test_support::rows::run;
use test_support::{Nats, Service, TEMPLATE, free_port, new_database, program};
use tokio::process::Command;
use uuid::Uuid;

#[tokio::test]
async fn a_wrong_database_url_names_its_cure_and_never_the_password() -> anyhow::Result<()> {
    let url = new_database("mistakes").await?;
    let (_, server) = url.rsplit_once('@').unwrap_or_default();
    let role = format!("role_{}", Uuid::now_v7().simple());
    let create = format!("CREATE ROLE {role} LOGIN PASSWORD 'hidden'");
    run(&PgPool::connect(&url).await?, &create).await;
    let nats = Nats::shared().await?;
    let (_, broker) = nats.url().split_once("://").unwrap_or_default();
    let closed = format!("127.0.0.1:{}", free_port());
    for (login, server, cure) in [
        ("app:hidden/1", server, "%2F"),
        ("app:12/hidden", server, "%2F"),
        ("app:hidden?1", server, "%3F"),
        ("app:12#hidden", server, "%23"),
        ("app:hidden", "one:5432,two:5432/shop", "must name one host"),
        ("app:hidden", "one,two/shop", "must name one host"),
        (
            "app:hidden",
            &format!("{closed}/shop"),
            "check that PostgreSQL runs",
        ),
        (
            "app:hidden",
            &format!("{broker}/shop"),
            "the port in DATABASE_URL",
        ),
        (
            &format!("{role}:hidden2"),
            server,
            "check the role and the password",
        ),
        (
            &format!("{role}:hidden"),
            &format!("{server}_typo"),
            "CREATE DATABASE",
        ),
        (&format!("{role}:hidden"), server, "must own the database"),
    ] {
        let mut migrate = Command::new(program(TEMPLATE).await?);
        migrate.env("DATABASE_URL", format!("postgres://{login}@{server}"));
        let output = migrate.arg("migrate").output().await?;
        let error = String::from_utf8(output.stderr)?;
        let is_helpful = error.contains(cure) && !error.contains("hidden");
        assert!(
            !output.status.success() && is_helpful,
            "{login}@{server}: {error}"
        );
    }
    Ok(())
}

#[tokio::test]
async fn a_service_that_cannot_begin_its_work_logs_the_cure() -> anyhow::Result<()> {
    let nats = Nats::start().await?;
    let mistakes = [
        ("NATS_URL", "nats://shop:12/34@localhost", "%2F"),
        ("STREAM_REPLICAS", "3", "STREAM_REPLICAS must be 1"),
        ("MIGRATE", "off", "run this program's migrate command"),
    ];
    for (setting, value, cure) in mistakes {
        let url = new_database("mistakes").await?;
        let settings = [
            ("DATABASE_URL", &*url),
            ("NATS_URL", nats.url()),
            (setting, value),
        ];
        let service = Service::start(TEMPLATE, &settings).await?;
        await_log_line(&service, &[cure]).await;
    }
    Ok(())
}
