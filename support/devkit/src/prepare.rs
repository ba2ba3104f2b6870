//! `cargo dev sqlx`: the `.sqlx` folders, which builds without a database read.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::time::SystemTime;

use anyhow::{Context, ensure};
use sqlx::migrate::Migrator;
use sqlx::{Connection, PgConnection};
use test_support::terminal::step;
use test_support::{Postgres, TEMPLATE, cargo, service_folder, services, workspace};

use crate::library::has_template;

/// The description of each query, by the name of its file.
type Queries = BTreeMap<OsString, Vec<u8>>;

/// Writes the `.sqlx` folder of each service, or checks that the folder is up to date.
pub async fn prepare_sqlx(check: bool) -> anyhow::Result<()> {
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

        let queries = describe_queries(&service, &database).await?;
        let cache = workspace().join(service_folder(&service)).join(".sqlx");
        if queries != read(&cache)? {
            ensure!(
                !check,
                "the .sqlx folder of {service} is not up to date: run `cargo dev sqlx`"
            );
            replace(&cache, &queries)?;
        }
    }
    Ok(())
}

/// Builds the service against its database. With `SQLX_OFFLINE_DIR`, each of sqlx's macros writes
/// what the database has said about its query into that folder.
async fn describe_queries(service: &str, database: &str) -> anyhow::Result<Queries> {
    // A macro runs only if cargo compiles its crate, and cargo does not watch these variables.
    let sources = workspace().join(service_folder(service)).join("src");
    for root in [sources.join("lib.rs"), sources.join("main.rs")] {
        if root.exists() {
            File::open(root)?.set_modified(SystemTime::now())?;
        }
    }
    let output = tempfile::tempdir()?;
    // With the package `dev`, this is a part of the tests' build, so no dependency compiles again.
    let status = cargo()
        .args([
            "build",
            "--lib",
            "--bins",
            "--tests",
            "--package=dev",
            "--package",
            service,
        ])
        .current_dir(workspace())
        .env("DATABASE_URL", database)
        .env("SQLX_OFFLINE", "false")
        .env("SQLX_OFFLINE_DIR", output.path())
        .status()
        .await
        .context("running cargo")?;
    ensure!(
        status.success(),
        "{service} does not compile, so its .sqlx folder is unchanged"
    );
    Ok(read(output.path())?)
}

fn read(folder: &Path) -> io::Result<Queries> {
    let mut queries = Queries::new();
    if folder.exists() {
        for entry in fs::read_dir(folder)? {
            let entry = entry?;
            queries.insert(entry.file_name(), fs::read(entry.path())?);
        }
    }
    Ok(queries)
}

fn replace(folder: &Path, queries: &Queries) -> io::Result<()> {
    if folder.exists() {
        fs::remove_dir_all(folder)?;
    }
    fs::create_dir(folder)?;
    queries
        .iter()
        .try_for_each(|(name, text)| fs::write(folder.join(name), text))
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
