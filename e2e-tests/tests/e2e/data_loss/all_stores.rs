//! Both databases and the broker are restored, each to a different time.

use outbox_core::config::RetentionConfig;
use outbox_core::internal::Retention;
use test_support::await_rows;
use test_support::rows::run;

use super::{Drill, Services, await_reported, restore, save};

/// The broker's backup is the oldest. order-service's is the newest and has every order, so all
/// data is recoverable.
async fn assert_full_recovery(services: Services) {
    let drill = Drill::with_replicas().await;
    let mut orders = drill.place_paid(3).await;
    let store = drill.pair.nats.save_store().await.unwrap();
    orders.extend(drill.place_paid(3).await);
    let payments = save(&drill.pair.payments_url).await;
    orders.extend(drill.place_paid(3).await);
    drill.stop_payment_service().await;
    let last = drill.place_published_only(3).await;
    let before = save(&drill.pair.orders_url).await;
    drill.start_payment_service().await;
    drill.await_statuses(&last, "paid").await;
    drill.await_all_published().await;
    orders.extend(last);

    let restore_all = async {
        drill.pair.nats.restore_store(&store).await?;
        restore(&payments).await?;
        restore(&before).await
    };
    drill.run_restore(services, restore_all).await;
    drill.assert_recovered(&orders).await;
}

#[tokio::test]
#[ignore = "long drill"]
async fn everything_lost_under_running_services_is_recovered() {
    assert_full_recovery(Services::Running).await;
}

#[tokio::test]
#[ignore = "long drill"]
async fn everything_lost_while_services_are_stopped_is_recovered() {
    assert_full_recovery(Services::Stopped).await;
}

/// The databases first: the services meet a broker that is ahead of both, and then behind both.
#[tokio::test]
#[ignore = "long drill"]
async fn databases_and_then_the_broker_are_restored_one_after_the_other() {
    let drill = Drill::with_replicas().await;
    let mut orders = drill.place_paid(3).await;
    let store = drill.pair.nats.save_store().await.unwrap();
    let payments = save(&drill.pair.payments_url).await;
    orders.extend(drill.place_paid(5).await);
    drill.await_all_published().await;
    restore(&payments).await.unwrap();
    orders.extend(drill.place(5).await);
    drill.pair.nats.restore_store(&store).await.unwrap();
    drill.assert_recovered(&orders).await;
}

/// The backup remembers how far retention had come in the old stream, which is beyond the end of
/// the new one.
#[tokio::test]
#[ignore = "long drill"]
async fn orders_come_back_although_the_backup_is_older_than_the_refilled_stream() {
    let drill = Drill::start().await;
    let db = &drill.pair.orders_db;
    drill.place_paid(10).await;
    drill.await_all_published().await;
    run(
        db,
        "UPDATE outbox_deliveries SET published_at = now() - interval '1 year'",
    )
    .await;
    let retention = Retention::new(db.clone(), &RetentionConfig::default());
    retention.run_once().await.unwrap();
    await_rows(
        db,
        "SELECT stream_sequence FROM outbox_retention_watermark",
        &["20"],
    )
    .await;
    drill.place_paid(1).await;
    drill.await_all_published().await;
    let backup = save(&drill.pair.orders_url).await;

    drill.pair.nats.empty_store().await.unwrap();
    let lost = drill.place_paid(3).await;
    drill.await_all_published().await;
    drill.run_restore(Services::Stopped, restore(&backup)).await;

    for order in lost {
        let status = format!("SELECT status FROM orders WHERE id = '{order}'");
        await_rows(db, &status, &["paid"]).await;
    }
    let unresolved = "SELECT event_id FROM recovered_events WHERE resolved_at IS NULL";
    await_rows(db, unresolved, &[]).await;
}

/// No copy of `PaymentCaptured` is left, and the gateway shows only a refunded charge. So
/// payment-service gives the same sequence to `PaymentDeclined`, as docs/rare/restore-effects.md
/// describes.
#[tokio::test]
#[ignore = "long drill"]
async fn a_refunded_payment_that_its_database_and_the_broker_both_lose_is_reported() {
    let drill = Drill::start().await;
    let store = drill.pair.nats.save_store().await.unwrap();
    let payments = save(&drill.pair.payments_url).await;
    let orders = drill.place_paid(3).await;
    for order in &orders {
        drill.pair.cancel(*order).await;
    }
    drill.await_statuses(&orders, "refunded").await;
    drill.await_all_published().await;

    let restore_both = async {
        drill.pair.nats.restore_store(&store).await?;
        restore(&payments).await
    };
    drill.run_restore(Services::Stopped, restore_both).await;

    let dead_letters = "SELECT count(*) FROM dead_letters WHERE subject LIKE '%.PaymentDeclined'";
    await_rows(&drill.pair.orders_db, dead_letters, &["3"]).await;
    let [orders_ctl, _] = drill.operators();
    await_reported(&orders_ctl, "event_conflict").await;
    let outcomes = "SELECT status, reason, count(*) FROM payments GROUP BY 1, 2";
    await_rows(&drill.pair.payments_db, outcomes, &["declined,refunded,3"]).await;
    drill.await_statuses(&orders, "refunded").await;
    let checker = drill.pair.checker().await;
    let findings = checker.check_gateway(&drill.gateway).await.unwrap();
    assert!(findings.is_empty(), "{findings:#?}");

    let query = sqlx::query_scalar("SELECT event_id::text FROM dead_letters");
    let ids: Vec<String> = query.fetch_all(&drill.pair.orders_db).await.unwrap();
    for id in &ids {
        orders_ctl
            .json(&["dead-letters", "discard", id, "--yes"])
            .await;
    }
    orders_ctl
        .json(&["incidents", "resolve", "event_conflict", "--yes"])
        .await;
    await_rows(&drill.pair.orders_db, dead_letters, &["0"]).await;
    let audit = orders_ctl.run(&["audit"]).await;
    assert!(audit.out.contains("effect without event: 6"), "{audit:?}");
}
