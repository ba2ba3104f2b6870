//! README's guarantees, tested on both services.

use std::collections::BTreeSet;
use std::time::Duration;

use e2e_tests::{Counts, MockGateway, Pair, Reply, Service};
use futures::future::join_all;
use serde_json::json;
use test_support::await_row;
use test_support::sql::run;
use test_support::things::messages;
use uuid::Uuid;

use crate::support::WAIT_TIMEOUT;

async fn event_types(pair: &Pair, stream: &str, order: Uuid) -> Vec<String> {
    let jetstream = pair.nats.jetstream().await.unwrap();
    let about = |payload: &[u8]| {
        serde_json::from_slice::<serde_json::Value>(payload).unwrap()["order_id"] == json!(order)
    };
    let messages = messages(&jetstream, stream).await;
    messages
        .iter()
        .filter(|m| about(&m.payload))
        .map(|m| m.headers["ce-type"].clone())
        .collect()
}

#[tokio::test]
async fn each_order_outcome_is_published_in_order_by_both_services() {
    let pair = Pair::start().await;
    let paid = pair.place(12_500, "EUR").await.id;
    let declined = pair.place(12_513, "EUR").await.id;
    let refunded = pair.place(99, "JPY").await.id;
    pair.await_status(paid, "paid").await;
    pair.await_status(declined, "declined").await;
    pair.await_status(refunded, "paid").await;
    assert_eq!(pair.cancel(refunded).await.status, "cancelled");
    pair.await_status(refunded, "refunded").await;

    let counts = pair
        .assert_guarantees(&[paid, declined, refunded].into())
        .await;
    assert_eq!(
        counts,
        Counts {
            orders: 3,
            events: 8 + 4,
            duplicates: 0
        }
    );
    assert_eq!(
        event_types(&pair, "ORDERS", paid).await,
        ["OrderCreated", "OrderPaid"]
    );
    assert_eq!(
        event_types(&pair, "PAYMENTS", paid).await,
        ["PaymentCaptured"]
    );
    assert_eq!(
        event_types(&pair, "ORDERS", declined).await,
        ["OrderCreated", "OrderDeclined"]
    );
    assert_eq!(
        event_types(&pair, "PAYMENTS", declined).await,
        ["PaymentDeclined"]
    );
    assert_eq!(
        event_types(&pair, "ORDERS", refunded).await,
        [
            "OrderCreated",
            "OrderPaid",
            "OrderCancelled",
            "OrderRefunded"
        ]
    );
    assert_eq!(
        event_types(&pair, "PAYMENTS", refunded).await,
        ["PaymentCaptured", "PaymentRefunded"]
    );
    let payment = pair.payment_of(declined).await.unwrap();
    assert_eq!(
        (payment.status.as_str(), payment.reason.as_deref()),
        ("declined", Some("insufficient_funds"))
    );
}

#[tokio::test]
async fn the_sandbox_declines_a_payment_method_at_any_price() {
    let pair = Pair::start().await;
    let method = Some("pm_card_chargeDeclined");
    let order = pair.api.place_with(Uuid::new_v4(), 12_500, "EUR", method);
    pair.await_status(order.await.unwrap().id, "declined").await;
}

#[tokio::test]
async fn the_checker_finds_every_kind_of_violation() {
    let gateway = MockGateway::start(|_| Reply::Done).await;
    let pair = Pair::builder()
        .payment_setting("PAYMENT_GATEWAY_URL", gateway.url())
        .start()
        .await;
    let mut orders = Vec::new();
    for _ in 0..6 {
        orders.push(pair.place(100, "EUR").await.id);
    }
    pair.assert_guarantees(&orders.iter().copied().collect())
        .await;
    let checker = pair.checker().await;
    assert_eq!(checker.check_gateway(&gateway).await.unwrap(), [""; 0]);
    for service in [&pair.orders[0], &pair.payments[0]] {
        service.kill().await.unwrap();
    }

    let unknown = orders.pop().unwrap();
    let lost = Uuid::now_v7();
    let db = &pair.orders_db;
    let peer = &pair.payments_db;
    run(
        peer,
        "ALTER TABLE payments DROP CONSTRAINT payments_one_per_order",
    )
    .await;
    run(db, "ALTER TABLE orders DISABLE TRIGGER USER").await;
    for (db, damage, about) in [
        (db, "UPDATE orders SET status = 'declined' WHERE id = $1", orders[0]),
        (db, "UPDATE orders SET version = version + 1 WHERE id = $1", orders[1]),
        (db, "UPDATE outbox_deliveries SET published_at = NULL WHERE aggregate_id = $1::text", orders[2]),
        (peer, "DELETE FROM processed_events WHERE event_id IN (SELECT id FROM payments WHERE order_id = $1)", orders[3]),
        (peer, "INSERT INTO processed_events (consumer, event_id) VALUES ('payment-service', $1)", lost),
        (
            peer,
            "INSERT INTO payments (id, order_id, status, amount, currency, charge_id, version)
             SELECT gen_random_uuid(), order_id, status, amount, currency, charge_id, version
             FROM payments WHERE order_id = $1",
            orders[4],
        ),
        (
            peer,
            "INSERT INTO payments (id, order_id, status, amount, currency, charge_id, version)
             VALUES (gen_random_uuid(), $1, 'captured', 100, 'EUR', 'one-more', 1)",
            lost,
        ),
        (
            peer,
            "INSERT INTO parked_events (consumer, event_id, source, aggregate_id, aggregate_sequence, event_type, subject,
                                        headers, payload, reason, attempts, next_attempt_at, aggregate_type)
             VALUES ('payment-service', $1, '/order-service', $1, 2, 'OrderPaid', 'orders.OrderPaid', '{}', '', 'gap', 0,
                     now(), 'order')",
            lost,
        ),
    ] {
        sqlx::query(damage).bind(about).execute(db).await.unwrap_or_else(|error| panic!("{damage}: {error}"));
    }
    let mut stream = checker.jetstream.get_stream("ORDERS").await.unwrap();
    let first = stream.info().await.unwrap().state.first_sequence;
    stream.delete_message(first).await.unwrap();

    let accepted = orders.iter().copied().chain([lost]).collect();
    let findings = checker.check(&accepted).await.unwrap().unwrap_err();
    for expected in [
        format!("order {lost} was accepted and is lost"),
        format!("order {unknown} was never placed"),
        format!(
            "order {} is declined, its payment is Some(\"captured\")",
            orders[0]
        ),
        format!("ORDERS: events of {}", orders[1]),
        "is not published".to_owned(),
        "took no effect".to_owned(),
        format!("event {lost} was applied but is not in the outbox"),
        format!("order {} has a second payment", orders[4]),
        format!("there is a payment for order {lost}, which does not exist"),
        "payment-service: 1 parked".to_owned(),
        "ORDERS: first publications of".to_owned(),
    ] {
        assert!(
            findings.iter().any(|finding| finding.contains(&expected)),
            "{expected}: {findings:#?}"
        );
    }
    let audited = pair.auditor().ensure_no_finding().await;
    assert!(audited.unwrap_err().to_string().contains("double effect"));

    // A second charge for an order, which payment-service does not know.
    let charge =
        json!({"payment_id": lost, "order_id": orders[0], "amount": 100, "currency": "EUR"});
    let request = test_support::http_client().post(format!("{}/charges", gateway.url()));
    request
        .header("Idempotency-Key", "another")
        .json(&charge)
        .send()
        .await
        .unwrap();
    gateway.set_status(orders[1], "declined");
    let findings = checker.check_gateway(&gateway).await.unwrap();
    for expected in [
        "was sent in 2 variants",
        "was charged twice",
        "is paid without money",
        "money is kept",
    ] {
        assert!(
            findings.iter().any(|finding| finding.contains(expected)),
            "{expected}: {findings:#?}"
        );
    }
}

#[tokio::test]
async fn everything_that_follows_from_a_request_carries_its_correlation_id() {
    let pair = Pair::start().await;
    let order = pair.place(100, "EUR").await.id;
    pair.assert_guarantees(&[order].into()).await;
    let jetstream = pair.nats.jetstream().await.unwrap();
    let mut ids = BTreeSet::new();
    for stream in ["ORDERS", "PAYMENTS"] {
        ids.extend(
            messages(&jetstream, stream)
                .await
                .iter()
                .map(|m| m.headers["ce-correlationid"].clone()),
        );
    }
    assert_eq!(ids.len(), 1, "{ids:?}");
}

#[tokio::test]
async fn three_instances_of_each_service_keep_the_guarantees_together() {
    // Each also has a small batch, so that they really share the work, and all start at once on
    // empty databases.
    let pair = Pair::builder()
        .setting("RELAY_BATCH", "20")
        .setting("CONSUMER_PREFETCH", "8")
        .instances(3, 3)
        .start()
        .await;
    let orders: Vec<Uuid> = join_all((0..150).map(async |n| {
        let order = pair
            .place_with_retries(if n % 10 == 0 { 113 } else { 100 })
            .await;
        // At any moment of its life: before, while and after it is paid.
        if n % 3 == 0 {
            tokio::time::sleep(Duration::from_millis(fastrand::u64(..100))).await;
            let _ = pair.api.cancel(order).await;
        }
        order
    }))
    .await;
    let counts = pair.assert_guarantees(&orders.into_iter().collect()).await;
    assert_eq!(counts.orders, 150);
}

#[tokio::test]
async fn relays_in_processes_of_their_own_are_woken_by_the_service() {
    // With this maximum, even the shortest wait between two polls is an hour.
    let no_polling = ("RELAY_POLL_MAX", "50h");
    let pair = Pair::builder().setting("RELAY", "off").start().await;
    let mut relays = Vec::new();
    for database in [&pair.orders_url, &pair.payments_url] {
        let settings = [
            ("DATABASE_URL", database.as_str()),
            ("NATS_URL", pair.nats.url()),
            no_polling,
        ];
        let relay = Service::start("outbox-relay", &settings).await.unwrap();
        relay.wait_until_ready(WAIT_TIMEOUT).await.unwrap();
        relays.push(relay);
    }
    for db in [&pair.orders_db, &pair.payments_db] {
        let listening = "SELECT FROM pg_stat_activity WHERE datname = current_database() AND query LIKE 'LISTEN %'";
        await_row(db, listening).await;
    }
    let mut orders = BTreeSet::new();
    for _ in 0..3 {
        let order = pair.place(100, "EUR").await.id;
        pair.await_status(order, "paid").await;
        orders.insert(order);
    }
    pair.assert_guarantees(&orders).await;
    for relay in &relays {
        assert!(
            relay
                .terminate(Duration::from_secs(5))
                .await
                .unwrap()
                .success()
        );
    }
}
