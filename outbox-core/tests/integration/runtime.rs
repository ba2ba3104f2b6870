//! The library gives its guarantees by itself, on an application's own pool.

use std::time::Duration;

use outbox_core::db::DbErrorClass;
use outbox_core::{BoxError, Envelope, Repairer, Runtime, RuntimeConfig, Transaction};
use outboxctl::admin;
use serde_json::json;
use sqlx::{ConnectOptions, PgPool};
use test_support::sql::query_value;
use test_support::things::{
    TestOutbox, ThingHappened, WAIT_TIMEOUT, context, drain, replication, run,
};
use test_support::{Proxy, await_rows, eventually, new_database};
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use crate::support::{Inbox, Running, await_blocked};

fn runtime(fixture: &TestOutbox, db: &PgPool) -> (outbox_core::Outbox, Runtime) {
    let outbox = outbox_core::Outbox::new(db.clone());
    let mut config = RuntimeConfig::default();
    config.relay.poll_min = Duration::from_hours(1);
    config.relay.poll_max = Duration::from_hours(1);
    (
        outbox.clone(),
        Runtime::new(outbox, fixture.stream().broker().clone(), config)
            .with_stream(fixture.name.clone()),
    )
}

#[tokio::test]
async fn commits_are_durable_and_wake_the_relay_on_an_asynchronous_pool() {
    let fixture = TestOutbox::new().await;
    run(
        &fixture.db,
        "ALTER TABLE outbox_events ADD CHECK (current_setting('synchronous_commit') = 'on')",
    )
    .await;
    let db = PgPool::connect_lazy_with(
        replication(&fixture.db).options([("synchronous_commit", "off")]),
    );
    run(
        &db,
        "SELECT outbox_append('thing', 'key', 1, 'ThingHappened', '{}')",
    )
    .await;
    let (outbox, runtime) = runtime(&fixture, &db);
    let running = Running::start(runtime);
    for sequence in 2..=4 {
        let mut tx = eventually(WAIT_TIMEOUT, "the outbox is reconciled", async || {
            outbox.begin(&context()).await
        })
        .await;
        tx.append("key", sequence, &ThingHappened(json!({})))
            .unwrap();
        tx.commit().await.unwrap();
        fixture.await_all_published().await;
    }
    running.stop().await;
}

#[tokio::test]
async fn the_runtime_runs_retention_and_reconciliation() {
    let fixture = TestOutbox::new().await;
    let aggregate = Uuid::now_v7();
    fixture.append(aggregate, 1).await;
    drain(&fixture.relay()).await;
    run(&fixture.db, "TRUNCATE outbox_events, outbox_deliveries").await;
    test_support::rows::insert_published(&mut fixture.db.acquire().await.unwrap(), 3, "30 days")
        .await;

    let (outbox, runtime) = runtime(&fixture, &fixture.db);
    let running = Running::start(runtime);
    let mut tx = eventually(WAIT_TIMEOUT, "the outbox is reconciled", async || {
        outbox.begin(&context()).await
    })
    .await;
    tx.append(aggregate, 1, &ThingHappened(json!({}))).unwrap();
    assert_eq!(
        DbErrorClass::of(&tx.commit().await.unwrap_err()),
        Some(DbErrorClass::WriteBarrier)
    );
    let counts = "SELECT count(*), count(*) FILTER (WHERE stream_sequence = 1) AS recovered FROM outbox_deliveries";
    await_rows(&fixture.db, counts, &["1,1"]).await;
    running.stop().await;
}

#[tokio::test]
async fn an_unusable_database_is_refused_with_a_reason() {
    let fixture = TestOutbox::new().await;
    let serializable = PgPool::connect_lazy_with(
        replication(&fixture.db).options([("default_transaction_isolation", "serializable")]),
    );
    let empty = PgPool::connect(&new_database("empty").await.unwrap())
        .await
        .unwrap();
    // No test runs a server that is too old, so a function of the same name reports its version.
    let old_version = "
        CREATE SCHEMA old;
        CREATE FUNCTION old.current_setting(name text) RETURNS text LANGUAGE sql RETURN
            CASE name WHEN 'server_version_num' THEN '140012' WHEN 'server_version' THEN '14.12'
                      ELSE pg_catalog.current_setting(name) END";
    run(&fixture.db, old_version).await;
    let old = PgPool::connect_lazy_with(
        replication(&fixture.db).options([("search_path", "public,old,pg_catalog")]),
    );
    for (db, reason) in [
        (old, "PostgreSQL 14.12, must be 15 or newer"),
        (serializable, "must be read committed"),
        (empty, "the migration 0001 (outbox) has not run"),
    ] {
        let error = runtime(&fixture, &db)
            .1
            .run(CancellationToken::new())
            .await
            .unwrap_err();
        assert!(error.to_string().contains(reason), "{error}");
    }
}

/// The primary is gone without closing its connections, while both connections of the runtime's own
/// pool have a statement in flight. New connections work.
#[tokio::test]
#[ignore = "long drill"]
async fn the_runtime_replaces_its_connections_that_get_no_response() {
    let fixture = TestOutbox::new().await;
    let url = fixture.db.connect_options().to_url_lossy();
    let (url, proxy) = Proxy::of(url.as_str()).await.unwrap();
    let outbox = outbox_core::Outbox::new(PgPool::connect_lazy(&url).unwrap());
    let broker = fixture.stream().broker().clone();
    let runtime = Runtime::new(outbox, broker, RuntimeConfig::default());
    let running = Running::start(runtime.with_stream(fixture.name.clone()));
    let is_compared = "SELECT compared_epoch = database_epoch() FROM outbox_reconciled_epoch";
    await_rows(&fixture.db, is_compared, &["t"]).await;

    let lock = fixture.db.begin_with("BEGIN; LOCK outbox_deliveries").await;
    let blocked = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'";
    await_rows(&fixture.db, blocked, &["2"]).await;
    proxy.blackhole();
    lock.unwrap().rollback().await.unwrap();

    fixture.append(Uuid::now_v7(), 1).await;
    eventually(3 * WAIT_TIMEOUT, "the event is published", async || {
        let published = fixture.count("published_at IS NOT NULL").await;
        (published == 1).ok_or(published)
    })
    .await;
    running.stop().await;
}

#[tokio::test]
async fn migrate_makes_a_database_work_again_after_a_cleaner_has_truncated_it() {
    let fixture = TestOutbox::new().await;
    let tables = "SELECT string_agg(tablename, ', ') FROM pg_tables
                  WHERE schemaname = current_schema() AND tablename <> '_outbox_migrations'";
    let tables: String = query_value(&fixture.db, tables).await;
    run(&fixture.db, &format!("TRUNCATE {tables}")).await;

    outbox_core::migrate(&fixture.db).await.unwrap();

    let (outbox, runtime) = runtime(&fixture, &fixture.db);
    let running = Running::start(runtime);
    let mut tx = eventually(WAIT_TIMEOUT, "the outbox is reconciled", async || {
        outbox.begin(&context()).await
    })
    .await;
    tx.append("key", 1, &ThingHappened(json!({}))).unwrap();
    tx.commit().await.unwrap();
    fixture.await_all_published().await;
    running.stop().await;
}

#[tokio::test]
async fn migrate_inserts_nothing_while_a_restore_is_half_done() {
    let db = &TestOutbox::new().await.db;
    for table in [
        "outbox_stream_epoch",
        "outbox_retention_watermark",
        "outbox_reconciled_epoch",
    ] {
        // `pg_restore` creates the tables first, then their rows, and then their keys.
        let first_half =
            format!("TRUNCATE {table}; ALTER TABLE {table} DROP CONSTRAINT {table}_pkey");
        run(db, &first_half).await;

        outbox_core::migrate(db).await.unwrap_err();

        let second_half = format!(
            "INSERT INTO {table} DEFAULT VALUES; ALTER TABLE {table} ADD PRIMARY KEY (only_row)"
        );
        run(db, &second_half).await;
        outbox_core::migrate(db).await.unwrap();
    }
}

struct Things;

impl Repairer for Things {
    const AGGREGATE: &'static str = "thing";

    async fn repair(&self, _: &mut Transaction, _: &Envelope) -> Result<(), BoxError> {
        Ok(())
    }
}

#[tokio::test]
async fn a_second_stream_or_repairer_is_refused_before_anything_is_recorded() {
    let fixture = TestOutbox::new().await;
    run(&fixture.db, "DELETE FROM outbox_source").await;
    let publisher = || runtime(&fixture, &fixture.db).1;
    for (runtime, reason) in [
        (
            publisher().with_stream(fixture.name.clone()),
            "with_stream is called twice",
        ),
        (
            publisher().with_repairer(Things).with_repairer(Things),
            "two repairers have the aggregate type thing",
        ),
    ] {
        let running = runtime.run(CancellationToken::new());
        let ended = tokio::time::timeout(WAIT_TIMEOUT, running).await;
        let error = ended.expect(reason).unwrap_err();
        assert!(error.to_string().contains(reason), "{error}");
    }
    await_rows(&fixture.db, "SELECT stream FROM outbox_source", &[]).await;
}

#[tokio::test]
async fn a_cancelled_begin_leaves_no_transaction_in_the_pool() {
    let fixture = TestOutbox::new().await;
    let db = sqlx::postgres::PgPoolOptions::new()
        .max_connections(1)
        .connect_lazy_with(replication(&fixture.db));
    let outbox = outbox_core::Outbox::new(db.clone());
    let lock = fixture
        .db
        .begin_with("BEGIN; LOCK recovered_events")
        .await
        .unwrap();
    let context = context();
    tokio::select! {
        _ = outbox.begin(&context) => panic!("the write barrier reads the locked table"),
        () = await_blocked(&fixture, "BEGIN is in flight") => {}
    }
    lock.rollback().await.unwrap();
    run(
        &db,
        "SELECT outbox_append('thing', 'key', 1, 'ThingHappened', '{}')",
    )
    .await;
    assert_eq!(fixture.count("true").await, 1);
}

#[tokio::test]
async fn an_operator_sees_a_service_that_only_consumes() {
    let producer = TestOutbox::new().await;
    producer
        .append_payload(Uuid::now_v7(), 1, json!("reject_when_applied"))
        .await;
    drain(&producer.relay()).await;
    let inbox = Inbox::subscribed_to(&producer).await;
    let running = inbox.run(|_| ()).await;
    let operator = admin::Operator::new(inbox.db.clone(), "DATABASE_URL", "test");
    let status =
        eventually(
            WAIT_TIMEOUT,
            "the status has the dead letter",
            async || match admin::status(&operator).await {
                Ok(status) if status.dead_letters == 1 => Ok(status),
                other => Err(format!("{other:?}")),
            },
        )
        .await;
    assert_eq!((&*status.service, status.stream), ("test-service", None));
    running.stop().await;
}

#[tokio::test]
async fn a_connection_with_any_name_gets_its_replies() {
    let nats = test_support::Nats::shared().await.unwrap();
    for name in ["web UI", "", "shop.", "*", "a\r\nb", "café"] {
        let broker = outbox_core::Broker::connect(nats.url(), name)
            .await
            .unwrap();
        broker.connected().await.unwrap();
        let error = broker.stream("MISSING").await.unwrap_err().to_string();
        assert_eq!(error, "stream MISSING does not exist", "{name:?}");
    }
}
