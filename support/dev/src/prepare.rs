//! `cargo dev sqlx`: the `.sqlx` folders, which builds without a database read.

use std::path::Path;

use anyhow::{Context, ensure};
use sqlx::{AssertSqlSafe, Connection, PgConnection};
use test_support::terminal::step;
use test_support::{Postgres, TEMPLATE, cargo, service_folder, services, workspace};

/// Writes the folder of each service and of the template, or checks that it is up to date.
pub async fn prepare_sqlx(check: bool) -> anyhow::Result<()> {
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
        let status = prepare
            .status()
            .await
            .context("cargo sqlx (cargo install sqlx-cli)")?;
        ensure!(
            status.success(),
            "the .sqlx folder of {service} is not up to date"
        );
    }
    Ok(())
}

async fn apply(folder: &Path, database: &str) -> anyhow::Result<()> {
    let entries = folder
        .read_dir()
        .with_context(|| folder.display().to_string())?;
    let mut files = entries
        .map(|entry| Ok(entry?.path()))
        .collect::<std::io::Result<Vec<_>>>()?;
    files.sort();
    let mut connection = PgConnection::connect(database).await?;
    for file in files {
        let sql = std::fs::read_to_string(&file)?;
        sqlx::raw_sql(AssertSqlSafe(sql))
            .execute(&mut connection)
            .await
            .with_context(|| file.display().to_string())?;
    }
    Ok(())
}
