//! outboxctl erase, as docs/rare/erase.md describes it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use e2e_tests::{Call, MockGateway, Pair, Reply};
use serde_json::{Value, json};
use test_support::await_rows;
use test_support::outboxctl::{Ctl, snapshot};
use uuid::Uuid;

use super::inbox::with_dead_letters;
use crate::support::WAIT_TIMEOUT;
use crate::support::orders::{allow_charges, await_processed, event_of, paid};
use crate::support::outboxctl::{orders_ctl, payments_ctl};

async fn erase(ctl: &Ctl, order: Uuid) -> Value {
    let command = ["erase", "order", &order.to_string()];
    ctl.await_success(&command).await;
    let (dry, applied) = ctl.dry_run_then_apply(&command).await;
    assert_eq!(dry["result"], applied["result"]);
    applied["result"].clone()
}

#[tokio::test]
#[ignore = "long drill"]
async fn erase_refuses_while_a_refund_is_retried_and_a_new_event_under_the_key_conflicts() {
    let is_down = Arc::new(AtomicBool::new(true));
    let script = {
        let is_down = Arc::clone(&is_down);
        move |call: &Call| {
            if call.is_refund() && is_down.load(Ordering::Relaxed) {
                Reply::Status(503)
            } else {
                Reply::Done
            }
        }
    };
    let gateway = MockGateway::start(script).await;
    let pair = Pair::builder()
        .payment_setting("PAYMENT_GATEWAY_URL", gateway.url())
        .start()
        .await;
    let ctl = orders_ctl(&pair);
    let order = paid(&pair).await.id;
    let single = Uuid::now_v7();
    let append = |key: Uuid| {
        sqlx::query("SELECT outbox_append('order', $1, 1, 'OrderDeclined', '{}')").bind(key)
    };
    append(single).execute(&pair.orders_db).await.unwrap();
    pair.cancel(order).await;
    ctl.await_erase_refusal(
        "order",
        order,
        "OrderCancelled is parked in payment-service",
    )
    .await;

    is_down.store(false, Ordering::Relaxed);
    pair.await_status(order, "refunded").await;
    for key in [order, single] {
        erase(&ctl, key).await;
    }
    // Also after retention has deleted the ids.
    test_support::rows::run(&pair.payments_db, "DELETE FROM processed_events").await;
    for key in [order, single] {
        append(key).execute(&pair.orders_db).await.unwrap();
    }
    await_rows(
        &pair.payments_db,
        "SELECT count(*) FROM dead_letters WHERE reason LIKE '%has sequence 1%'",
        &["2"],
    )
    .await;
}

#[tokio::test]
#[ignore = "long drill"]
async fn an_erased_aggregate_stays_erased_and_its_later_events_take_effect() {
    let (pair, orders) = with_dead_letters().await;
    let producer = orders_ctl(&pair);
    let consumer = payments_ctl(&pair);
    allow_charges(&pair).await;
    consumer
        .json(&[
            "dead-letters",
            "discard",
            "--aggregate",
            &orders[1].to_string(),
            "--yes",
        ])
        .await;
    consumer
        .json(&[
            "dead-letters",
            "retry",
            "--aggregate",
            &orders[2].to_string(),
            "--yes",
        ])
        .await;
    await_processed(&pair, event_of(&pair, orders[1], "OrderCancelled").await).await;
    pair.await_status(orders[2], "refunded").await;
    producer
        .json(&["replay", "--aggregate", &orders[0].to_string(), "--yes"])
        .await;
    let newest = paid(&pair).await.id;

    producer
        .await_erase_refusal(
            "order",
            orders[0],
            "OrderCreated is a dead letter in payment-service",
        )
        .await;
    consumer
        .json(&[
            "dead-letters",
            "discard",
            "--aggregate",
            &orders[0].to_string(),
            "--yes",
        ])
        .await;
    await_processed(&pair, event_of(&pair, orders[0], "OrderCancelled").await).await;

    // The end of the stream, its beginning, and a discarded event.
    for (order, messages, actions) in [(newest, 2, 0), (orders[0], 4, 1), (orders[1], 2, 1)] {
        let expected = json!({"outbox_events": 2, "messages": messages, "operator_actions": actions, "unchecked": []});
        assert_eq!(erase(&producer, order).await, expected);
    }
    // A start runs every check of the reconciler.
    for service in [&pair.orders[0], &pair.payments[0]] {
        service.kill().await.unwrap();
        service.restart().await.unwrap();
        service.wait_until_ready(WAIT_TIMEOUT).await.unwrap();
    }
    assert_eq!(producer.json(&["republish"]).await["result"]["events"], 0);
    let kept = orders[2].to_string();
    assert_eq!(
        producer.json(&["status"]).await["broker"]["stream"]["messages"],
        3
    );
    assert_eq!(
        producer.json(&["show", &kept]).await["messages"]
            .as_array()
            .unwrap()
            .len(),
        3
    );
    assert_eq!(producer.json(&["list"]).await.as_array().unwrap().len(), 3);
    let inbox = snapshot(&pair.payments_db).await;
    assert!(inbox["parked_events"].is_empty() && inbox["dead_letters"].is_empty());
    let copies: Vec<_> = inbox["operator_actions"]
        .lines()
        .filter(|row| row.contains("payload"))
        .collect();
    assert!(copies.len() == 1 && copies[0].contains(&kept), "{copies:?}");

    pair.cancel(newest).await;
    pair.await_status(newest, "refunded").await;
    let after_dead_letter = "WITH changed AS (UPDATE orders SET version = 3 WHERE id = $1)
                             SELECT outbox_append('order', $1, 3, 'OrderDeclined', '{}')";
    await_processed(
        &pair,
        sqlx::query_scalar(after_dead_letter)
            .bind(orders[0])
            .fetch_one(&pair.orders_db)
            .await
            .unwrap(),
    )
    .await;
    producer.json(&["audit"]).await;
    for ctl in [producer, consumer] {
        assert_eq!(ctl.json(&["status"]).await["incidents"], json!([]));
    }
}
