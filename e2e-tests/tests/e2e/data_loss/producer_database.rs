//! order-service's database is restored to a point behind its stream.

use serde_json::json;
use test_support::http_client;
use uuid::Uuid;

use super::{Drill, Services, await_incident, eventually, restore, save};
use crate::support::WAIT_TIMEOUT;
use crate::support::health::{await_ready, await_unready};
use crate::support::http::send;

/// The backup predates the payments.
async fn cancelled_orders_are_refunded(services: Services) {
    let drill = Drill::start().await;
    drill.stop_payment_service().await;
    let orders = drill.place_published_only(5).await;
    let backup = save(&drill.pair.orders_url).await;
    drill.start_payment_service().await;
    drill.await_statuses(&orders, "paid").await;
    drill.await_all_published().await;

    drill.run_restore(services, restore(&backup)).await;
    await_ready(&drill.pair).await;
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

#[tokio::test]
async fn orders_whose_payment_was_lost_are_refunded_when_cancelled() {
    cancelled_orders_are_refunded(Services::Running).await;
}

#[tokio::test]
#[ignore = "long drill"]
async fn orders_whose_payment_was_lost_while_stopped_are_refunded() {
    cancelled_orders_are_refunded(Services::Stopped).await;
}

/// Accepted orders are lost, so an operator must resolve the incident.
async fn an_operator_decides(services: Services) {
    let drill = Drill::start().await;
    drill.place_paid(3).await;
    let backup = save(&drill.pair.orders_url).await;
    let lost = drill.place_paid(5).await;
    drill.await_all_published().await;
    drill.run_restore(services, restore(&backup)).await;

    let service = &drill.pair.orders[0];
    await_unready(service, "outbox").await;
    let order = json!({"customer_id": Uuid::new_v4(), "total": {"amount": 100, "currency": "EUR"}});
    let response = send(http_client().post(service.url("/orders")).json(&order)).await;
    assert_eq!(response.status, 503, "{response:?}");
    assert!(response.header("retry-after").is_some(), "{response:?}");
    let [ctl, _] = drill.operators();
    super::await_reported(&ctl, "outbox_rolled_back").await;
    // The consumer keeps retrying parked events, so the tables cannot be compared around the dry
    // run.
    let dry = ctl
        .json(&["incidents", "resolve", "outbox_rolled_back"])
        .await;
    assert_eq!(
        send(http_client().post(service.url("/orders")).json(&order))
            .await
            .status,
        503
    );
    assert!(ctl.actions().await.is_empty());
    ctl.json(&["incidents", "resolve", "outbox_rolled_back", "--yes"])
        .await;
    let listed = dry.to_string();
    for order in &lost {
        assert!(
            listed.contains(&order.to_string()),
            "{order} is behind: {listed}"
        );
    }
    await_ready(&drill.pair).await;
    let backfilled: i64 = sqlx::query_scalar(
        "SELECT count(*) FROM outbox_events JOIN outbox_deliveries USING (event_id)
         WHERE outbox_events.aggregate_id = ANY ($1::text[]) AND published_at IS NOT NULL",
    )
    .bind(lost.iter().copied().collect::<Vec<_>>())
    .fetch_one(&drill.pair.orders_db)
    .await
    .unwrap();
    assert_eq!(backfilled, 10, "each order's OrderCreated and OrderPaid");
    drill.place_paid(3).await;
    assert!(
        super::incidents(&drill.pair.orders_db).await.1,
        "the operator has accepted the loss"
    );
}

#[tokio::test]
async fn lost_orders_stop_new_ones_until_an_operator_decides() {
    an_operator_decides(Services::Running).await;
}

#[tokio::test]
#[ignore = "long drill"]
async fn orders_lost_while_stopped_stop_new_ones_too() {
    an_operator_decides(Services::Stopped).await;
}

/// The SQL that the runbook gives for rows that are behind.
fn runbook_sql() -> &'static str {
    let runbook = include_str!("../../../../docs/runbook.md");
    let blocks = runbook
        .split("```sql")
        .skip(1)
        .filter_map(|rest| rest.split("```").next());
    blocks
        .into_iter()
        .find(|sql| sql.contains("recovered_events"))
        .expect("the runbook says how to repair rows")
}

#[tokio::test]
async fn lost_orders_repaired_as_the_runbook_says_are_all_there() {
    let drill = Drill::start().await;
    let mut orders = drill.place_paid(2).await;
    let backup = save(&drill.pair.orders_url).await;
    orders.extend(drill.place_paid(3).await);
    let cancelled = drill.place_paid(2).await;
    for order in &cancelled {
        drill.pair.cancel(*order).await;
    }
    drill.await_statuses(&cancelled, "refunded").await;
    orders.extend(cancelled);
    drill.await_all_published().await;
    drill.run_restore(Services::Running, restore(&backup)).await;

    let [ctl, _] = drill.operators();
    super::await_reported(&ctl, "outbox_rolled_back").await;
    sqlx::raw_sql(runbook_sql())
        .execute(&drill.pair.orders_db)
        .await
        .unwrap();
    ctl.json(&["incidents", "resolve", "outbox_rolled_back", "--yes"])
        .await;
    drill.assert_recovered(&orders).await;
}

/// Without the producer's own check: an event under a known sequence is not the event that is
/// known.
#[tokio::test]
async fn another_event_under_a_known_sequence_is_a_dead_letter() {
    let drill = Drill::start().await;
    let order = *drill.place_paid(1).await.first().expect("an order");
    let first = crate::support::orders::event_of(&drill.pair, order, "OrderPaid").await;
    crate::support::orders::await_processed(&drill.pair, first).await;
    let other = Uuid::now_v7();
    crate::support::orders::publish_order_event(&drill.pair, other, order, 2, "1").await;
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
async fn a_restart_without_the_broker_does_not_lift_the_write_block() {
    let drill = Drill::start().await;
    let backup = save(&drill.pair.orders_url).await;
    drill.place_paid(1).await;
    restore(&backup).await.unwrap();
    let service = &drill.pair.orders[0];
    await_unready(service, "outbox").await;

    drill.pair.nats.stop().await.unwrap();
    service.kill().await.unwrap();
    service.restart().await.unwrap();
    await_unready(service, "outbox").await;
    let order = json!({"customer_id": Uuid::new_v4(), "total": {"amount": 100, "currency": "EUR"}});
    let post = async || {
        send(http_client().post(service.url("/orders")).json(&order))
            .await
            .status
    };
    assert_eq!(post().await, 503);
    assert_eq!(
        send(http_client().get(service.admin_url("/health/ready")))
            .await
            .status,
        200,
        "it serves reads"
    );

    drill.operators()[0]
        .json(&["incidents", "resolve", "outbox_rolled_back", "--yes"])
        .await;
    assert_eq!(post().await, 201);
}
