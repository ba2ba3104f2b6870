//! What may be written in a new database epoch, and when everything may be written again.

use outbox_core::db::DbErrorClass;
use outbox_core::{Error, Outbox, Runtime, RuntimeConfig, WriteRefusal};
use serde_json::json;
use test_support::things::{TestOutbox, ThingHappened, context, run};
use test_support::{Nats, await_rows};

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
    assert!(
        matches!(refused, Error::Refused(WriteRefusal::NotReconciled)),
        "{refused:?}"
    );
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

#[tokio::test]
async fn a_transaction_for_new_aggregates_cannot_change_an_existing_one() {
    let fixture = TestOutbox::new().await;
    let outbox = Outbox::new(fixture.db.clone());
    append_as_new(&outbox, "key", 1).await.unwrap();
    let second = append_as_new(&outbox, "key", 2).await;
    assert!(matches!(second, Err(Error::NotNew)), "{second:?}");
    await_rows(
        &fixture.db,
        "SELECT aggregate_sequence FROM outbox_events",
        &["1"],
    )
    .await;
}
