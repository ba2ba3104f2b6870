//! A process asks who else serves its names before it uses the broker.

use std::time::Duration;

use outbox_core::telemetry::Health;
use outbox_core::{Broker, Outbox, Runtime, RuntimeConfig, admin};
use sqlx::PgPool;
use test_support::things::{TestOutbox, WAIT_TIMEOUT, database, replication, run};
use test_support::{Nats, Postgres, Proxy, await_rows, eventually};
use uuid::Uuid;

use crate::support::Running;

const COPIED_DATABASE: &str = "copied database";
const OPEN_INCIDENTS: &str = "SELECT kind FROM data_loss_incidents WHERE resolved_at IS NULL";
const PUBLISHED: &str =
    "SELECT count(published_at) FROM outbox_deliveries WHERE aggregate_id = 'key'";

/// A process that publishes the outbox in `db` to the stream of `fixture`.
fn start(fixture: &TestOutbox, db: &PgPool) -> (Running, Health) {
    let health = Health::default();
    let outbox = Outbox::new(db.clone()).with_telemetry(health.clone(), Default::default());
    let broker = fixture.stream().broker().clone();
    let runtime = Runtime::new(outbox, broker, RuntimeConfig::default());
    (
        Running::start(runtime.publish(fixture.name.clone())),
        health,
    )
}

/// Starts the original, and waits until it serves.
async fn start_original(fixture: &TestOutbox, db: &PgPool) -> Running {
    let (running, _) = start(fixture, db);
    fixture.append(Uuid::now_v7(), 1).await;
    fixture.await_all_published().await;
    running
}

/// Another database, with one event to publish.
async fn newcomer() -> PgPool {
    let db = database(Postgres::shared().await.unwrap()).await;
    run(
        &db,
        "SELECT outbox_append('thing', 'key', 1, 'ThingHappened', '{}')",
    )
    .await;
    db
}

async fn await_refusal(health: &Health) {
    eventually(WAIT_TIMEOUT, "the database is refused", async || {
        let reasons = health.reasons();
        reasons
            .contains_key(COPIED_DATABASE)
            .then_some(())
            .ok_or(reasons)
    })
    .await;
}

#[tokio::test]
async fn a_refusal_outlasts_the_silence_of_the_original_until_an_operator_decides() {
    let fixture = TestOutbox::new().await;
    let original = start_original(&fixture, &fixture.db).await;
    let db = newcomer().await;
    let (copy, health) = start(&fixture, &db);
    await_refusal(&health).await;
    copy.stop().await;
    original.stop().await;

    let (copy, health) = start(&fixture, &db);
    await_refusal(&health).await;
    await_rows(&db, PUBLISHED, &["0"]).await;
    assert_eq!(fixture.published().await.len(), 1);

    let operator = admin::Operator::new(db.clone(), "test", "test");
    admin::resolve_incidents(&operator, "database_copied", admin::DryRun::No)
        .await
        .unwrap();
    await_rows(&db, PUBLISHED, &["1"]).await;
    assert!(!health.is_failing(COPIED_DATABASE));
    copy.stop().await;
}

/// For a moment, the old instance still uses the old primary, which takes writes.
#[tokio::test]
async fn a_refusal_ends_when_the_running_instances_move_to_the_same_database() {
    let fixture = TestOutbox::new().await;
    let old_pool = sqlx::postgres::PgPoolOptions::new()
        .max_lifetime(Duration::from_millis(500))
        .connect_lazy_with(replication(&fixture.db));
    let old = start_original(&fixture, &old_pool).await;
    let db = newcomer().await;
    let (new, health) = start(&fixture, &db);
    await_refusal(&health).await;

    old_pool.set_connect_options(replication(&db));
    eventually(WAIT_TIMEOUT, "the new instance is admitted", async || {
        (!health.is_failing(COPIED_DATABASE))
            .then_some(())
            .ok_or(())
    })
    .await;
    let refusals = format!("{OPEN_INCIDENTS} AND kind = 'database_copied'");
    await_rows(&db, &refusals, &[]).await;
    old.stop().await;
    new.stop().await;
}

async fn await_waiting(health: &Health) {
    eventually(WAIT_TIMEOUT, "the newcomer waits", async || {
        let reasons = health.reasons();
        let is_waiting = reasons
            .values()
            .any(|reason| reason.contains("this process waits until"));
        is_waiting.then_some(()).ok_or(reasons)
    })
    .await;
}

/// The old database may be down for a moment, or replaced for good.
#[tokio::test]
#[ignore = "long drill"]
async fn another_database_waits_for_an_instance_that_has_lost_its_own() {
    let fixture = TestOutbox::new().await;
    let old = start_original(&fixture, &fixture.db).await;
    fixture.db.close().await;
    let db = newcomer().await;
    let (new, health) = start(&fixture, &db);
    await_waiting(&health).await;
    await_rows(&db, PUBLISHED, &["0"]).await;

    old.stop().await;
    await_rows(&db, PUBLISHED, &["1"]).await;
    new.stop().await;
}

#[tokio::test]
async fn an_instance_that_has_not_found_the_new_primary_keeps_nobody_away() {
    let postgres = Postgres::start().await.unwrap();
    let fixture = TestOutbox::at(&postgres, Nats::shared().await.unwrap()).await;
    let stuck = PgPool::connect_lazy_with(replication(&fixture.db));
    let old = start_original(&fixture, &stuck).await;
    stuck.close().await;
    postgres.stop().await.unwrap();
    postgres.restart().await.unwrap();

    let (new, _) = start(&fixture, &fixture.db);
    let append = "SELECT outbox_append('thing', 'key', 1, 'ThingHappened', '{}')";
    run(&fixture.db, append).await;
    await_rows(&fixture.db, PUBLISHED, &["1"]).await;
    old.stop().await;
    new.stop().await;
}

#[tokio::test]
async fn a_copy_that_reconnects_first_gives_the_original_time_to_reconnect() {
    let nats = Nats::start().await.unwrap();
    let fixture = TestOutbox::on(&nats).await;
    let run_through_proxy = async |db: &PgPool, is_down| {
        let (url, proxy) = Proxy::of(nats.url()).await.unwrap();
        proxy.refuse(is_down);
        let broker = Broker::connect(&url, "things").await.unwrap();
        let health = Health::default();
        let outbox = Outbox::new(db.clone()).with_telemetry(health.clone(), Default::default());
        let runtime = Runtime::new(outbox, broker, RuntimeConfig::default());
        (
            Running::start(runtime.publish(fixture.name.clone())),
            health,
            proxy,
        )
    };
    let (original, _, to_original) = run_through_proxy(&fixture.db, false).await;
    fixture.append(Uuid::now_v7(), 1).await;
    fixture.await_all_published().await;
    to_original.refuse(true);
    to_original.cut();
    let db = newcomer().await;
    let (copy, health, to_copy) = run_through_proxy(&db, true).await;
    eventually(WAIT_TIMEOUT, "the copy has no broker", async || {
        health.is_failing("other instances").then_some(()).ok_or(())
    })
    .await;

    to_copy.refuse(false);
    await_waiting(&health).await;
    await_rows(&db, PUBLISHED, &["0"]).await;
    copy.stop().await;
    original.stop().await;
}

/// Staging has run for months on a broker of its own, and now gets production's URL.
#[tokio::test]
#[ignore = "long drill"]
async fn having_served_on_another_broker_proves_nothing() {
    let [production, staging] = [TestOutbox::new().await, TestOutbox::new().await];
    let original = start_original(&production, &production.db).await;
    let elsewhere = start_original(&staging, &staging.db).await;
    await_rows(
        &staging.db,
        "SELECT max(sequence) FROM stream_checkpoints",
        &["1"],
    )
    .await;
    elsewhere.stop().await;
    let same_name = format!(
        "UPDATE stream_checkpoints SET stream = '{}'",
        production.name.name
    );
    run(&staging.db, &same_name).await;

    let (copy, health) = start(&production, &staging.db);
    await_refusal(&health).await;
    copy.stop().await;
    original.stop().await;
}
