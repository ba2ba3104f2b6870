//! The payment gateway over HTTP: with any fault of a request, money moves once or not at all.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use e2e_tests::{Call, MockGateway, Order, Pair, PairBuilder, Reply};
use serde_json::{Value, json};
use test_support::processes::get_admin;
use test_support::sql::query_value;
use test_support::{await_eq, eventually, free_port};
use uuid::Uuid;

use crate::support::WAIT_TIMEOUT;
use crate::support::health::await_unhealthy;
use crate::support::orders::{await_processed, event_of};
use crate::support::outboxctl::payments_ctl;

/// A pair whose payments go to this gateway, and whose retries come quickly.
fn pair(url: &str) -> PairBuilder {
    Pair::builder()
        .payment_setting("PAYMENT_GATEWAY_URL", url)
        .payment_setting("CONSUMER_BACKOFF_MAX", "200ms")
}

/// The gateway's idempotency key, which is the event id.
async fn key_of(pair: &Pair, order: Uuid, event_type: &str) -> String {
    event_of(pair, order, event_type).await.to_string()
}

async fn place_all(pair: &Pair, amounts: impl IntoIterator<Item = i64>) -> Vec<Order> {
    let mut orders = Vec::new();
    for amount in amounts {
        orders.push(pair.place(amount, "EUR").await);
    }
    orders
}

async fn await_statuses(pair: &Pair, orders: &[Order], status: &str) {
    for order in orders {
        pair.await_status(order.id, status).await;
    }
}

async fn dead_letters(pair: &Pair) -> i64 {
    query_value(&pair.payments_db, "SELECT count(*) FROM dead_letters").await
}

/// A key stands for one request: a repeated request has the same bytes.
fn assert_repeated_exactly(gateway: &MockGateway) {
    for call in gateway.calls() {
        let first = &gateway.calls_of(&call.key)[0];
        assert_eq!((&call.resource, &call.body), (&first.resource, &first.body));
    }
}

/// The order id and response of each charge or refund.
fn effects(gateway: &MockGateway, is_refund: bool) -> Vec<(Value, Value)> {
    let is_wanted = |call: &Call| call.is_refund() == is_refund;
    let effects = gateway.effects().into_iter();
    let with_call = effects.map(|(key, effect)| (gateway.calls_of(&key)[0].clone(), effect));
    with_call
        .filter(|(call, _)| is_wanted(call))
        .map(|(call, effect)| (call.json()["order_id"].clone(), effect))
        .collect()
}

#[tokio::test]
async fn a_charge_and_its_refund_follow_the_gateway_contract() {
    // It responds with unknown fields, and its URL has a path.
    let gateway = MockGateway::start(|_| Reply::DoneWithExtraFields).await;
    let pair = pair(&format!("{}/v1/", gateway.url())).start().await;
    let order = pair.place(12500, "CHF").await;
    pair.await_status(order.id, "paid").await;
    let created = key_of(&pair, order.id, "OrderCreated").await;
    let [charge] = &gateway.calls()[..] else {
        panic!("one request: {:?}", gateway.calls())
    };
    assert_eq!(
        (charge.resource.as_str(), charge.key.as_str()),
        ("POST /v1/charges", created.as_str())
    );
    assert_eq!(charge.headers["content-type"], "application/json");
    assert_eq!(charge.headers.get_all("idempotency-key").iter().count(), 1);
    let expected = json!({
        "payment_id": created, "order_id": order.id, "customer_id": order.customer_id, "amount": 12500, "currency": "CHF"
    });
    assert_eq!(charge.json(), expected);

    pair.cancel(order.id).await;
    pair.await_status(order.id, "refunded").await;
    let [_, refund] = &gateway.calls()[..] else {
        panic!("two requests: {:?}", gateway.calls())
    };
    // The key follows from the charge, so a restored database sends the same one.
    let key = Uuid::new_v5(&Uuid::NAMESPACE_OID, format!("ch-{created}").as_bytes()).to_string();
    assert_eq!(
        (refund.resource.as_str(), refund.key.as_str()),
        ("POST /v1/refunds", key.as_str())
    );
    assert_eq!(refund.headers["content-type"], "application/json");
    // The charge is named as the gateway named it.
    let charge_id = format!("ch-{created}");
    let expected = json!({
        "payment_id": created, "order_id": order.id, "charge_id": charge_id, "amount": 12500, "currency": "CHF"
    });
    assert_eq!(refund.json(), expected);
    assert_eq!(gateway.repeats(), 0, "without a fault, each is one request");
}

#[tokio::test]
async fn a_decline_is_not_retried() {
    let gateway = MockGateway::start(|call| match call.amount() {
        700 => Reply::Declined("card_expired"),
        _ => Reply::Done,
    });
    let gateway = gateway.await;
    let pair = pair(gateway.url()).start().await;
    let orders = place_all(&pair, [700, 100]).await;
    pair.await_status(orders[0].id, "declined").await;
    pair.await_status(orders[1].id, "paid").await;
    let payment = pair
        .payment_of(orders[0].id)
        .await
        .expect("a declined payment is one");
    assert_eq!(
        (payment.status.as_str(), payment.reason.as_deref()),
        ("declined", Some("card_expired"))
    );
    let key = key_of(&pair, orders[0].id, "OrderCreated").await;
    assert_eq!(gateway.calls_of(&key).len(), 1, "no request is repeated");
    assert_eq!(dead_letters(&pair).await, 0);
}

const GARBAGE: [&str; 12] = [
    "",
    "it worked",
    "<html>",
    "null",
    "[]",
    "{}",
    r#"{"id":"ch-1"}"#,
    r#"{"status":"captured"}"#,
    r#"{"id":7,"status":"captured"}"#,
    r#"{"id":"ch-1","status":"perhaps"}"#,
    r#"{"id":"ch-\u0000","status":"captured"}"#,
    r#"{"id":"ch-1","status":"captured""#,
];

/// The amount selects how the response is lost.
fn lose_first_response(call: &Call) -> Reply {
    if call.attempt > 1 {
        return Reply::Done;
    }
    match call.amount() {
        1 => Reply::DoneWithoutResponse,
        2 => Reply::DoneWithTruncatedResponse,
        3 => Reply::DoneAfter(Duration::from_secs(2)),
        4 => Reply::DoneWithBody(" ".repeat(100_000)),
        amount => match GARBAGE.get(amount as usize - 5) {
            Some(text) => Reply::DoneWithBody(text.to_string()),
            None => Reply::Done,
        },
    }
}

#[tokio::test]
async fn a_call_with_a_lost_response_is_looked_up_and_the_money_moves_once() {
    let gateway = MockGateway::start(lose_first_response).await;
    let pair = pair(gateway.url())
        .payment_setting("GATEWAY_TIMEOUT", "500ms")
        .start()
        .await;
    let orders = place_all(&pair, 1..=20).await;
    await_statuses(&pair, &orders, "paid").await;
    assert_eq!(
        effects(&gateway, false).len(),
        orders.len(),
        "one charge for each order"
    );
    assert!(
        gateway.look_ups().len() >= 4 + GARBAGE.len(),
        "each lost response needs a look-up"
    );
    assert_repeated_exactly(&gateway);

    for order in &orders {
        pair.cancel(order.id).await;
    }
    await_statuses(&pair, &orders, "refunded").await;
    let refunds = effects(&gateway, true);
    assert_eq!(refunds.len(), orders.len(), "one refund for each order");
    assert_repeated_exactly(&gateway);
    assert_eq!(dead_letters(&pair).await, 0);
}

const TRANSIENT_STATUSES: [u16; 13] = [
    408, 409, 421, 423, 424, 425, 429, 500, 501, 502, 503, 504, 307,
];

/// Fails twice per key. The amount selects the status.
fn transient_errors(call: &Call) -> Reply {
    match call.attempt {
        1 | 2 => Reply::Status(TRANSIENT_STATUSES[call.amount() as usize - 1]),
        _ => Reply::Done,
    }
}

#[tokio::test]
#[ignore = "long drill"]
async fn transient_errors_are_retried_until_success() {
    let gateway = MockGateway::start(transient_errors).await;
    let pair = pair(gateway.url()).start().await;
    let orders = place_all(&pair, 1..=TRANSIENT_STATUSES.len() as i64).await;
    await_statuses(&pair, &orders, "paid").await;
    for order in &orders {
        pair.cancel(order.id).await;
    }
    await_statuses(&pair, &orders, "refunded").await;
    assert_repeated_exactly(&gateway);
    for order in &orders {
        let calls: Vec<Call> = gateway
            .calls()
            .into_iter()
            .filter(|call| call.json()["order_id"] == json!(order.id))
            .collect();
        let refunds = calls.iter().filter(|call| call.is_refund()).count();
        assert_eq!((calls.len() - refunds, refunds), (3, 3));
    }
    assert_eq!(dead_letters(&pair).await, 0);
}

/// The gateway may have charged, so an unknown outcome is never a rejection.
#[tokio::test]
#[ignore = "long drill"]
async fn a_charge_in_doubt_is_retried_indefinitely_and_delays_no_other() {
    const MAX_ATTEMPTS: usize = 2;
    const IN_DOUBT_STATUSES: [i64; 5] = [401, 404, 409, 425, 500];
    let is_repaired = Arc::new(AtomicBool::new(false));
    let repaired = Arc::clone(&is_repaired);
    let gateway = MockGateway::start(move |call| match call.amount() {
        amount if IN_DOUBT_STATUSES.contains(&amount) && !repaired.load(Ordering::Relaxed) => {
            Reply::Status(amount as u16)
        }
        _ => Reply::Done,
    });
    let gateway = gateway.await;
    let pair = pair(gateway.url())
        .payment_setting("CONSUMER_MAX_ATTEMPTS", &MAX_ATTEMPTS.to_string())
        .start()
        .await;
    let in_doubt = place_all(&pair, IN_DOUBT_STATUSES).await;
    let mut keys = Vec::new();
    for order in &in_doubt {
        keys.push(key_of(&pair, order.id, "OrderCreated").await);
    }
    let mut others = Vec::new();
    eventually(
        WAIT_TIMEOUT,
        "each has failed more often than an event may",
        async || {
            others.push(pair.place(100, "EUR").await);
            let fewest = keys
                .iter()
                .map(|key| gateway.calls_of(key).len())
                .min()
                .unwrap_or_default();
            (fewest > 2 * MAX_ATTEMPTS).ok_or(fewest)
        },
    )
    .await;
    await_statuses(&pair, &others, "paid").await;
    assert_eq!(dead_letters(&pair).await, 0);

    is_repaired.store(true, Ordering::Relaxed);
    await_statuses(&pair, &in_doubt, "paid").await;
    assert_repeated_exactly(&gateway);
    assert_eq!(gateway.effects().len(), in_doubt.len() + others.len());
}

#[tokio::test]
async fn a_rejected_charge_declines_its_order() {
    const REJECTIONS: [i64; 3] = [400, 402, 422];
    let gateway = MockGateway::start(|call| Reply::Status(call.amount() as u16)).await;
    let pair = pair(gateway.url()).start().await;
    // One order at a time, because on a slow disk concurrent events can time out on each other's
    // locks. The service would then rightly ask the gateway again.
    for amount in REJECTIONS {
        let order = pair.place(amount, "EUR").await;
        pair.await_status(order.id, "declined").await;
        let reason = pair
            .payment_of(order.id)
            .await
            .and_then(|payment| payment.reason)
            .unwrap();
        assert!(reason.contains(&order.total.amount.to_string()), "{reason}");
    }
    assert_eq!(gateway.repeats(), 0);
    assert_eq!(dead_letters(&pair).await, 0);
}

#[tokio::test]
async fn the_error_page_of_a_proxy_declines_no_order() {
    let gateway = MockGateway::start(|call| match (call.attempt, call.amount()) {
        (1, 1) => Reply::FromProxy(400, ""),
        (1, 2) => Reply::FromProxy(400, r#"{"message": "Bad Request"}"#),
        (1, 3) => Reply::FromProxy(400, r#"{"error": {"code": "bad_header"}, "reason": null}"#),
        (1, 4) => Reply::FromProxy(400, r#"["Bad Request"]"#),
        (1, 5) => Reply::FromProxy(400, r#"{"reason": ""}"#),
        (1, status) => Reply::FromProxy(status as u16, "<html><h1>Bad Request</h1></html>"),
        _ => Reply::Done,
    })
    .await;
    let pair = pair(gateway.url()).start().await;

    let orders = place_all(&pair, [1, 2, 3, 4, 5, 400, 402, 422]).await;

    await_statuses(&pair, &orders, "paid").await;
    assert_eq!(gateway.effects().len(), orders.len());
}

/// A call inside a transaction would hold its locks and its connection for as long as the gateway
/// likes.
#[tokio::test]
async fn no_transaction_is_open_while_the_gateway_is_called() {
    let gateway = MockGateway::start(|_| Reply::Done).await;
    let pair = pair(gateway.url())
        .payment_setting("GATEWAY_TIMEOUT", "1m")
        .start()
        .await;
    let assert_no_transaction = async |calls: usize| {
        await_eq("the gateway is called", calls, async || {
            gateway.calls().len()
        })
        .await;
        // A background task may be in a short transaction at any moment. One around the call would
        // stay open until PostgreSQL ends it after 30 seconds, so this wait must be shorter.
        let open = "SELECT count(*) FROM pg_stat_activity
                    WHERE datname = current_database() AND state LIKE 'idle in transaction%'";
        eventually(
            Duration::from_secs(15),
            "no transaction is open",
            async || {
                let open: i64 = query_value(&pair.payments_db, open).await;
                (open == 0).ok_or(open)
            },
        )
        .await;
        gateway.release();
    };
    gateway.hold();
    let order = pair.place(100, "EUR").await.id;
    assert_no_transaction(1).await;
    pair.await_status(order, "paid").await;
    gateway.hold();
    pair.cancel(order).await;
    assert_no_transaction(2).await;
    pair.await_status(order, "refunded").await;
}

#[tokio::test]
async fn an_order_cancelled_while_it_is_charged_gets_its_money_back() {
    let gateway = MockGateway::start(|call| match call.amount() {
        700 => Reply::Declined("card_expired"),
        _ => Reply::Done,
    });
    let gateway = gateway.await;
    let pair = pair(gateway.url()).start().await;
    gateway.hold();
    let orders = place_all(&pair, [100, 700]).await;
    await_eq("a charge is in flight", false, async || {
        gateway.calls().is_empty()
    })
    .await;
    for order in &orders {
        assert_eq!(pair.cancel(order.id).await.status, "cancelled");
    }
    gateway.release();

    pair.await_status(orders[0].id, "refunded").await;
    let refunds = effects(&gateway, true);
    assert_eq!(
        refunds.len(),
        1,
        "what was declined needs no refund: {refunds:?}"
    );
    assert_eq!(refunds[0].0, json!(orders[0].id));

    await_processed(&pair, event_of(&pair, orders[1].id, "OrderCancelled").await).await;
    assert_eq!(pair.order(orders[1].id).await.status, "cancelled");
    assert_eq!(gateway.effects().len(), 3);
    let events = "SELECT event_type FROM outbox_events WHERE aggregate_id = $1::text ORDER BY aggregate_sequence";
    for (order, expected) in orders.iter().zip([
        &["OrderCreated", "OrderCancelled", "OrderRefunded"][..],
        &["OrderCreated", "OrderCancelled"],
    ]) {
        let events: Vec<String> = sqlx::query_scalar(events)
            .bind(order.id)
            .fetch_all(&pair.orders_db)
            .await
            .unwrap();
        assert_eq!(events, expected);
    }
}

#[tokio::test]
#[ignore = "long drill"]
async fn a_slow_charge_delays_no_order_that_was_fetched_with_it() {
    let delay = |call: &Call| {
        if call.amount() == 1 {
            Duration::from_hours(1)
        } else {
            Duration::from_millis(300)
        }
    };
    let gateway = MockGateway::start(move |call| Reply::DoneAfter(delay(call))).await;
    let pair = pair(gateway.url())
        .payment_setting("GATEWAY_TIMEOUT", "1h")
        .start()
        .await;
    pair.payments[0].terminate(WAIT_TIMEOUT).await.unwrap();
    let orders = place_all(&pair, (0..30).map(|n| if n % 10 == 0 { 1 } else { 100 })).await;
    pair.payments[0].restart().await.unwrap();

    let (slow, others): (Vec<_>, Vec<_>) = orders
        .into_iter()
        .partition(|order| order.total.amount == 1);
    await_statuses(&pair, &others, "paid").await;
    await_statuses(&pair, &slow, "pending").await;
}

#[tokio::test]
#[ignore = "long drill"]
async fn without_its_gateway_the_service_starts_and_serves_reads_and_an_operator_decides_on_parked_events()
 {
    let port = free_port();
    let pair = pair(&format!("http://127.0.0.1:{port}")).start().await;
    let service = &pair.payments[0];
    service.terminate(WAIT_TIMEOUT).await.unwrap();
    let orders = place_all(&pair, [100, 200]).await;
    service.restart().await.unwrap();
    await_unhealthy(
        service,
        "OrderCreated handler of consumer payment-service of ORDERS",
    )
    .await;
    assert_eq!(get_admin(service, "/health/ready").await.status, 200);
    assert_eq!(pair.payment_of(orders[0].id).await, None);

    let ctl = payments_ctl(&pair);
    assert_eq!(
        ctl.json(&["parked", "list"])
            .await
            .as_array()
            .unwrap()
            .len(),
        2
    );
    let first = format!("order/{}", orders[0].id);
    // outboxctl refuses an event while the consumer is trying it, and tells the operator to wait.
    let between_attempts = async |command: &[&str]| {
        eventually(WAIT_TIMEOUT, "no attempt is running", async || {
            let output = ctl.run(&[command, &["--yes", "--json"]].concat()).await;
            if output.code == 0 {
                Ok(output.json())
            } else {
                Err(output)
            }
        })
        .await
    };
    between_attempts(&["parked", "discard", "--aggregate", &first]).await;
    let retried = between_attempts(&["parked", "retry", "--all"]).await;
    assert_eq!(retried["result"]["resolved"].as_array().unwrap().len(), 1);
    let _gateway = MockGateway::start_at(port, |_| Reply::Done).await;
    pair.await_status(orders[1].id, "paid").await;
    assert_eq!(pair.payment_of(orders[0].id).await, None);
}
