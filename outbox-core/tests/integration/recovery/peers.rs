//! A process asks who else serves its names before it uses the broker.

use std::assert_matches;
use std::time::Duration;

use futures::StreamExt;
use outbox_core::db::DbErrorClass;
use outbox_core::recovery::SECOND_DATABASE;
use outbox_core::telemetry::Health;
use outbox_core::timeouts::schedule;
use outbox_core::{Broker, Error, Outbox, Runtime, RuntimeConfig, WriteRefusal};
use serde_json::json;
use sqlx::PgPool;
use sqlx::postgres::PgPoolOptions;
use test_support::things::{
    TestOutbox, ThingHappened, WAIT_TIMEOUT, context, database, replication, run,
};
use test_support::{Nats, Postgres, Proxy, await_rows, eventually};
use uuid::Uuid;

use crate::support::{Inbox, Running, deliver, message, quick};

const INCIDENTS: &str = "SELECT kind FROM data_loss_incidents";
const PUBLISHED: &str =
    "SELECT count(published_at) FROM outbox_deliveries WHERE aggregate_id = 'key'";

/// A process that publishes the outbox in `db` to the stream of `fixture`.
fn start(fixture: &TestOutbox, db: &PgPool) -> (Running, Health) {
    let health = Health::default();
    let outbox = Outbox::new(db.clone()).with_telemetry(health.clone(), Default::default());
    let broker = fixture.stream().broker().clone();
    let runtime = Runtime::new(outbox, broker, RuntimeConfig::default());
    (
        Running::start(runtime.with_stream(fixture.name.clone())),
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

/// A pool whose server you can change with `set_connect_options`.
fn movable_pool(db: &PgPool) -> PgPool {
    PgPoolOptions::new()
        .max_lifetime(Duration::from_millis(500))
        .connect_lazy_with(replication(db))
}

fn is_refused(health: &Health) -> bool {
    let reason = health.reasons().remove(SECOND_DATABASE);
    reason.is_some_and(|reason| reason.contains("use another database"))
}

async fn await_refusal(health: &Health) {
    eventually(WAIT_TIMEOUT, "the database is refused", async || {
        is_refused(health).ok_or(health.reasons())
    })
    .await;
}

#[tokio::test]
async fn a_second_database_does_no_work_until_the_other_instances_have_stopped() {
    let producer = TestOutbox::new().await;
    let production = Inbox::subscribed_to(&producer).await;
    let original = production.run(|_| ()).await;
    await_rows(
        &production.db,
        "SELECT sequence FROM stream_checkpoints",
        &["0"],
    )
    .await;

    // The copy has a parked event and a timeout, and both are due.
    let copy = Inbox::subscribed_to(&producer).await;
    copy.set_dependency_down(true);
    let event = message(Uuid::now_v7(), 1, "apply");
    deliver(&copy.consumer(), &[event]).await;
    copy.set_dependency_down(false);
    let outbox =
        Outbox::new(copy.db.clone()).with_telemetry(copy.health.clone(), Default::default());
    let mut tx = outbox.begin(&context()).await.unwrap();
    let timeout = ThingHappened(json!("apply"));
    schedule(&mut tx, Uuid::now_v7(), Duration::ZERO, &timeout)
        .await
        .unwrap();
    tx.commit().await.unwrap();

    let mut config = RuntimeConfig::default();
    config.consumer = quick(|_| ());
    let runtime = Runtime::new(outbox.clone(), producer.stream().broker().clone(), config)
        .with_consumer(copy.subscription.clone(), copy.handlers())
        .with_timeouts(copy.handlers());
    let running = Running::start(runtime);
    await_refusal(&copy.health).await;
    let refused = outbox.begin(&context()).await.unwrap_err();
    assert_matches!(refused, Error::Refused(WriteRefusal::SecondDatabase));
    assert_eq!(DbErrorClass::of(&refused), Some(DbErrorClass::WriteBarrier));
    assert_eq!(copy.calls(), 1, "only the call that has parked the event");

    original.stop().await;
    copy.await_effects(&["1", "1"]).await;
    assert!(!copy.health.is_failing(SECOND_DATABASE));
    await_rows(&copy.db, INCIDENTS, &[]).await;
    running.stop().await;
}

/// For a moment, the old instance still uses the old primary, which takes writes.
#[tokio::test]
async fn a_refusal_ends_when_the_running_instances_move_to_the_same_database() {
    let fixture = TestOutbox::new().await;
    let old_pool = movable_pool(&fixture.db);
    let old = start_original(&fixture, &old_pool).await;
    let db = newcomer().await;
    let (new, health) = start(&fixture, &db);
    await_refusal(&health).await;
    await_rows(&db, PUBLISHED, &["0"]).await;

    old_pool.set_connect_options(replication(&db));
    eventually(WAIT_TIMEOUT, "the new instance is admitted", async || {
        (!is_refused(&health)).ok_or(())
    })
    .await;
    old.stop().await;
    new.stop().await;
}

/// A major upgrade, with a relay that somebody has left running.
#[tokio::test]
async fn an_instance_of_a_closed_database_keeps_nobody_away() {
    let fixture = TestOutbox::new().await;
    let old = start_original(&fixture, &fixture.db).await;
    fixture.db.close().await;
    let db = newcomer().await;
    let (new, _) = start(&fixture, &db);
    await_rows(&db, PUBLISHED, &["1"]).await;
    old.stop().await;
    new.stop().await;
}

/// A blue/green switch, in which the new instance has even started too early.
#[tokio::test]
#[ignore = "long drill"]
async fn an_instance_of_a_read_only_database_keeps_nobody_away() {
    let fixture = TestOutbox::new().await;
    let old_pool = movable_pool(&fixture.db);
    let old = start_original(&fixture, &old_pool).await;
    let db = newcomer().await;
    let (new, health) = start(&fixture, &db);
    await_refusal(&health).await;

    let read_only = [("default_transaction_read_only", "on")];
    old_pool.set_connect_options(replication(&fixture.db).options(read_only));
    await_rows(&db, PUBLISHED, &["1"]).await;
    old.stop().await;
    new.stop().await;
}

#[tokio::test]
#[ignore = "long drill"]
async fn waiting_copies_stay_away_while_the_database_of_the_original_is_down() {
    let postgres = Postgres::start().await.unwrap();
    let fixture = TestOutbox::at(&postgres, Nats::shared().await.unwrap()).await;
    let original = start_original(&fixture, &fixture.db).await;
    let db = newcomer().await;
    let copies = [(); 4].map(|()| start(&fixture, &db));
    for (_, health) in &copies {
        await_refusal(health).await;
    }

    postgres.stop().await.unwrap();
    // Five questions of each copy take longer than a copy would wait in silence.
    let subject = format!("_PEERS.{}.*", fixture.name.name);
    let questions = fixture.jetstream.client().subscribe(subject).await.unwrap();
    let asked = tokio::time::timeout(WAIT_TIMEOUT, questions.take(20).count()).await;
    assert_eq!(asked, Ok(20), "the copies keep asking");
    await_rows(&db, PUBLISHED, &["0"]).await;
    for (copy, health) in copies {
        assert!(is_refused(&health));
        copy.stop().await;
    }
    postgres.restart().await.unwrap();
    original.stop().await;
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
            Running::start(runtime.with_stream(fixture.name.clone())),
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
        health.is_failing("other instances").ok_or(())
    })
    .await;

    let subject = format!("_PEERS.{}.*", fixture.name.name);
    let mut questions = fixture.jetstream.client().subscribe(subject).await.unwrap();
    to_copy.refuse(false);
    // A copy that had trusted the first silence would not ask again.
    for _ in 0..2 {
        let question = tokio::time::timeout(WAIT_TIMEOUT, questions.next()).await;
        question.expect("the copy asks");
    }
    await_rows(&db, PUBLISHED, &["0"]).await;
    copy.stop().await;
    original.stop().await;
}
