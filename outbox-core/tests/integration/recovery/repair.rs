//! Which writes a loss blocks, and how a repairer ends that.

use std::assert_matches;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use outbox_core::db::DbErrorClass;
use outbox_core::telemetry::Health;
use outbox_core::{
    BoxError, Envelope, Error, LossScope, Outbox, Repairer, Runtime, RuntimeConfig, Transaction,
    WriteRefusal,
};
use outboxctl::admin;
use serde_json::json;
use test_support::things::{TestOutbox, ThingHappened, WAIT_TIMEOUT, context, drain, run};
use test_support::{await_rows, eventually};
use uuid::Uuid;

use super::restore::{await_open_barrier, begin_new_epoch, lose_everything, reconcile, unresolved};
use crate::support::{Inbox, Running};

const OPEN_INCIDENTS: &str = "SELECT kind FROM data_loss_incidents WHERE resolved_at IS NULL";

async fn change(outbox: &Outbox, key: &str) -> Result<(), Error> {
    let mut tx = outbox.begin(&context()).await?;
    tx.append_next(key, &ThingHappened(json!(key))).await?;
    tx.commit().await
}

async fn is_blocked(outbox: &Outbox, key: &str) -> bool {
    let result = change(outbox, key).await;
    result
        .inspect_err(|error| {
            assert_matches!(error, Error::Refused(WriteRefusal::LostChanges(_)));
        })
        .is_err()
}

/// An outbox whose database has lost two published events of each of these aggregates.
async fn after_losing(keys: &[&str]) -> (TestOutbox, Outbox) {
    let fixture = TestOutbox::new().await;
    let outbox = Outbox::new(fixture.db.clone());
    for key in [keys, keys].concat() {
        change(&outbox, key).await.unwrap();
    }
    drain(&fixture.relay()).await;
    lose_everything(&fixture).await;
    let table = "CREATE TABLE repairs (id bigserial, key text, sequence bigint)";
    run(&fixture.db, table).await;
    (fixture, outbox)
}

fn runtime(fixture: &TestOutbox, outbox: &Outbox, loss_scope: LossScope) -> Runtime {
    let mut config = RuntimeConfig::default();
    config.loss_scope = loss_scope;
    Runtime::new(outbox.clone(), fixture.stream().broker().clone(), config)
        .with_stream(fixture.name.clone())
}

async fn resolve_by_hand(fixture: &TestOutbox) -> admin::IncidentReport {
    let operator = admin::Operator::new(fixture.db.clone(), "test", "test");
    admin::resolve_incidents(&operator, "outbox_rolled_back", admin::DryRun::No)
        .await
        .unwrap()
}

#[tokio::test]
async fn without_a_repairer_only_the_touched_aggregate_waits_for_an_operator() {
    let (fixture, outbox) = after_losing(&["lost"]).await;
    let running = Running::start(runtime(&fixture, &outbox, LossScope::Aggregates));
    await_rows(&fixture.db, OPEN_INCIDENTS, &["outbox_rolled_back"]).await;
    assert!(is_blocked(&outbox, "lost").await);
    assert!(!is_blocked(&outbox, "other").await);

    let operator = admin::Operator::new(fixture.db.clone(), "test", "test");
    admin::resolve_incidents(&operator, "outbox_rolled_back", admin::DryRun::Yes)
        .await
        .unwrap();
    assert!(
        is_blocked(&outbox, "lost").await,
        "a dry run changes nothing"
    );
    let report = resolve_by_hand(&fixture).await;
    assert_eq!(report.lost_changes[0].aggregate_id, "lost");
    assert!(!is_blocked(&outbox, "lost").await);
    running.stop().await;
}

#[tokio::test]
async fn an_application_can_choose_to_block_all_writes() {
    let (fixture, outbox) = after_losing(&["lost"]).await;
    let running = Running::start(runtime(&fixture, &outbox, LossScope::AllWrites));
    await_rows(&fixture.db, OPEN_INCIDENTS, &["outbox_rolled_back"]).await;
    assert!(is_blocked(&outbox, "other").await);
    let from_sql = sqlx::query("SELECT outbox_append('thing', 'new', 1, 'ThingHappened', '{}')");
    assert_eq!(
        DbErrorClass::of(&from_sql.execute(&fixture.db).await.unwrap_err()),
        Some(DbErrorClass::WriteBarrier)
    );

    resolve_by_hand(&fixture).await;
    assert!(!is_blocked(&outbox, "other").await);
    running.stop().await;
}

/// Notes each event. It panics on the second event of the aggregate `bad` until it is fixed.
#[derive(Clone, Default)]
struct Notes {
    is_fixed: Arc<AtomicBool>,
}

impl Repairer for Notes {
    const AGGREGATE: &'static str = "thing";

    async fn repair(&self, tx: &mut Transaction, event: &Envelope) -> Result<(), BoxError> {
        let key: String = event.payload(1)?;
        assert!(self.is_fixed.load(Ordering::SeqCst) || (&*key, event.sequence) != ("bad", 2));
        sqlx::query("INSERT INTO repairs (key, sequence) VALUES ($1, $2)")
            .bind(key)
            .bind(event.sequence)
            .execute(&mut **tx)
            .await?;
        Ok(())
    }
}

#[tokio::test]
async fn two_instances_repair_each_event_once_and_in_order_despite_a_bad_aggregate() {
    let (fixture, _) = after_losing(&["bad", "good"]).await;
    let (notes, health) = (Notes::default(), Health::default());
    let outbox =
        || Outbox::new(fixture.db.clone()).with_telemetry(health.clone(), Default::default());
    let instances = [outbox(), outbox()].map(|outbox| {
        Running::start(
            runtime(&fixture, &outbox, LossScope::Aggregates).with_repairer(notes.clone()),
        )
    });
    let repairs = "SELECT key || sequence FROM repairs ORDER BY id";
    await_rows(&fixture.db, repairs, &["good1", "good2"]).await;
    eventually(WAIT_TIMEOUT, "the status names the aggregate", async || {
        let reasons = health.reasons();
        let is_named = reasons
            .get("outbox")
            .is_some_and(|reason| reason.contains("cannot repair thing bad"));
        is_named.ok_or(reasons)
    })
    .await;
    assert!(is_blocked(&outbox(), "bad").await);
    assert!(!is_blocked(&outbox(), "good").await);

    notes.is_fixed.store(true, Ordering::SeqCst);
    await_rows(&fixture.db, OPEN_INCIDENTS, &[]).await;
    await_rows(&fixture.db, repairs, &["good1", "good2", "bad1", "bad2"]).await;
    for instance in instances {
        instance.stop().await;
    }
}

#[tokio::test]
async fn a_repairers_statement_has_a_timeout_although_the_pool_has_none() {
    let (fixture, outbox) = after_losing(&["lost"]).await;
    let note_timeout =
        "ALTER TABLE repairs ADD setting text DEFAULT current_setting('statement_timeout')";
    run(&fixture.db, note_timeout).await;

    let service = runtime(&fixture, &outbox, LossScope::Aggregates).with_repairer(Notes::default());
    let running = Running::start(service);

    await_rows(&fixture.db, "SELECT setting FROM repairs", &["30s", "30s"]).await;
    running.stop().await;
}

#[tokio::test]
async fn a_separate_relay_keeps_the_barrier_closed_until_the_service_has_tried_its_repairs() {
    let (fixture, outbox) = after_losing(&["lost"]).await;
    // The service has recorded this at its last start.
    run(
        &fixture.db,
        "UPDATE outbox_reconciled_epoch SET has_repairers = true",
    )
    .await;
    reconcile(&fixture).await;
    assert_eq!(unresolved(&fixture).await, 2);
    let refused = change(&outbox, "other").await.unwrap_err();
    assert_matches!(refused, Error::Refused(WriteRefusal::NotReconciled));

    let service = runtime(&fixture, &outbox, LossScope::Aggregates).with_repairer(Notes::default());
    let running = Running::start(service);
    await_open_barrier(&fixture).await;
    assert_eq!(unresolved(&fixture).await, 0);
    assert!(!is_blocked(&outbox, "lost").await);
    running.stop().await;
}

/// The lost event may still be on its way to the stream, so the row may come back later.
#[tokio::test]
#[ignore = "long drill"]
async fn a_rejection_is_not_final_while_a_repairer_may_still_bring_rows_back() {
    let producer = TestOutbox::new().await;
    producer
        .append_payload(Uuid::now_v7(), 1, json!("reject_when_applied"))
        .await;
    drain(&producer.relay()).await;
    let fixture = TestOutbox::new().await;
    fixture.append(Uuid::now_v7(), 1).await;
    drain(&fixture.relay()).await;
    reconcile(&fixture).await;
    begin_new_epoch(&fixture).await;

    let inbox = Inbox::subscribed_to(&producer).await;
    let table = "CREATE TABLE effects (event_id uuid, aggregate_id uuid, sequence bigint)";
    run(&fixture.db, table).await;
    let running = Running::start(
        runtime(
            &fixture,
            &Outbox::new(fixture.db.clone()),
            LossScope::Aggregates,
        )
        .with_repairer(Notes::default())
        .with_consumer(inbox.subscription.clone(), inbox.handlers()),
    );
    let states = "SELECT 'retried' FROM parked_events WHERE failures > 1 UNION ALL SELECT 'dead' FROM dead_letters";
    await_rows(&fixture.db, states, &["retried"]).await;
    run(
        &fixture.db,
        "UPDATE outbox_reconciled_epoch SET scan_until = now()",
    )
    .await;
    await_rows(&fixture.db, states, &["dead"]).await;
    running.stop().await;
}

#[tokio::test]
async fn a_process_that_starts_does_not_take_the_events_of_another_database_for_a_loss() {
    let fixture = TestOutbox::new().await;
    reconcile(&fixture).await;
    fixture.append(Uuid::now_v7(), 1).await;
    drain(&fixture.relay()).await;
    // Now the stream has an event that this database has never had, and the epoch is the same.
    run(&fixture.db, "TRUNCATE outbox_events, outbox_deliveries").await;
    reconcile(&fixture).await;
    await_rows(&fixture.db, OPEN_INCIDENTS, &["stream_shared"]).await;
    assert_eq!(unresolved(&fixture).await, 0);
}
