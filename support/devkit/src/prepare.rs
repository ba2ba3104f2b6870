//! `cargo dev sqlx`: the `.sqlx` folders, which builds without a database read.

use anyhow::{Context, ensure};
use sqlx::migrate::Migrator;
use sqlx::{Connection, PgConnection};
use test_support::terminal::step;
use test_support::{Postgres, TEMPLATE, cargo, service_folder, services, workspace};

use crate::library::has_template;

/// Writes the `.sqlx` folder of each service, or checks that the folder is up to date.
pub async fn prepare_sqlx(check: bool) -> anyhow::Result<()> {
    ensure_sqlx_cli().await?;
    let postgres = step("PostgreSQL", Postgres::get()).await?;
    let mut services = services()?;
    if has_template() {
        services.push(TEMPLATE.to_owned());
    }
    for service in services {
        let database = postgres.create_database("sqlx").await?;
        // Not by the service's own migrate command: it may not build before its folder is written.
        apply(&outbox_core::db::migrations(), &database).await?;
        let folder = workspace().join("migrations").join(&service);
        let migrate = async { apply(&Migrator::new(&*folder).await?, &database).await };
        migrate
            .await
            .with_context(|| folder.display().to_string())?;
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

/// Runs the migrations in the order of their numbers, as the service will.
async fn apply(migrations: &Migrator, database: &str) -> anyhow::Result<()> {
    let mut connection = PgConnection::connect(database).await?;
    for migration in migrations.iter() {
        if migration.migration_type.is_up_migration() {
            sqlx::raw_sql(migration.sql.clone())
                .execute(&mut connection)
                .await
                .with_context(|| format!("migration {}", migration.version))?;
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
