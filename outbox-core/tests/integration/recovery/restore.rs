//! An outbox that is restored from a backup older than its stream.

use std::assert_matches;

use outbox_core::config::RetentionConfig;
use outbox_core::db::DbErrorClass;
use outbox_core::internal::{Check, OutboxCheck, Retention, read_database_epoch};
use outbox_core::testing::TestInbox;
use outbox_core::{
    Error, Handler, HandlerError, Handlers, Outcome, Received, Transaction, append, append_next,
};
use outboxctl::admin;
use serde_json::json;
use test_support::sql::{query_value, query_values, run_with};
use test_support::things::{TestOutbox, ThingHappened, context, drain, replay, run};
use uuid::Uuid;

use crate::support::{Transactions, test_with_both_choices};

#[tokio::test]
async fn two_events_with_one_sequence_are_an_error_in_a_handler_too() {
    let outbox = TestOutbox::new().await;

    let context = context().with_id_seed(Uuid::now_v7());
    let mut tx = outbox.db.begin().await.unwrap();
    append(&mut tx, "key", 1, &ThingHappened(json!("one")), &context)
        .await
        .unwrap();
    let second = append(&mut tx, "key", 1, &ThingHappened(json!("two")), &context).await;
    assert_matches!(second, Err(Error::DuplicateEvent));
}

#[tokio::test]
async fn every_way_to_append_waits_for_the_reconciler_after_a_restore() {
    let outbox = TestOutbox::new().await;
    reconcile(&outbox).await;
    let append_in_rust = async || {
        let mut tx = outbox.db.begin().await?;
        append_next(&mut tx, "key", &ThingHappened(json!({})), &context()).await?;
        Ok::<_, Error>(tx.commit().await?)
    };
    let append_in_sql = || {
        sqlx::query("SELECT outbox_append('thing', 'key', NULL, 'ThingHappened', '{}')")
            .execute(&outbox.db)
    };
    append_in_rust().await.unwrap();
    append_in_sql().await.unwrap();
    drain(&outbox.relay()).await;
    assert_eq!(
        outbox
            .published()
            .await
            .iter()
            .map(|event| event.sequence)
            .collect::<Vec<_>>(),
        [1, 2]
    );

    lose_everything(&outbox).await;
    let reconcile_later = async {
        let waiting = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND wait_event = 'PgSleep'";
        test_support::await_rows(&outbox.db, waiting, &["2"]).await;
        reconcile(&outbox).await;
    };
    let (in_rust, in_sql, ()) = tokio::join!(append_in_rust(), append_in_sql(), reconcile_later);
    assert_eq!(
        DbErrorClass::of(&in_rust.unwrap_err()),
        Some(DbErrorClass::WriteBarrier)
    );
    assert_eq!(
        in_sql
            .unwrap_err()
            .as_database_error()
            .unwrap()
            .constraint(),
        Some("outbox_events_one_event_per_version")
    );
    assert_eq!(unresolved(&outbox).await, 2);
}

fn check(outbox: &TestOutbox) -> OutboxCheck {
    OutboxCheck::new(
        outbox_core::Outbox::new(outbox.db.clone()),
        &outbox.stream(),
        test_support::things::WAIT_TIMEOUT,
    )
}

/// What a process does at its start.
pub(super) async fn reconcile(outbox: &TestOutbox) {
    check(outbox)
        .run_once(&read_database_epoch(&outbox.db).await.unwrap())
        .await
        .unwrap();
}

/// Makes the database look as it does after a restart or a restore.
pub(super) async fn begin_new_epoch(outbox: &TestOutbox) {
    let sql = "UPDATE outbox_reconciled_epoch SET epoch = 'before', compared_epoch = 'before';
               UPDATE stream_checkpoints SET epoch = 'before'";
    run(&outbox.db, sql).await;
}

/// Waits until all writes are allowed in the current epoch.
pub(super) async fn await_open_barrier(outbox: &TestOutbox) {
    let is_open = "SELECT epoch = database_epoch() FROM outbox_reconciled_epoch";
    test_support::await_rows(&outbox.db, is_open, &["t"]).await;
}

/// Restores a backup from before the first event.
pub(super) async fn lose_everything(outbox: &TestOutbox) {
    let sql = "TRUNCATE outbox_events, outbox_deliveries, outbox_sequences, processed_events, inbox_sequences";
    run(&outbox.db, sql).await;
    begin_new_epoch(outbox).await;
}

pub(super) async fn unresolved(outbox: &TestOutbox) -> i64 {
    query_value(
        &outbox.db,
        "SELECT count(*) FROM recovered_events WHERE resolved_at IS NULL",
    )
    .await
}

/// Removes an event as a restored backup would.
async fn lose_event(outbox: &TestOutbox, event: Uuid) {
    for table in ["outbox_deliveries", "outbox_events"] {
        let sql = format!("DELETE FROM {table} WHERE event_id = $1");
        run_with(&outbox.db, &sql, event).await;
    }
}

/// Appends one event to the aggregate that the payload names.
struct Echo;

impl Handler<ThingHappened> for Echo {
    async fn handle(
        &self,
        tx: &mut Transaction,
        event: &Received<ThingHappened>,
    ) -> Result<(), HandlerError> {
        tx.append_next(event.data.0.as_str().unwrap(), &event.data)
            .await?;
        Ok(())
    }
}

test_with_both_choices!(a_handler_never_publishes_a_change_twice_after_a_restore);
async fn a_handler_never_publishes_a_change_twice_after_a_restore(transactions: Transactions) {
    let outbox = TestOutbox::new().await;
    let handle = outbox_core::Outbox::new(outbox.db.clone());
    let handlers = transactions.apply_to(Handlers::new().on(Echo).ignoring(&[]));
    let inbox = TestInbox::new(outbox.db.clone(), handlers).await.unwrap();
    let deliver = async |key| {
        inbox
            .deliver(key, 1, &ThingHappened(json!(key)))
            .await
            .unwrap()
    };
    let background_task = async || {
        let mut tx = handle.begin(&context()).await?;
        tx.append_next("shared", &ThingHappened(json!("task")))
            .await?;
        tx.commit().await
    };
    background_task().await.unwrap();
    assert_eq!(
        [deliver("shared").await, deliver("own").await],
        [Outcome::Applied; 2]
    );
    drain(&outbox.relay()).await;

    lose_everything(&outbox).await;
    reconcile(&outbox).await;
    assert_eq!(unresolved(&outbox).await, 3);
    assert_eq!(
        DbErrorClass::of(&background_task().await.unwrap_err()),
        Some(DbErrorClass::WriteBarrier)
    );
    // The handler repeats the change that was its own alone. The other one follows a change that is
    // still lost.
    assert_eq!(
        [deliver("shared").await, deliver("own").await],
        [Outcome::Parked, Outcome::Applied]
    );
    assert_eq!(unresolved(&outbox).await, 2);

    // The runbook: repair the row by hand, then resolve the incident. The handler is retried after
    // each step.
    run(
        &outbox.db,
        "INSERT INTO outbox_sequences VALUES ('thing', 'shared', 2)",
    )
    .await;
    inbox.retry_parked().await.unwrap();
    let operator = admin::Operator::new(outbox.db.clone(), "test", "test");
    admin::resolve_incidents(&operator, "outbox_rolled_back", admin::DryRun::No)
        .await
        .unwrap();
    inbox.retry_parked().await.unwrap();
    assert_eq!(deliver("shared").await, Outcome::Duplicate);
    assert_eq!(drain(&outbox.relay()).await.published, 0);

    background_task().await.unwrap();
    drain(&outbox.relay()).await;
    assert_eq!(outbox.published().await.pop().unwrap().sequence, 3);
}

#[tokio::test]
async fn a_lost_event_is_backfilled_although_it_is_in_the_stream_twice() {
    let outbox = TestOutbox::new().await;

    outbox.append(Uuid::now_v7(), 1).await;
    drain(&outbox.relay()).await;
    reconcile(&outbox).await;
    // Its payload is as hard to store as it can be.
    let aggregate = Uuid::now_v7();
    outbox.append_payload(aggregate, 1, json!(r"\u0000")).await;
    drain(&outbox.relay()).await;
    replay(&outbox, 2, 20).await;
    let event =
        sqlx::query_scalar("SELECT event_id FROM outbox_events WHERE aggregate_id = $1::text")
            .bind(aggregate);
    lose_event(&outbox, event.fetch_one(&outbox.db).await.unwrap()).await;
    begin_new_epoch(&outbox).await;
    reconcile(&outbox).await;
    assert_eq!(unresolved(&outbox).await, 1);
}

#[tokio::test]
async fn events_that_retention_removed_are_not_backfilled() {
    let outbox = TestOutbox::new().await;

    reconcile(&outbox).await;
    let event = outbox.append(Uuid::now_v7(), 1).await;
    drain(&outbox.relay()).await;
    lose_event(&outbox, event).await;
    run(
        &outbox.db,
        "UPDATE outbox_retention_watermark SET stream_sequence = 1",
    )
    .await;
    begin_new_epoch(&outbox).await;
    reconcile(&outbox).await;
    assert_eq!(unresolved(&outbox).await, 0);
}

/// A relay may still publish what it claimed before the restore.
#[tokio::test]
async fn every_instance_keeps_scanning_after_a_possible_restore() {
    let outbox = TestOutbox::new().await;
    outbox.append(Uuid::now_v7(), 1).await;
    drain(&outbox.relay()).await;
    reconcile(&outbox).await;
    begin_new_epoch(&outbox).await;
    for _ in 0..2 {
        outbox.insert(Uuid::now_v7(), 1..=1, "ThingHappened").await;
    }
    let epoch = read_database_epoch(&outbox.db).await.unwrap();
    let mut first = check(&outbox);
    first.run_once(&epoch).await.unwrap();
    // The instance that has compared first, and one that starts afterwards.
    for (expected, mut instance) in [(1, first), (2, check(&outbox))] {
        let relay = outbox.relay_with(|config| config.batch = 1);
        assert_eq!(relay.run_once().await.unwrap().published, 1);
        lose_event(&outbox, outbox.published().await.pop().unwrap().id).await;
        instance.run_once(&epoch).await.unwrap();
        assert_eq!(unresolved(&outbox).await, expected);
    }
}

#[tokio::test]
async fn a_checkpoint_of_an_earlier_epoch_is_not_recorded() {
    let outbox = TestOutbox::new().await;

    outbox.append(Uuid::now_v7(), 1).await;
    drain(&outbox.relay()).await;

    for (epoch, expected) in [
        ("before".to_owned(), 0),
        (read_database_epoch(&outbox.db).await.unwrap(), 1),
    ] {
        check(&outbox).run_once(&epoch).await.unwrap();
        let recorded: i64 =
            query_value(&outbox.db, "SELECT count(*) FROM stream_checkpoints").await;
        assert_eq!(recorded, expected);
    }
}

/// A new stream counts from 1 again, so a sequence of the old one says nothing about it.
#[tokio::test]
async fn a_lost_event_of_a_new_stream_is_not_taken_for_a_removed_one() {
    let outbox = TestOutbox::new().await;
    for _ in 0..3 {
        let event = outbox.append(Uuid::now_v7(), 1).await;
        drain(&outbox.relay()).await;
        lose_event(&outbox, event).await;
    }
    run(
        &outbox.db,
        "UPDATE outbox_retention_watermark SET stream_sequence = 3",
    )
    .await;
    outbox.delete_stream().await;
    outbox.stream().ensure().await.unwrap();
    outbox.relay().verify().await;

    reconcile(&outbox).await;
    let event = outbox.append(Uuid::now_v7(), 1).await;
    drain(&outbox.relay()).await;
    lose_event(&outbox, event).await;
    begin_new_epoch(&outbox).await;
    reconcile(&outbox).await;
    assert_eq!(unresolved(&outbox).await, 1);
}

/// Lets retention delete every published event.
async fn delete_published(outbox: &TestOutbox) {
    let age = "UPDATE outbox_deliveries SET published_at = published_at - interval '1 year'";
    run(&outbox.db, age).await;
    let retention = Retention::new(outbox.db.clone(), &RetentionConfig::default());
    assert!(retention.run_once().await.unwrap() > 0);
}

#[tokio::test]
async fn a_watermark_from_a_replaced_stream_hides_no_lost_event() {
    // The new stream ends below the backup's watermark, and then beyond it.
    for lost in [3, 8] {
        let outbox = TestOutbox::new().await;
        outbox.insert(Uuid::now_v7(), 1..=5, "ThingHappened").await;
        drain(&outbox.relay()).await;
        reconcile(&outbox).await;
        delete_published(&outbox).await;
        run(
            &outbox.db,
            "CREATE TABLE backup AS TABLE outbox_retention_watermark",
        )
        .await;

        let name = &outbox.name.name;
        outbox.jetstream.delete_stream(name).await.unwrap();
        outbox.stream().ensure().await.unwrap();
        outbox.relay().verify().await;
        outbox
            .insert(Uuid::now_v7(), 1..=lost, "ThingHappened")
            .await;
        drain(&outbox.relay()).await;
        let restore = "TRUNCATE outbox_retention_watermark; INSERT INTO outbox_retention_watermark TABLE backup";
        run(&outbox.db, restore).await;
        lose_everything(&outbox).await;

        outbox.relay().verify().await;
        reconcile(&outbox).await;
        assert_eq!(unresolved(&outbox).await, lost);
    }
}

#[tokio::test]
async fn only_the_lost_event_is_backfilled_from_a_stream_that_has_deleted_ones_too() {
    let outbox = TestOutbox::new().await;
    reconcile(&outbox).await;
    for _ in 0..2 {
        outbox.insert(Uuid::now_v7(), 1..=3, "ThingHappened").await;
        drain(&outbox.relay()).await;
        delete_published(&outbox).await;
    }
    let lost = outbox.append(Uuid::now_v7(), 1).await;
    drain(&outbox.relay()).await;
    lose_everything(&outbox).await;

    reconcile(&outbox).await;

    let recovered = "SELECT event_id FROM recovered_events";
    test_support::await_rows(&outbox.db, recovered, &[&lost.to_string()]).await;
}

#[tokio::test]
async fn an_event_that_outbox_and_stream_both_lost_stays_an_incident() {
    let outbox = TestOutbox::new().await;
    outbox.append(Uuid::now_v7(), 1).await;
    drain(&outbox.relay()).await;
    reconcile(&outbox).await;
    let lost = outbox.append(Uuid::now_v7(), 1).await;
    drain(&outbox.relay()).await;
    lose_event(&outbox, lost).await;
    begin_new_epoch(&outbox).await;
    let broker = outbox.stream().broker().clone();
    broker
        .stream(&outbox.name.name)
        .await
        .unwrap()
        .purge()
        .await
        .unwrap();
    reconcile(&outbox).await;

    // A consumer has missed the same range.
    let missed = "INSERT INTO data_loss_incidents (incident_id, kind, stream, first_sequence, last_sequence, events)
                  SELECT gen_random_uuid(), 'messages_missed', stream, 2, 2, 1 FROM data_loss_incidents";
    run(&outbox.db, missed).await;
    outbox_core::db::write_source(&outbox.db, &outbox.name)
        .await
        .unwrap();
    let operator = admin::Operator::new(outbox.db.clone(), "DATABASE_URL", "test");
    let result = admin::republish(&operator, &[], &broker, admin::DryRun::No)
        .await
        .unwrap();
    assert!(
        result.unrepaired[0].contains("a restore lost them"),
        "{result:?}"
    );
    let open = "SELECT concat_ws(' ', kind, first_sequence, last_sequence) FROM data_loss_incidents
                WHERE resolved_at IS NULL ORDER BY kind";
    let open: Vec<String> = query_values(&outbox.db, open).await;
    assert_eq!(open, ["messages_missed 2 2", "stream_unrecoverable 2 2"]);
}
