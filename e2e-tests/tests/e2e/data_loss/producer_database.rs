//! The producer's database forgets: order-service's comes back from a backup, behind its stream.

use serde_json::json;
use test_support::http_client;
use uuid::Uuid;

use super::{Drill, Services, eventually, is_on_record, restore, save, status_names};
use crate::support::WAIT_TIMEOUT;
use crate::support::health::{becomes_ready, becomes_unready};
use crate::support::http::send;

/// The orders were paid, and their database no longer knows.
async fn cancelled_orders_are_refunded(services: Services) {
    let drill = Drill::start().await;
    drill.stop_payment_service().await;
    let orders = drill.place_published_only(5).await;
    let point = save(&drill.pair.orders_url).await;
    drill.start_payment_service().await;
    drill.all_become(&orders, "paid").await;
    drill.all_is_published().await;

    drill.bring_back(services, restore(&point)).await;
    becomes_ready(&drill.pair).await;
    for order in &orders {
        // Refused with 503 while the service reads again what it has forgotten.
        eventually(2 * WAIT_TIMEOUT, "the order is cancelled", async || {
            drill.pair.api.cancel(*order).await.map_err(|error| error.to_string())
        })
        .await;
    }
    drill.all_become(&orders, "refunded").await;
    drill.ends_well(&orders).await;
    is_on_record(&drill.pair.orders_db, "inbox_rolled_back").await;
}

#[tokio::test]
async fn orders_whose_payment_was_forgotten_are_refunded_when_cancelled() {
    cancelled_orders_are_refunded(Services::Run).await;
}

#[tokio::test]
#[ignore = "long drill"]
async fn orders_whose_payment_was_forgotten_while_stopped_are_refunded() {
    cancelled_orders_are_refunded(Services::AreStopped).await;
}

/// Orders that clients were promised are gone: only an operator can decide what becomes of them.
async fn an_operator_decides(services: Services) {
    let drill = Drill::start().await;
    drill.place_paid(3).await;
    let point = save(&drill.pair.orders_url).await;
    let forgotten = drill.place_paid(5).await;
    drill.all_is_published().await;
    drill.bring_back(services, restore(&point)).await;

    let service = &drill.pair.orders[0];
    becomes_unready(service, "outbox").await;
    let order = json!({"customer_id": Uuid::new_v4(), "total": {"amount": 100, "currency": "EUR"}});
    let refusal = send(http_client().post(service.url("/orders")).json(&order)).await;
    assert_eq!(refusal.status, 503, "{refusal:?}");
    assert!(refusal.header("retry-after").is_some(), "{refusal:?}");
    let [ctl, _] = drill.operators();
    status_names(&ctl, "outbox_rolled_back").await;
    // The consumer keeps retrying parked events, so the tables cannot be compared around the dry run.
    let dry = ctl.json(&["incidents", "resolve", "outbox_rolled_back"]).await;
    assert_eq!(send(http_client().post(service.url("/orders")).json(&order)).await.status, 503);
    assert!(ctl.actions().await.is_empty());
    ctl.json(&["incidents", "resolve", "outbox_rolled_back", "--yes"]).await;
    let listed = dry.to_string();
    for order in &forgotten {
        assert!(listed.contains(&order.to_string()), "{order} is behind: {listed}");
    }
    becomes_ready(&drill.pair).await;
    let adopted: i64 = sqlx::query_scalar(
        "SELECT count(*) FROM outbox_events JOIN outbox_deliveries USING (event_id)
         WHERE outbox_events.aggregate_id = ANY ($1::text[]) AND published_at IS NOT NULL",
    )
    .bind(forgotten.iter().copied().collect::<Vec<_>>())
    .fetch_one(&drill.pair.orders_db)
    .await
    .unwrap();
    assert_eq!(adopted, 10, "each order's OrderCreated and OrderPaid");
    drill.place_paid(3).await;
    assert!(super::losses(&drill.pair.orders_db).await.1, "the operator has accepted the loss");
}

#[tokio::test]
async fn forgotten_orders_stop_new_ones_until_an_operator_decides() {
    an_operator_decides(Services::Run).await;
}

#[tokio::test]
#[ignore = "long drill"]
async fn orders_forgotten_while_stopped_stop_new_ones_too() {
    an_operator_decides(Services::AreStopped).await;
}

/// The SQL that the runbook gives for rows that are behind.
fn runbook_sql() -> &'static str {
    let page = include_str!("../../../../docs/runbook.md");
    let blocks = page.split("```sql").skip(1).filter_map(|rest| rest.split("```").next());
    blocks.into_iter().find(|sql| sql.contains("recovered_events")).expect("the runbook says how to repair rows")
}

#[tokio::test]
async fn forgotten_orders_repaired_as_the_runbook_says_are_all_there() {
    let drill = Drill::start().await;
    let mut orders = drill.place_paid(2).await;
    let point = save(&drill.pair.orders_url).await;
    orders.extend(drill.place_paid(3).await);
    let cancelled = drill.place_paid(2).await;
    for order in &cancelled {
        drill.pair.cancel(*order).await;
    }
    drill.all_become(&cancelled, "refunded").await;
    orders.extend(cancelled);
    drill.all_is_published().await;
    drill.bring_back(Services::Run, restore(&point)).await;

    let [ctl, _] = drill.operators();
    status_names(&ctl, "outbox_rolled_back").await;
    sqlx::raw_sql(runbook_sql()).execute(&drill.pair.orders_db).await.unwrap();
    ctl.json(&["incidents", "resolve", "outbox_rolled_back", "--yes"]).await;
    drill.ends_well(&orders).await;
}

/// Without the producer's own check: an event under a known sequence is not the event that is known.
#[tokio::test]
async fn another_event_under_a_known_sequence_is_a_dead_letter() {
    let drill = Drill::start().await;
    let order = *drill.place_paid(1).await.first().expect("an order");
    let first = crate::support::orders::event_of(&drill.pair, order, "OrderPaid").await;
    crate::support::orders::is_processed(&drill.pair, first).await;
    let other = Uuid::now_v7();
    crate::support::orders::publish_order_event(&drill.pair, other, order, 2, "1").await;
    let reason: String = eventually(WAIT_TIMEOUT, "a dead letter", async || {
        let query = sqlx::query_scalar("SELECT reason FROM dead_letters WHERE event_id = $1").bind(other);
        query.fetch_optional(&drill.pair.payments_db).await.unwrap().ok_or("none")
    })
    .await;
    for id in [first, other, order] {
        assert!(reason.contains(&id.to_string()), "{reason}");
    }
    is_on_record(&drill.pair.payments_db, "event_conflict").await;
    let [_, payments] = drill.operators();
    status_names(&payments, "event_conflict").await;
}

#[tokio::test]
async fn a_restart_without_the_broker_does_not_lift_the_write_block() {
    let drill = Drill::start().await;
    let point = save(&drill.pair.orders_url).await;
    drill.place_paid(1).await;
    restore(&point).await.unwrap();
    let service = &drill.pair.orders[0];
    becomes_unready(service, "outbox").await;

    drill.pair.nats.stop().await.unwrap();
    service.kill().await.unwrap();
    service.restart().await.unwrap();
    becomes_unready(service, "outbox").await;
    let order = json!({"customer_id": Uuid::new_v4(), "total": {"amount": 100, "currency": "EUR"}});
    let post = async || send(http_client().post(service.url("/orders")).json(&order)).await.status;
    assert_eq!(post().await, 503);
    assert_eq!(send(http_client().get(service.admin_url("/health/ready"))).await.status, 200, "it serves reads");

    drill.operators()[0].json(&["incidents", "resolve", "outbox_rolled_back", "--yes"]).await;
    assert_eq!(post().await, 201);
}
