//! Follows "Keep the tables in a schema of their own" in this crate's README, which quotes `connect`.

use outbox_core::Outbox;
use serde_json::json;
use sqlx::migrate::Migrator;
use sqlx::postgres::PgConnectOptions;
use sqlx::{Connection, PgConnection, PgPool};
use test_support::things::{ThingHappened, context, run};
use test_support::{await_rows, new_database, private_folder};

/// Call this as `connect(url, &sqlx::migrate!())`, and use the pool for everything else.
async fn connect(url: &str, your_migrations: &Migrator) -> anyhow::Result<PgPool> {
    let usual: PgConnectOptions = url.parse()?;
    let mut connection = PgConnection::connect_with(&usual).await?;
    your_migrations.run(&mut connection).await?;
    sqlx::query("CREATE SCHEMA IF NOT EXISTS outbox")
        .execute(&mut connection)
        .await?;
    connection.close().await?;

    let db = PgPool::connect_with(usual.options([("search_path", "outbox,public")])).await?;
    outbox_core::migrate(&db).await?;
    Ok(db)
}

#[tokio::test]
async fn an_application_that_follows_the_error_for_a_taken_name_keeps_its_rows()
-> anyhow::Result<()> {
    let url = new_database("bank").await?;
    let usual = PgPool::connect(&url).await?;
    let folder = private_folder("migrations")?;
    let tables = "CREATE TABLE accounts (balance int); CREATE TABLE dead_letters ()";
    std::fs::write(folder.path().join("1_accounts.sql"), tables)?;
    Migrator::new(folder.path()).await?.run(&usual).await?;
    run(&usual, "INSERT INTO accounts VALUES (1000)").await;

    let error = outbox_core::migrate(&usual).await.unwrap_err().to_string();
    let heading = error.split('"').nth(1).expect("the error names a section");
    assert!(include_str!("../../README.md").contains(&format!("# {heading}\n")));

    // The application starts with the library, and later again with one more migration.
    connect(&url, &Migrator::new(folder.path()).await?).await?;
    std::fs::write(folder.path().join("2_cards.sql"), "CREATE TABLE cards ()")?;
    let db = connect(&url, &Migrator::new(folder.path()).await?).await?;
    let mut tx = Outbox::new(db).begin(&context()).await?;
    sqlx::query("UPDATE accounts SET balance = balance + 10")
        .execute(&mut *tx)
        .await?;
    tx.append_next(1, &ThingHappened(json!({}))).await?;
    tx.commit().await?;

    await_rows(&usual, "SELECT balance FROM public.accounts", &["1010"]).await;
    await_rows(&usual, "SELECT count(*) FROM public.cards", &["0"]).await;
    await_rows(&usual, "SELECT count(*) FROM outbox.outbox_events", &["1"]).await;
    Ok(())
}

#[tokio::test]
async fn an_application_that_migrates_on_the_librarys_pool_does_not_start() -> anyhow::Result<()> {
    let url = new_database("bank").await?;
    let folder = private_folder("migrations")?;
    let table = "CREATE TABLE accounts (balance int)";
    std::fs::write(folder.path().join("1_accounts.sql"), table)?;
    let migrations = Migrator::new(folder.path()).await?;
    let db = connect(&url, &migrations).await?;

    migrations.run(&db).await?;

    let error = outbox_core::migrate(&db).await.unwrap_err().to_string();
    let cause = "outbox.accounts hides public.accounts";
    assert!(error.contains(cause), "{error}");
    let rename = "ALTER TABLE outbox.accounts RENAME TO copied_accounts;
                  ALTER TABLE outbox._sqlx_migrations RENAME TO copied_migrations";
    run(&db, rename).await;
    Ok(outbox_core::migrate(&db).await?)
}

#[tokio::test]
async fn another_application_may_have_a_table_of_the_same_name() -> anyhow::Result<()> {
    let url = new_database("shared").await?;
    let folder = private_folder("migrations")?;
    let path = folder.path().join("1_orders.sql");
    std::fs::write(&path, "CREATE TABLE orders (theirs int)")?;
    let db = connect(&url, &Migrator::new(folder.path()).await?).await?;

    std::fs::write(&path, "CREATE TABLE orders (ours int)")?;
    Migrator::new(folder.path()).await?.run(&db).await?;

    Ok(outbox_core::migrate(&db).await?)
}
