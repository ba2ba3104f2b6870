//! Restoring a backup discards later writes.

use sqlx::{Connection, PgConnection};
use test_support::{Nats, Postgres};

async fn last_sequence(nats: &Nats) -> anyhow::Result<u64> {
    Ok(nats
        .jetstream()
        .await?
        .get_stream("THINGS")
        .await?
        .info()
        .await?
        .state
        .last_sequence)
}

async fn publish(nats: &Nats) -> anyhow::Result<()> {
    nats.jetstream()
        .await?
        .publish("things.x", "thing".into())
        .await?
        .await?;
    Ok(())
}

#[tokio::test]
async fn a_broker_loses_what_came_after_the_copy_and_then_everything() -> anyhow::Result<()> {
    let nats = Nats::start().await?;
    let config = async_nats::jetstream::stream::Config {
        name: "THINGS".to_owned(),
        subjects: vec!["things.*".to_owned()],
        ..Default::default()
    };
    nats.jetstream().await?.create_stream(config).await?;
    publish(&nats).await?;
    let copy = nats.save_store().await?;
    publish(&nats).await?;
    assert_eq!(last_sequence(&nats).await?, 2);
    for _ in 0..2 {
        nats.restore_store(&copy).await?;
        assert_eq!(last_sequence(&nats).await?, 1);
        publish(&nats).await?;
    }
    nats.empty_store().await?;
    assert!(
        nats.jetstream().await?.get_stream("THINGS").await.is_err(),
        "no stream is left"
    );
    Ok(())
}

#[tokio::test]
async fn a_database_loses_what_came_after_the_backup() -> anyhow::Result<()> {
    let postgres = Postgres::start().await?;
    let url = postgres.create_database("things").await?;
    let execute = async |sql: &'static str| -> anyhow::Result<()> {
        sqlx::query(sql)
            .execute(&mut PgConnection::connect(&url).await?)
            .await?;
        Ok(())
    };
    execute("CREATE TABLE things AS SELECT 1 AS thing").await?;
    // In use, as by a service that runs.
    let mut used = PgConnection::connect(&url).await?;
    let backup = postgres.save_database(&url).await?;
    assert!(used.ping().await.is_err(), "its connections are cut");
    for _ in 0..2 {
        execute("INSERT INTO things VALUES (2)").await?;
        let mut used = PgConnection::connect(&url).await?;
        postgres.restore_database(&backup).await?;
        assert!(used.ping().await.is_err(), "its connections are cut");
        let mut restored = PgConnection::connect(&url).await?;
        let things: Vec<i32> = sqlx::query_scalar("SELECT thing FROM things")
            .fetch_all(&mut restored)
            .await?;
        assert_eq!(things, [1]);
    }
    Ok(())
}
