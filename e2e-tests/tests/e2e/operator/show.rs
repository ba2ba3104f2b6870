//! outboxctl show and status, across both services.

use e2e_tests::Pair;
use serde_json::{Value, json};
use test_support::eventually;
use test_support::outboxctl::{Ctl, fits_80_columns};

use crate::support::WAIT_TIMEOUT;
use crate::support::orders::{event_of, paid};
use crate::support::outboxctl::orders_ctl;

#[tokio::test]
async fn show_traces_an_event_from_either_service_by_any_of_its_ids() {
    let pair = Pair::start().await;
    let order = paid(&pair).await.id;
    pair.assert_guarantees(&[order].into()).await;
    let created = event_of(&pair, order, "OrderCreated").await;
    let correlation: String = sqlx::query_scalar(
        "SELECT headers ->> 'correlationid' FROM outbox_events WHERE event_id = $1",
    )
    .bind(created)
    .fetch_one(&pair.orders_db)
    .await
    .unwrap();

    let orders = orders_ctl(&pair);
    let shown = orders.json(&["show", &created.to_string()]).await;
    let [ours, theirs] = &shown["databases"].as_array().unwrap()[..] else {
        panic!("{shown}")
    };
    assert_eq!(
        (&ours["service"], &ours["outbox"][0]["state"]),
        (&json!("order-service"), &json!("published"))
    );
    assert_eq!(ours["outbox"][0]["payload"]["order_id"], json!(order));
    assert_eq!(
        (
            &theirs["inbox"][0]["state"],
            &theirs["inbox"][0]["event_id"]
        ),
        (&json!("processed"), &json!(created))
    );
    let found = &shown["messages"][0];
    assert_eq!(
        (&found["stream"], &found["sequence"]),
        (&json!("ORDERS"), &json!(1))
    );
    assert_eq!(
        found["consumers"],
        json!([{"consumer": "payment-service", "state": "acknowledged"}])
    );

    let of_aggregate = orders.json(&["show", &order.to_string()]).await;
    assert_eq!(
        of_aggregate["databases"][0]["outbox"]
            .as_array()
            .unwrap()
            .len(),
        2,
        "created and paid"
    );
    assert_eq!(
        of_aggregate["databases"][1]["sequences"][0]["last_sequence"],
        2
    );
    let of_request = orders.json(&["show", &correlation]).await;
    let events = |side: usize| {
        of_request["databases"][side]["outbox"]
            .as_array()
            .unwrap()
            .len()
    };
    assert_eq!(
        (events(0), events(1)),
        (2, 1),
        "what the request led to, in both services"
    );

    // payment-service alone knows what it did with it.
    let alone = Ctl::new(&pair.payments_db, pair.nats.url())
        .json(&["show", &created.to_string()])
        .await;
    assert_eq!(alone["databases"][0]["inbox"][0]["state"], "processed");
    let text = orders.run(&["show", &created.to_string()]).await.out;
    for word in [
        "OrderCreated",
        "ORDERS 1",
        "acknowledged",
        "inbox of payment-service",
        &correlation,
    ] {
        assert!(text.contains(word), "{word} is not in\n{text}");
    }
    fits_80_columns(&text);
    let unknown = orders.run(&["show", "no-such-request"]).await;
    assert_eq!(
        (unknown.code, unknown.out.as_str()),
        (1, "no-such-request not found\n")
    );
}

#[tokio::test]
async fn status_of_a_healthy_pair_is_good_and_says_how_far_consumers_are() {
    let pair = Pair::start().await;
    let order = paid(&pair).await.id;
    pair.assert_guarantees(&[order].into()).await;
    let ctl = orders_ctl(&pair);
    let status = eventually(
        WAIT_TIMEOUT,
        "the consumers have acknowledged",
        async || {
            let output = ctl.run(&["status", "--json"]).await;
            let status = output.json();
            let is_done =
                |consumer: &Value| consumer["ack_pending"] == 0 && consumer["pending"] == 0;
            let consumers = [
                &status["broker"]["stream"]["consumers"][0],
                &status["broker"]["consumes"][0],
            ];
            if output.code == 0 && consumers.iter().all(|consumer| is_done(consumer)) {
                Ok(status)
            } else {
                Err(output)
            }
        },
    )
    .await;
    assert_eq!(status["broker"]["stream"]["messages"], 2);
    assert_eq!(
        status["broker"]["stream"]["consumers"][0]["name"],
        "payment-service"
    );
    let consumes = &status["broker"]["consumes"][0];
    assert_eq!(
        (&consumes["stream"], &consumes["name"]),
        (&json!("PAYMENTS"), &json!("order-service"))
    );
    assert_eq!(
        (
            &status["published_last_minute"],
            &status["processed_last_minute"]
        ),
        (&json!(2), &json!(1))
    );
    assert_eq!(
        (&status["states"], &status["problems"]),
        (&json!({}), &json!([]))
    );
    let text = ctl.run(&["status"]).await.out;
    for line in [
        "order-service → stream ORDERS",
        "every event is published",
        "no problem",
    ] {
        assert!(text.contains(line), "{line} is not in\n{text}");
    }
}
