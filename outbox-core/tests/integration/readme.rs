//! The helper for tests that the README of this crate tells its readers to copy.

use futures::future::try_join_all;
use outbox_core::{Broker, EventContext, Outbox, Runtime, RuntimeConfig, StreamSpec};
use serde_json::json;
use sqlx::PgPool;
use sqlx::postgres::PgPoolOptions;
use test_support::things::{ThingHappened, context};
use test_support::{Nats, await_rows, new_database};
use tokio_util::sync::CancellationToken;

/// Runs `test` beside a runtime that has a new stream. `#[sqlx::test]` creates an empty database for
/// each run, but the broker keeps its streams. With the stream of an earlier run, writes would fail
/// with "the database has lost published changes".
///
/// Pass the pool from sqlx as `db`. If your runtime also consumes, name the stream of each
/// subscription in the same way. The streams stay on the broker, so use one that you can throw away.
/// This function needs the crate uuid with the feature `v7`.
async fn with_runtime(
    db: sqlx::PgPool,
    nats_url: &str,
    test: impl AsyncFnOnce(&Outbox) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    outbox_core::migrate(&db).await?;
    let id = uuid::Uuid::now_v7().simple();
    let parcels = StreamSpec {
        name: format!("PARCELS_{id}"),
        subject_prefix: format!("parcels_{id}"),
        source: "/shipping".into(),
    };
    // All of sqlx's test pools share 20 connections, so a pool of the runtime's own may get none.
    let mut config = RuntimeConfig::default();
    config.background_pool = Some(db.clone());
    let outbox = Outbox::new(db);
    let broker = Broker::connect(nats_url, "shipping").await?;
    let runtime = Runtime::new(outbox.clone(), broker, config);
    let shutdown = CancellationToken::new();
    let running = tokio::spawn(runtime.with_stream(parcels).run(shutdown.clone()));
    // Wait until the outbox takes writes. Until then, it lets only eight calls of `begin` wait.
    for _ in 0..10 {
        if outbox.begin(&EventContext::new("start")).await.is_ok() {
            break;
        }
    }
    let result = test(&outbox).await;
    // sqlx drops the database after the test, so the runtime must have ended by then.
    shutdown.cancel();
    running.await??;
    result
}

#[tokio::test]
async fn a_test_with_a_runtime_passes_again_on_a_new_database() -> anyhow::Result<()> {
    let nats = Nats::shared().await?;
    for _ in 0..2 {
        let db = PgPool::connect(&new_database("readme").await?).await?;
        with_runtime(db.clone(), nats.url(), async |outbox| {
            let mut tx = outbox.begin(&context()).await?;
            tx.append(1, 1, &ThingHappened(json!({})))?;
            tx.commit().await?;
            let published = "SELECT published_at IS NOT NULL FROM outbox_deliveries";
            await_rows(&db, published, &["t"]).await;
            Ok(())
        })
        .await?;
    }
    Ok(())
}

/// Each pool of `#[sqlx::test]` borrows its connections from one parent pool, and keeps them. Here
/// the test's own pool has borrowed the last ones, as happens when a dozen tests run at once.
#[tokio::test]
async fn a_test_can_begin_with_twenty_requests_when_sqlx_has_no_connection_to_spare()
-> anyhow::Result<()> {
    const CONNECTIONS: u32 = 5;
    let url = new_database("readme").await?;
    let options = PgPoolOptions::new().max_connections(CONNECTIONS);
    let parent = options.clone().connect_lazy(&url)?;
    let db = options.parent(parent).connect_lazy(&url)?;
    try_join_all((0..CONNECTIONS).map(|_| db.acquire())).await?;

    with_runtime(db.clone(), Nats::shared().await?.url(), async |outbox| {
        try_join_all((0..20).map(async |key| {
            let mut tx = outbox.begin(&context()).await?;
            tx.append(key, 1, &ThingHappened(json!({})))?;
            tx.commit().await
        }))
        .await?;
        let published = "SELECT count(published_at) FROM outbox_deliveries";
        await_rows(&db, published, &["20"]).await;
        Ok(())
    })
    .await
}
