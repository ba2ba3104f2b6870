//! outboxctl replay, under running services.

use std::collections::BTreeSet;

use e2e_tests::Pair;
use futures::future::join_all;
use outbox_core::nats::MESSAGE_ID;
use serde_json::json;
use test_support::await_eq;
use test_support::outboxctl::snapshot;
use test_support::things::messages;
use uuid::Uuid;

use crate::support::orders::paid;
use crate::support::outboxctl::orders_ctl;

#[tokio::test]
async fn a_replay_inside_the_duplicate_window_has_no_second_effect() {
    let pair = Pair::start().await;
    let orders: BTreeSet<Uuid> = join_all((0..3).map(|_| paid(&pair)))
        .await
        .iter()
        .map(|order| order.id)
        .collect();
    let counts = pair.assert_guarantees(&orders).await;
    let before = snapshot(&pair.orders_db).await;
    let effects = snapshot(&pair.payments_db).await;
    let ctl = orders_ctl(&pair);

    let (dry, applied) = ctl
        .dry_run_then_apply(&["replay", "--type", "OrderCreated", "--since", "1h"])
        .await;
    assert_eq!(
        (
            &dry["result"]["impact"]["events"],
            &applied["result"]["replayed"]["sent"]
        ),
        (&json!(3), &json!(3))
    );
    assert_eq!(
        ctl.last_action().await,
        ("alice".into(), "replay".into(), 3, true)
    );

    let jetstream = pair.nats.jetstream().await.unwrap();
    let sent = messages(&jetstream, "ORDERS").await;
    assert_eq!(sent.len(), 6 + 3);
    for again in &sent[6..] {
        let first = sent[..6]
            .iter()
            .find(|first| first.headers["ce-id"] == again.headers["ce-id"])
            .unwrap();
        assert_ne!(first.headers[MESSAGE_ID], again.headers[MESSAGE_ID]);
        let others = |message: &outbox_core::nats::WireMessage| {
            let mut headers = message.headers.clone();
            headers.remove(MESSAGE_ID);
            (headers, message.payload.clone())
        };
        assert_eq!(others(first), others(again), "it differs in nothing else");
    }
    await_eq("the consumer has taken them all", 9, async || {
        let stream = jetstream.get_stream("ORDERS").await.unwrap();
        let consumer = stream.consumer_info("payment-service").await.unwrap();
        consumer.ack_floor.stream_sequence
    })
    .await;
    assert_eq!(
        snapshot(&pair.payments_db).await,
        effects,
        "no second effect"
    );
    let after = snapshot(&pair.orders_db).await;
    assert_eq!(
        after["outbox_deliveries"], before["outbox_deliveries"],
        "what is published stays as it is"
    );
    assert_eq!(
        pair.assert_guarantees(&orders).await,
        e2e_tests::Counts {
            duplicates: 3,
            ..counts
        }
    );
}
