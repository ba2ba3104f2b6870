//! The helper for tests that the README of this crate quotes.

use outbox_core::{Broker, Outbox, Runtime, RuntimeConfig, StreamSpec};
use serde_json::json;
use sqlx::PgPool;
use test_support::things::{ThingHappened, WAIT_TIMEOUT, context};
use test_support::{Nats, await_rows, eventually, new_database};
use tokio_util::sync::CancellationToken;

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
    let outbox = Outbox::new(db);
    let broker = Broker::connect(nats_url, "shipping").await?;
    let runtime = Runtime::new(outbox.clone(), broker, RuntimeConfig::default());
    let shutdown = CancellationToken::new();
    let running = tokio::spawn(runtime.with_stream(parcels).run(shutdown.clone()));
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
            let mut tx = eventually(WAIT_TIMEOUT, "the outbox is reconciled", async || {
                outbox.begin(&context()).await
            })
            .await;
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
