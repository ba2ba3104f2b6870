//! What may be written in a new database epoch, and when everything may be written again.

use std::assert_matches;

use outbox_core::db::DbErrorClass;
use outbox_core::internal::{Check, OutboxCheck, read_database_epoch};
use outbox_core::telemetry::Health;
use outbox_core::{Error, Outbox, Runtime, RuntimeConfig, WriteRefusal};
use serde_json::json;
use sqlx::PgPool;
use test_support::things::{TestOutbox, ThingHappened, WAIT_TIMEOUT, begin, context, run};
use test_support::{Nats, Postgres, await_rows, eventually};

use super::restore::{await_open_barrier, begin_new_epoch, reconcile};
use crate::support::Running;

async fn append_as_new(outbox: &Outbox, key: &str, sequence: i64) -> Result<(), Error> {
    let mut tx = outbox.begin_new(&context()).await?;
    tx.append(key, sequence, &ThingHappened(json!({})))?;
    tx.commit().await
}

#[tokio::test]
async fn without_the_broker_only_new_aggregates_are_written_for_30_seconds() {
    let nats = Nats::start().await.unwrap();
    let fixture = TestOutbox::on(&nats).await;
    reconcile(&fixture).await;
    begin_new_epoch(&fixture).await;
    nats.stop().await.unwrap();

    let outbox = Outbox::new(fixture.db.clone());
    let broker = fixture.stream().broker().clone();
    let runtime = Runtime::new(outbox.clone(), broker, RuntimeConfig::default());
    let running = Running::start(runtime.with_stream(fixture.name.clone()));
    let is_waiting = "SELECT waiting_epoch = database_epoch() FROM outbox_reconciled_epoch WHERE waiting_epoch IS NOT NULL";
    await_rows(&fixture.db, is_waiting, &["t"]).await;
    // On a slow machine, the 30 seconds must not pass by themselves.
    run(
        &fixture.db,
        "UPDATE outbox_reconciled_epoch SET waiting_since = 'infinity'",
    )
    .await;
    append_as_new(&outbox, "new", 1).await.unwrap();
    let refused = outbox.begin(&context()).await.unwrap_err();
    assert_matches!(refused, Error::Refused(WriteRefusal::NotReconciled));
    assert_eq!(DbErrorClass::of(&refused), Some(DbErrorClass::WriteBarrier));

    run(
        &fixture.db,
        "UPDATE outbox_reconciled_epoch SET waiting_since = now() - interval '30 s'",
    )
    .await;
    await_open_barrier(&fixture).await;
    // The decision holds for a process without a reconciler too.
    let other_process = Outbox::new(fixture.db.clone());
    other_process.begin(&context()).await.unwrap();
    running.stop().await;
}

/// Runs the passes of a process without a broker, before and after the 30 seconds. Returns whether
/// the barrier is open then, and what the health says.
async fn wait_without_broker(fixture: &TestOutbox, db: &PgPool) -> (bool, String) {
    let health = Health::default();
    let outbox = Outbox::new(db.clone()).with_telemetry(health.clone(), Default::default());
    let mut check = OutboxCheck::new(outbox, &fixture.stream(), WAIT_TIMEOUT);
    let epoch = eventually(WAIT_TIMEOUT, "the database responds", async || {
        read_database_epoch(db).await
    })
    .await;
    check.run_without_broker(&epoch).await.unwrap();
    run(
        db,
        "UPDATE outbox_reconciled_epoch SET waiting_since = now() - interval '1 day'",
    )
    .await;
    check.run_without_broker(&epoch).await.unwrap();
    let is_open =
        sqlx::query_scalar("SELECT epoch = database_epoch() FROM outbox_reconciled_epoch");
    let is_open = is_open.fetch_one(db).await.unwrap();
    (is_open, health.reasons().into_values().collect())
}

/// Checks that only new aggregates can be written in `db`, until the outbox is compared.
async fn assert_changes_wait_for_the_comparison(mut fixture: TestOutbox, db: PgPool) {
    let (is_open, reasons) = wait_without_broker(&fixture, &db).await;
    assert!(!is_open);
    assert!(reasons.contains("may have been restored"), "{reasons}");
    append_as_new(&Outbox::new(db.clone()), "new", 1)
        .await
        .unwrap();

    fixture.db = db;
    reconcile(&fixture).await;
    await_open_barrier(&fixture).await;
}

#[tokio::test]
async fn after_a_restore_changes_wait_for_the_broker_however_long_it_takes() {
    let postgres = Postgres::shared().await.unwrap();
    let fixture = TestOutbox::new().await;
    reconcile(&fixture).await;
    let url = postgres.url(fixture.db.connect_options().get_database().unwrap());
    fixture.db.close().await;
    let backup = postgres.save_database(&url).await.unwrap();
    postgres.restore_database(&backup).await.unwrap();

    let restored = PgPool::connect(&url).await.unwrap();
    assert_changes_wait_for_the_comparison(fixture, restored).await;
}

#[tokio::test]
async fn the_runbook_ends_the_wait_for_the_broker_and_the_comparison_still_follows() {
    let (_, section) = include_str!("../../../../docs/runbook.md")
        .split_once("### Accept changes while the broker is away")
        .unwrap();
    let statement = section
        .split("```")
        .nth(1)
        .unwrap()
        .trim_start_matches("sql");
    for hides_lineage in [false, true] {
        let fixture = TestOutbox::new().await;
        reconcile(&fixture).await;
        begin_new_epoch(&fixture).await;
        run(
            &fixture.db,
            "UPDATE outbox_reconciled_epoch SET lineage = 'the old primary'",
        )
        .await;
        if hides_lineage {
            let hide = "CREATE OR REPLACE FUNCTION database_lineage() RETURNS text RETURN NULL";
            run(&fixture.db, hide).await;
        }
        assert!(!wait_without_broker(&fixture, &fixture.db).await.0);

        run(&fixture.db, statement).await;

        let state = wait_without_broker(&fixture, &fixture.db).await;
        assert_eq!(state, (true, String::new()));
        begin(&fixture.db).await;
        let is_compared = "SELECT compared_epoch IS NOT DISTINCT FROM database_epoch() FROM outbox_reconciled_epoch";
        await_rows(&fixture.db, is_compared, &["f"]).await;
        reconcile(&fixture).await;
        await_rows(&fixture.db, is_compared, &["t"]).await;
    }
}

#[tokio::test]
#[ignore = "needs a local PostgreSQL binary"]
async fn a_restart_opens_the_barrier_without_the_broker_and_a_failover_does_not() {
    let primary = Postgres::start_program().await.unwrap();
    let fixture = TestOutbox::at(&primary, Nats::shared().await.unwrap()).await;
    reconcile(&fixture).await;
    // This gives the tables new files, as a restored dump does.
    run(&fixture.db, "VACUUM FULL outbox_reconciled_epoch").await;
    reconcile(&fixture).await;
    primary.kill().await.unwrap();
    primary.restart().await.unwrap();
    let after_restart = wait_without_broker(&fixture, &fixture.db).await;
    assert_eq!(after_restart, (true, String::new()));

    let standby = primary.start_standby().await.unwrap();
    primary.kill().await.unwrap();
    standby.promote().await.unwrap();
    let url = standby.url(fixture.db.connect_options().get_database().unwrap());
    let promoted = PgPool::connect(&url).await.unwrap();
    assert_changes_wait_for_the_comparison(fixture, promoted).await;
}

#[tokio::test]
async fn a_transaction_for_new_aggregates_cannot_change_an_existing_one() {
    let fixture = TestOutbox::new().await;
    let outbox = Outbox::new(fixture.db.clone());
    append_as_new(&outbox, "key", 1).await.unwrap();
    let second = append_as_new(&outbox, "key", 2).await;
    assert_matches!(second, Err(Error::NotNew));
    await_rows(
        &fixture.db,
        "SELECT aggregate_sequence FROM outbox_events",
        &["1"],
    )
    .await;
}
