//! `cargo dev sqlx`: the `.sqlx` folders, which builds without a database read.

use std::path::Path;

use anyhow::{Context, ensure};
use sqlx::migrate::Migrator;
use sqlx::{Connection, PgConnection};
use test_support::terminal::step;
use test_support::{Postgres, TEMPLATE, cargo, service_folder, services, workspace};

/// Writes the folder of each service and of the template, or checks that it is up to date.
pub async fn prepare_sqlx(check: bool) -> anyhow::Result<()> {
    ensure_sqlx_cli().await?;
    let postgres = step("PostgreSQL", Postgres::get()).await?;
    for service in services()?.into_iter().chain([TEMPLATE.to_owned()]) {
        let database = postgres.create_database("sqlx").await?;
        // Not by the service's own migrate command: it may not build before its folder is written.
        for migrations in ["outbox", &service] {
            apply(&workspace().join("migrations").join(migrations), &database).await?;
        }
        let mut prepare = cargo();
        prepare
            .args(["sqlx", "prepare"])
            .args(check.then_some("--check"));
        // With the dev-dependencies, this shares its build with clippy.
        prepare.args(["--", "--all-targets"]);
        prepare
            .current_dir(workspace().join(service_folder(&service)))
            .env("DATABASE_URL", database);
        let status = prepare.status().await.context("running cargo sqlx")?;
        ensure!(
            status.success(),
            "the .sqlx folder of {service} is not up to date"
        );
    }
    Ok(())
}

/// Runs the migrations of `folder` in the order of their numbers, as the service will.
async fn apply(folder: &Path, database: &str) -> anyhow::Result<()> {
    let migrations = Migrator::new(folder).await;
    let migrations = migrations.with_context(|| folder.display().to_string())?;
    let mut connection = PgConnection::connect(database).await?;
    for migration in migrations.iter() {
        if migration.migration_type.is_up_migration() {
            sqlx::raw_sql(migration.sql.clone())
                .execute(&mut connection)
                .await
                .with_context(|| {
                    format!("migration {} in {}", migration.version, folder.display())
                })?;
        }
    }
    Ok(())
}

/// Without this check, a missing sqlx-cli would look like query data that is out of date.
async fn ensure_sqlx_cli() -> anyhow::Result<()> {
    let version = cargo().args(["sqlx", "--version"]).output().await?;
    ensure!(
        version.status.success(),
        "sqlx-cli is missing: cargo install sqlx-cli --no-default-features --features postgres"
    );
    Ok(())
}
