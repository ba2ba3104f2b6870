//! order-service's database is restored to a point behind its stream.

use std::assert_matches;
use std::time::{Duration, Instant};

use test_support::rows::run;
use test_support::{await_rows, http_client};
use uuid::Uuid;

use super::{Drill, Services, await_incident, eventually, restore, save};
use crate::support::WAIT_TIMEOUT;
use crate::support::health::{await_healthy, await_unhealthy};
use crate::support::http::{new_key, order_of, send};
use crate::support::orders::place_at_first_try;

/// The backup predates the payments.
#[tokio::test]
#[ignore = "long drill"]
async fn orders_whose_payment_was_lost_while_stopped_are_refunded() {
    let drill = Drill::start().await;
    drill.stop_payment_service().await;
    let orders = drill.place_published_only(5).await;
    let backup = save(&drill.pair.orders_url).await;
    drill.start_payment_service().await;
    drill.await_statuses(&orders, "paid").await;
    drill.await_all_published().await;

    drill.run_restore(Services::Stopped, restore(&backup)).await;
    await_healthy(&drill.pair).await;
    for order in &orders {
        // The service returns 503 while it replays lost events.
        eventually(2 * WAIT_TIMEOUT, "the order is cancelled", async || {
            drill
                .pair
                .api
                .cancel(*order)
                .await
                .map_err(|error| error.to_string())
        })
        .await;
    }
    drill.await_statuses(&orders, "refunded").await;
    drill.assert_recovered(&orders).await;
    await_incident(&drill.pair.orders_db, "inbox_rolled_back").await;
}

/// Sends one cancellation, and returns true if it is accepted. The only other good answer is 503.
async fn try_cancel(drill: &Drill, order: Uuid) -> bool {
    let url = drill.pair.orders[0].url(&format!("/orders/{order}/cancel"));
    let response = send(http_client().post(url)).await;
    assert_matches!(response.status, 200 | 503, "{response:?}");
    response.status == 200
}

async fn cancel_with_retries(drill: &Drill, order: Uuid) {
    eventually(4 * WAIT_TIMEOUT, "the order is cancelled", async || {
        try_cancel(drill, order).await.ok_or(503)
    })
    .await;
}

/// A cancellation that got through would take the sequence of the lost `OrderPaid`, so
/// payment-service would never refund the order.
#[tokio::test]
async fn a_cancellation_waits_for_a_paused_broker_after_a_restore_and_new_orders_do_not() {
    let drill = Drill::start().await;
    drill.stop_payment_service().await;
    let mut orders = drill.place_published_only(1).await;
    let order = *orders.first().expect("an order");
    let backup = save(&drill.pair.orders_url).await;
    drill.start_payment_service().await;
    drill.await_statuses(&orders, "paid").await;
    drill.await_all_published().await;

    drill.pair.nats.freeze().await.unwrap();
    restore(&backup).await.unwrap();
    // This order shows that the service has found its database again.
    orders.extend(drill.place(1).await);
    let pause_ends = Instant::now() + Duration::from_secs(4);
    while Instant::now() < pause_ends {
        let place = http_client()
            .post(drill.pair.orders[0].url("/orders"))
            .headers(new_key());
        let (is_cancelled, placed) = tokio::join!(
            try_cancel(&drill, order),
            send(place.json(&order_of(Uuid::new_v4()))),
        );
        assert!(!is_cancelled, "the outbox is not compared yet");
        assert_eq!(placed.status, 201, "{placed:?}");
        orders.insert(serde_json::from_value(placed.json()["id"].take()).unwrap());
    }
    drill.pair.nats.thaw().await.unwrap();

    cancel_with_retries(&drill, order).await;
    drill.pair.await_status(order, "refunded").await;
    drill.assert_recovered(&orders).await;
}

#[tokio::test]
#[ignore = "long drill"]
async fn a_cancellation_after_a_restore_waits_out_a_long_outage_of_the_broker_and_is_refunded() {
    let drill = Drill::start().await;
    let db = &drill.pair.orders_db;
    await_rows(
        db,
        "SELECT compared_epoch IS NULL FROM outbox_reconciled_epoch",
        &["f"],
    )
    .await;
    drill.stop_payment_service().await;
    let mut orders = drill.place_published_only(1).await;
    let order = *orders.first().expect("an order");
    let backup = save(&drill.pair.orders_url).await;
    drill.start_payment_service().await;
    drill.await_statuses(&orders, "paid").await;
    drill.await_all_published().await;

    drill.pair.nats.stop().await.unwrap();
    drill.run_restore(Services::Stopped, restore(&backup)).await;
    let is_waiting = "SELECT waiting_epoch = database_epoch() FROM outbox_reconciled_epoch";
    await_rows(db, is_waiting, &["t"]).await;
    run(
        db,
        "UPDATE outbox_reconciled_epoch SET waiting_since = now() - interval '1 day'",
    )
    .await;
    // Each refusal takes three seconds, in which the reconciler makes at least one pass.
    for _ in 0..2 {
        assert!(!try_cancel(&drill, order).await);
        orders.extend(drill.place(1).await);
    }
    drill.pair.nats.restart().await.unwrap();

    cancel_with_retries(&drill, order).await;
    drill.pair.await_status(order, "refunded").await;
    drill.assert_recovered(&orders).await;
}

/// The repair of so many orders takes seconds, and comes to the newest order last.
#[tokio::test]
#[ignore = "long drill"]
async fn cancelling_the_newest_of_1500_lost_orders_never_gets_404() {
    let drill = Drill::start().await;
    drill.place_paid(1).await;
    drill.stop_payment_service().await;
    let backup = save(&drill.pair.orders_url).await;
    let mut orders = std::collections::BTreeSet::new();
    for _ in 0..75 {
        orders.extend(drill.place(20).await);
    }
    drill.await_all_published().await;
    restore(&backup).await.unwrap();

    let newest = *orders.last().expect("an order");
    cancel_with_retries(&drill, newest).await;
    assert_eq!(drill.pair.order(newest).await.status, "cancelled");
    let count = "SELECT count(*) FROM orders";
    test_support::await_rows(&drill.pair.orders_db, count, &["1501"]).await;
}

/// The backup lacks orders in every state, and the later changes of two orders that it has.
async fn lost_orders_come_back(services: Services) {
    let drill = Drill::with_replicas().await;
    let mut cancelled = drill.place_paid(2).await;
    let backup = save(&drill.pair.orders_url).await;
    cancelled.extend(drill.place_paid(2).await);
    for order in &cancelled {
        drill.pair.cancel(*order).await;
    }
    drill.await_statuses(&cancelled, "refunded").await;
    let mut orders = drill.place_paid(3).await;
    drill.stop_payment_service().await;
    let pending = drill.place_published_only(3).await;
    drill.run_restore(services, restore(&backup)).await;

    orders.extend(drill.place(3).await);
    if services == Services::Running {
        drill.start_payment_service().await;
    }
    orders.extend(cancelled.into_iter().chain(pending));
    drill.assert_recovered(&orders).await;
    await_incident(&drill.pair.orders_db, "outbox_rolled_back").await;
    assert!(drill.operators()[0].actions().await.is_empty());
}

#[tokio::test]
async fn lost_orders_come_back_without_an_operator() {
    lost_orders_come_back(Services::Running).await;
}

#[tokio::test]
#[ignore = "long drill"]
async fn orders_lost_while_stopped_come_back_too() {
    lost_orders_come_back(Services::Stopped).await;
}

/// Without the producer's own check: an event under a known sequence is not the event that is
/// known.
#[tokio::test]
async fn another_event_under_a_known_sequence_is_an_incident_that_status_reports() {
    let drill = Drill::start().await;
    let order = *drill.place_paid(1).await.first().expect("an order");
    let first = crate::support::orders::event_of(&drill.pair, order, "OrderPaid").await;
    crate::support::orders::await_processed(&drill.pair, first).await;
    let other = Uuid::now_v7();
    crate::support::orders::publish_order_event(&drill.pair, other, order, 2).await;
    let reason: String = eventually(WAIT_TIMEOUT, "a dead letter", async || {
        let query =
            sqlx::query_scalar("SELECT reason FROM dead_letters WHERE event_id = $1").bind(other);
        query
            .fetch_optional(&drill.pair.payments_db)
            .await
            .unwrap()
            .ok_or("none")
    })
    .await;
    for id in [first, other, order] {
        assert!(reason.contains(&id.to_string()), "{reason}");
    }
    await_incident(&drill.pair.payments_db, "event_conflict").await;
    let [_, payments] = drill.operators();
    super::await_reported(&payments, "event_conflict").await;
}

#[tokio::test]
#[ignore = "long drill"]
async fn an_order_that_cannot_be_repaired_blocks_only_itself_also_after_a_restart() {
    let drill = Drill::start().await;
    let order = *drill.place_paid(1).await.first().expect("an order");
    drill.await_all_published().await;
    // The backup has a trigger that makes the repair of this order fail. It lets a request pass, so that
    // only the write barrier can refuse one.
    let db = &drill.pair.orders_db;
    let refuse = "CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RAISE ''not now''; END';
                  CREATE TRIGGER refuse BEFORE UPDATE ON orders FOR EACH ROW
                  WHEN (NEW.status = 'cancelled' AND current_setting('orders.allow_change_without_event', true) = 'on')
                  EXECUTE FUNCTION refuse()";
    let allow = "DROP FUNCTION refuse CASCADE";
    let run = async |sql| {
        eventually(WAIT_TIMEOUT, sql, async || {
            sqlx::raw_sql(sql).execute(db).await
        })
        .await;
    };
    run(refuse).await;
    let backup = save(&drill.pair.orders_url).await;
    run(allow).await;
    let cancel = async || drill.pair.api.cancel(order).await;
    eventually(WAIT_TIMEOUT, "the order is cancelled", cancel).await;
    drill.pair.await_status(order, "refunded").await;
    drill.await_all_published().await;
    restore(&backup).await.unwrap();
    let service = &drill.pair.orders[0];
    await_unhealthy(service, "outbox").await;
    super::await_reported(&drill.operators()[0], "outbox_rolled_back").await;
    // The refund's handler waits for the cancellation.
    let parked = "SELECT event_type FROM parked_events";
    test_support::await_rows(db, parked, &["PaymentRefunded"]).await;

    drill.pair.nats.stop().await.unwrap();
    service.kill().await.unwrap();
    service.restart().await.unwrap();
    await_unhealthy(service, "outbox").await;
    let response = send(http_client().post(service.url(&format!("/orders/{order}/cancel")))).await;
    let problem = response.problem(503).to_string();
    assert!(problem.contains("is recovering its data"), "{problem}");
    assert!(response.header("retry-after").is_some(), "{response:?}");
    let other = place_at_first_try(&drill.pair).await.id;

    run(allow).await;
    drill.pair.await_status(order, "refunded").await;
    drill.pair.nats.restart().await.unwrap();
    drill.assert_recovered(&[order, other].into()).await;
}

#[tokio::test]
#[ignore = "long drill"]
async fn the_error_of_a_repairer_is_logged_once_and_the_incident_ends_with_its_cause() {
    let drill = Drill::start().await;
    let db = &drill.pair.orders_db;
    let orders = drill.place(2).await;
    drill.await_statuses(&orders, "paid").await;
    // Only the backup has this trigger. A sequence counts even in a transaction that rolls back.
    let fault = "
        CREATE SEQUENCE failures;
        CREATE FUNCTION fail() RETURNS trigger LANGUAGE plpgsql AS $$
            BEGIN PERFORM nextval('failures'); RAISE 'a bug in the repairer'; END $$;
        CREATE TRIGGER fail BEFORE UPDATE ON orders FOR EACH ROW WHEN (NEW.status = 'cancelled') EXECUTE FUNCTION fail()";
    run(db, fault).await;
    drill.stop_payment_service().await;
    let backup = save(&drill.pair.orders_url).await;
    run(db, "DROP TRIGGER fail ON orders").await;
    for order in &orders {
        cancel_with_retries(&drill, *order).await;
    }
    drill.await_all_published().await;

    restore(&backup).await.unwrap();
    // Both orders have failed twice, and a third round has started.
    await_rows(db, "SELECT last_value > 4 FROM failures", &["t"]).await;
    let log = drill.pair.orders[0].log();
    assert_eq!(log.matches("a bug in the repairer").count(), 1, "{log}");

    run(db, "DROP TRIGGER fail ON orders").await;
    drill.start_payment_service().await;
    drill.await_statuses(&orders, "refunded").await;
    let open = "SELECT kind FROM data_loss_incidents WHERE resolved_at IS NULL";
    await_rows(db, open, &[]).await;
}
