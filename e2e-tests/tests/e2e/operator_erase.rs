//! outboxctl erase, as the runbook describes it.

use async_nats::jetstream::consumer::pull;
use serde_json::{Value, json};
use test_support::eventually;
use test_support::things::drain;
use uuid::Uuid;

use crate::operator_inbox::with_dead_letters;
use crate::support::WAIT_TIMEOUT;
use crate::support::orders::allow_charges;
use crate::support::orders::{await_processed, event_of, paid};
use crate::support::outboxctl::{Ctl, published_outbox, snapshot};

async fn erase(ctl: &Ctl, order: Uuid) -> Value {
    let command = ["erase", "order", &order.to_string()];
    eventually(WAIT_TIMEOUT, "the checkpoints pass its events", async || {
        let output = ctl.run(&command).await;
        if output.code == 0 { Ok(()) } else { Err(output) }
    })
    .await;
    let (dry, applied) = ctl.dry_run_then_apply(&command).await;
    assert_eq!(dry["result"], applied["result"]);
    applied["result"].clone()
}

#[tokio::test]
async fn an_erased_aggregate_stays_erased_and_its_later_events_take_effect() {
    let (pair, orders) = with_dead_letters().await;
    let producer = Ctl::of_orders(&pair);
    let consumer = Ctl::of_payments(&pair);
    allow_charges(&pair).await;
    consumer.json(&["dead-letters", "discard", "--aggregate", &orders[1].to_string(), "--yes"]).await;
    consumer.json(&["dead-letters", "retry", "--aggregate", &orders[2].to_string(), "--yes"]).await;
    await_processed(&pair, event_of(&pair, orders[1], "OrderCancelled").await).await;
    pair.await_status(orders[2], "refunded").await;
    producer.json(&["replay", "--aggregate", &orders[0].to_string(), "--yes"]).await;
    let newest = paid(&pair).await.id;

    // The end of the stream, its beginning, and a discarded event.
    for (order, messages, unapplied, actions) in [(newest, 2, 0, 0), (orders[0], 4, 1, 0), (orders[1], 2, 0, 1)] {
        let expected = json!({"outbox_events": 2, "messages": messages, "parked_events": unapplied,
                              "dead_letters": unapplied, "operator_actions": actions, "timeouts": 0, "unchecked": []});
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
    assert_eq!(producer.json(&["status"]).await["broker"]["stream"]["messages"], 3);
    assert_eq!(producer.json(&["show", &kept]).await["messages"].as_array().unwrap().len(), 3);
    assert_eq!(producer.json(&["list"]).await.as_array().unwrap().len(), 3);
    let inbox = snapshot(&pair.payments_db).await;
    assert!(inbox["parked_events"].is_empty() && inbox["dead_letters"].is_empty());
    let copies: Vec<_> = inbox["operator_actions"].lines().filter(|row| row.contains("payload")).collect();
    assert!(copies.len() == 1 && copies[0].contains(&kept), "{copies:?}");

    pair.cancel(newest).await;
    pair.await_status(newest, "refunded").await;
    let after_dead_letter = "WITH changed AS (UPDATE orders SET version = 3 WHERE id = $1)
                             SELECT outbox_append('order', $1, 3, 'OrderArchived', '{}')";
    await_processed(
        &pair,
        sqlx::query_scalar(after_dead_letter).bind(orders[0]).fetch_one(&pair.orders_db).await.unwrap(),
    )
    .await;
    producer.json(&["audit"]).await;
    for ctl in [producer, consumer] {
        assert_eq!(ctl.json(&["status"]).await["incidents"], json!([]));
    }
}

#[tokio::test]
async fn erase_refuses_events_in_flight_and_names_unchecked_subscriptions() {
    let (outbox, ctl) = published_outbox(0).await;
    let key = Uuid::now_v7();
    outbox.insert(key, 1..=1, "Secret").await;
    let kind = ctl.json(&["list"]).await[0]["aggregate_type"].clone();
    let erase = async |key: Uuid| ctl.run(&["erase", kind.as_str().unwrap(), &key.to_string(), "--yes"]).await;
    assert!(erase(key).await.err.contains("unpublished events"));
    drain(&outbox.relay()).await;
    let config = pull::Config { durable_name: Some("slow".into()), ..Default::default() };
    outbox.jetstream.create_consumer_on_stream(config, &outbox.name.name).await.unwrap();
    assert!(erase(key).await.err.contains("slow has not reached message 1"));
    let other = erase(Uuid::now_v7()).await;
    assert!(other.code == 1 && other.out.contains("subscription slow may have copies"), "{other:?}");
    assert_eq!((outbox.count("true").await, outbox.published().await.len()), (1, 1));
}
