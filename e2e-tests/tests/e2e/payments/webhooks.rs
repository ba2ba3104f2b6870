//! The route for webhooks, with the provider of `support/own-provider`.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use aws_lc_rs::hmac;
use e2e_tests::{MockGateway, Pair, PairBuilder, Reply};
use serde_json::json;
use test_support::processes::{await_log_line, get_admin};
use test_support::requests::send_repeating_503;
use test_support::{await_rows, eventually, http_client};
use uuid::Uuid;

use crate::support::WAIT_TIMEOUT;
use crate::support::orders::paid;
use crate::support::outboxctl::payments_ctl;
use crate::support::write_off::write_off;

const SECRET: &str = "signs-the-webhooks";

const LOOK_UPS: &str = "SELECT count(*) FROM processed_events WHERE consumer = 'timeouts'";

pub fn pair(gateway: &MockGateway) -> PairBuilder {
    Pair::builder()
        .payment_program("own-provider")
        .payment_setting("PAYMENT_GATEWAY_URL", gateway.url())
        .payment_setting("MERCHANT_ACCOUNT", "shop")
        .payment_setting("GATEWAY_WEBHOOK_SECRET", SECRET)
        .payment_setting("CONSUMER_BACKOFF_MAX", "200ms")
}

async fn post(pair: &Pair, body: &str, secret: &str) -> u16 {
    let key = hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes());
    let signature = hex::encode(hmac::sign(&key, body.as_bytes()));
    let request = http_client().post(pair.payments[0].url("/webhooks/gateway"));
    let request = request.header("signature", signature).body(body.to_owned());
    send_repeating_503(request).await.status
}

/// Sends one webhook about a charge of another application, and the charges of these orders.
async fn post_event(pair: &Pair, gateway: &MockGateway, event: &str, orders: &[Uuid]) -> u16 {
    let mut entries = vec![
        json!({"charge_id": "foreign\0", "event": event}),
        json!({"event": "payout"}),
    ];
    for charge in gateway.charges() {
        if orders.contains(&charge.order_id) {
            entries.push(json!({"charge_id": charge.id, "event": event}));
        }
    }
    post(pair, &json!(entries).to_string(), SECRET).await
}

/// Does the same, and waits until a look-up has followed for each order.
pub async fn notify(pair: &Pair, gateway: &MockGateway, event: &str, orders: &[Uuid]) {
    await_look_ups(pair, orders.len(), post_event(pair, gateway, event, orders)).await;
}

pub async fn await_look_ups(pair: &Pair, count: usize, webhook: impl Future<Output = u16>) {
    let before = sqlx::query_scalar(LOOK_UPS).fetch_one(&pair.payments_db);
    let before: i64 = before.await.unwrap();
    assert_eq!(webhook.await, 200);
    let have_followed = format!("SELECT ({LOOK_UPS}) >= {before} + {count}");
    await_rows(&pair.payments_db, &have_followed, &["t"]).await;
}

#[tokio::test]
async fn refused_webhooks_cause_one_warning_and_leave_the_service_healthy() {
    let gateway = MockGateway::start(|_| Reply::Done).await;
    let pair = pair(&gateway)
        .payment_setting("RUST_LOG", "warn")
        .start()
        .await;
    let service = &pair.payments[0];

    for _ in 0..70 {
        assert_eq!(post(&pair, "[]", "another secret").await, 400);
    }
    let largest = "[]".to_owned() + &" ".repeat(1024 * 1024 - 2);
    assert_eq!(post(&pair, &largest, SECRET).await, 200);
    assert_eq!(post(&pair, &(largest + " "), SECRET).await, 413);

    // A slow ping of the database may fail one check, but no response may mention the webhooks.
    eventually(WAIT_TIMEOUT, "the service is healthy", async || {
        let health = get_admin(service, "/health/status").await;
        assert!(
            !health.body.to_lowercase().contains("webhook"),
            "{health:?}"
        );
        (health.status == 200).ok_or(health)
    })
    .await;
    // A process that ends does not wait long for a slow disk, so it could lose the warning.
    await_log_line(service, &["too large or too slow"]).await;
    // The log is complete only when the process has ended.
    service.terminate(WAIT_TIMEOUT).await.unwrap();
    let log = service.log();
    assert_eq!(log.matches("GATEWAY_WEBHOOK_SECRET").count(), 1, "{log}");
    assert!(!log.contains(SECRET), "{log}");
}

#[tokio::test]
async fn a_webhook_costs_a_look_up_for_each_payment_that_it_does_not_just_confirm() {
    let gateway = MockGateway::start(|call| match call.amount() {
        113 => Reply::Declined("expired_card"),
        _ => Reply::Done,
    });
    let gateway = gateway.await;
    let pair = pair(&gateway).start().await;
    let declined = pair.place(113, "EUR").await.id;
    let refunded = paid(&pair).await.id;
    let both = [paid(&pair).await.id, paid(&pair).await.id];
    pair.cancel(refunded).await;
    for (order, status, events) in [
        (both[0], "paid", &["capture", "created"][..]),
        (declined, "declined", &["created"]),
        (refunded, "refunded", &["capture", "refund", "created"]),
    ] {
        pair.await_status(order, status).await;
        for event in events {
            assert_eq!(post_event(&pair, &gateway, event, &[order]).await, 200);
        }
    }
    assert_eq!(post(&pair, "no list", SECRET).await, 400);
    // A webhook commits its timeout before it responds, so none can be on its way.
    let checks = format!("SELECT count(*), ({LOOK_UPS}) FROM inbox_timeouts");
    await_rows(&pair.payments_db, &checks, &["0,0"]).await;

    both.iter()
        .for_each(|order| gateway.set_status(*order, "refunded"));
    notify(&pair, &gateway, "refund", &both).await;
    for order in both {
        pair.await_status(order, "refunded").await;
    }

    gateway.set_status(refunded, "captured");
    notify(&pair, &gateway, "refund_failed", &[refunded]).await;
    let problem = format!("{refunded} is not refunded: the money has come back");
    payments_ctl(&pair).await_problem(&problem).await;
}

#[tokio::test]
#[ignore = "long drill"]
async fn a_payment_that_an_operator_has_taken_over_is_never_refunded() {
    let is_refused = Arc::new(AtomicBool::new(true));
    let refused = Arc::clone(&is_refused);
    let gateway = MockGateway::start(move |call| match refused.load(Ordering::SeqCst) {
        true if call.is_refund() => Reply::Rejected("balance_insufficient"),
        _ => Reply::Done,
    });
    let gateway = gateway.await;
    let pair = pair(&gateway).payment_setting("GATEWAY_PROCESSING_TIME", "10ms");
    let pair = pair.start().await;
    let order = paid(&pair).await.id;
    pair.cancel(order).await;
    let ctl = payments_ctl(&pair);
    ctl.await_problem("is not refunded: balance_insufficient")
        .await;

    write_off(&pair, pair.payment_of(order).await.unwrap().id).await;
    await_rows(
        &pair.payments_db,
        "SELECT count(*) FROM inbox_timeouts",
        &["0"],
    )
    .await;
    is_refused.store(false, Ordering::SeqCst);
    notify(&pair, &gateway, "refund", &[order]).await;
    assert_eq!(gateway.statuses_of(order), ["captured"]);
    ctl.json(&["status"]).await;
}
