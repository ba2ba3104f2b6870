//! Every charge has a payment, is refunded, or is reported.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use e2e_tests::{Call, MockGateway, Pair, PairBuilder, Reply, Service};
use serde_json::{Value, json};
use test_support::outboxctl::{CtlOutput, capture, kinds};
use test_support::processes::get_admin;
use test_support::requests::try_send;
use test_support::rows::run;
use test_support::sql::{query_values, run_with};
use test_support::{Postgres, await_eq, await_rows, eventually, http_client, program};
use tokio::process::Command;
use uuid::Uuid;

use crate::support::WAIT_TIMEOUT;
use crate::support::orders::{event_of, paid, publish_order_created};
use crate::support::outboxctl::payments_ctl;
use crate::support::write_off::write_off;

pub fn pair(gateway: &MockGateway) -> PairBuilder {
    Pair::builder()
        .payment_setting("PAYMENT_GATEWAY_URL", gateway.url())
        .payment_setting("CONSUMER_MAX_ATTEMPTS", "2")
        .payment_setting("CONSUMER_BACKOFF_MAX", "200ms")
        .payment_setting("GATEWAY_PROCESSING_TIME", "1s")
}

/// Fails matching requests with `status` until the returned flag is cleared.
async fn failing_gateway(
    status: u16,
    which: impl Fn(&Call) -> bool + Send + Sync + 'static,
) -> (MockGateway, Arc<AtomicBool>) {
    let switch = Arc::new(AtomicBool::new(true));
    let is_on = Arc::clone(&switch);
    let gateway =
        MockGateway::start(
            move |call| match is_on.load(Ordering::Relaxed) && which(call) {
                true => Reply::Status(status),
                false => Reply::Done,
            },
        );
    (gateway.await, switch)
}

/// Runs `payment-service audit`.
pub async fn audit_with(pair: &Pair, settings: &[(&str, &str)], flags: &[&str]) -> CtlOutput {
    let mut audit = Command::new(program("payment-service").await.unwrap());
    audit
        .arg("audit")
        .args(flags)
        .env("DATABASE_URL", &pair.payments_url)
        .envs(settings.iter().copied());
    capture(
        audit
            .env("AUDIT_RETRY_DELAY", "20ms")
            .output()
            .await
            .unwrap(),
    )
}

pub async fn audit_charges(pair: &Pair, gateway_url: &str, flags: &[&str]) -> CtlOutput {
    audit_with(pair, &[("PAYMENT_GATEWAY_URL", gateway_url)], flags).await
}

async fn assert_audits_pass(pair: &Pair, gateway: &MockGateway, charges: usize) {
    let audit = audit_charges(pair, gateway.url(), &["--json"]).await;
    assert_eq!(
        (audit.code, audit.json()),
        (0, json!({"charges": charges, "findings": []}))
    );
    payments_ctl(pair).json(&["audit"]).await;
}

async fn await_dead_letter(pair: &Pair, event: Uuid) -> String {
    eventually(WAIT_TIMEOUT, "the event is a dead letter", async || {
        let reason =
            sqlx::query_scalar("SELECT reason FROM dead_letters WHERE event_id = $1").bind(event);
        reason
            .fetch_optional(&pair.payments_db)
            .await
            .unwrap()
            .ok_or("not yet")
    })
    .await
}

/// An order's successful charges and refunds.
fn fulfilled(gateway: &MockGateway, order: Uuid) -> (Vec<Call>, Vec<Call>) {
    let calls = gateway
        .effects()
        .into_iter()
        .map(|(key, _)| gateway.calls_of(&key)[0].clone());
    calls
        .filter(|call| call.json()["order_id"] == json!(order))
        .partition(|call| !call.is_refund())
}

/// Waits until `outboxctl status` reports the charge of this order, which has no payment.
pub async fn await_alert(pair: &Pair, order: Uuid) {
    let problem = format!("for order {order} has no payment and is not refunded");
    payments_ctl(pair).await_problem(&problem).await;
}

#[tokio::test]
async fn a_second_event_for_a_paid_order_is_not_charged() {
    let gateway = MockGateway::start(|_| Reply::Done).await;
    let pair = pair(&gateway).start().await;
    let order = paid(&pair).await;
    let second =
        publish_order_created(&pair, order.id, json!({"amount": 100, "currency": "EUR"})).await;
    assert_eq!(
        await_dead_letter(&pair, second).await,
        "the order has a payment already"
    );
    assert_eq!(gateway.calls().len(), 1, "{:?}", gateway.calls());
}

#[tokio::test]
async fn two_events_for_one_order_at_once_take_its_money_once() {
    let gateway = MockGateway::start(|_| Reply::Done).await;
    let pair = pair(&gateway).start().await;
    gateway.hold();
    let order = Uuid::now_v7();
    for _ in 0..5 {
        publish_order_created(&pair, order, json!({"amount": 100, "currency": "EUR"})).await;
    }
    await_rows(
        &pair.payments_db,
        "SELECT count(*) FROM charge_intents",
        &["1"],
    )
    .await;
    gateway.release();
    await_rows(
        &pair.payments_db,
        "SELECT count(*), (SELECT count(*) FROM dead_letters) AS dead FROM payments",
        &["1,4"],
    )
    .await;
    assert_eq!(
        fulfilled(&gateway, order).0.len(),
        1,
        "{:?}",
        gateway.calls()
    );
}

#[tokio::test]
async fn a_total_that_no_payment_can_have_is_not_charged() {
    let gateway = MockGateway::start(|_| Reply::Done).await;
    let pair = pair(&gateway).start().await;
    for (amount, currency) in [
        (0, "EUR"),
        (-1, "EUR"),
        (1 << 53, "EUR"),
        (i64::MAX, "EUR"),
        (1, "eur"),
        (1, "EU\0"),
        (1, ""),
    ] {
        let total = json!({"amount": amount, "currency": currency});
        let reason = await_dead_letter(
            &pair,
            publish_order_created(&pair, Uuid::now_v7(), total).await,
        )
        .await;
        assert!(
            reason.starts_with("payload is not a valid OrderCreated"),
            "{reason}"
        );
    }
    assert_eq!(gateway.calls(), []);
}

/// A constraint that another release or an administrator added.
async fn refuse_payments_of(pair: &Pair, amount: i64) {
    let constraint =
        format!("ALTER TABLE payments ADD CONSTRAINT refused CHECK (amount <> {amount})");
    run(&pair.payments_db, &constraint).await;
}

pub async fn allow_payments(pair: &Pair) {
    run(
        &pair.payments_db,
        "ALTER TABLE payments DROP CONSTRAINT refused",
    )
    .await;
}

/// Places an order that is charged, and whose event becomes a dead letter. Returns the ids of both.
pub async fn charged_dead_letter(pair: &Pair) -> (Uuid, Uuid) {
    refuse_payments_of(pair, 777).await;
    let order = pair.place(777, "EUR").await.id;
    let created = event_of(pair, order, "OrderCreated").await;
    await_dead_letter(pair, created).await;
    (order, created)
}

/// `resolution` is `retry` or `discard`.
pub async fn resolve_dead_letter(pair: &Pair, resolution: &str, event: Uuid) {
    let command = ["dead-letters", resolution, &event.to_string(), "--yes"];
    payments_ctl(pair).json(&command).await;
}

#[tokio::test]
#[ignore = "long drill"]
async fn the_charge_of_a_discarded_dead_letter_is_reported_until_it_is_written_off() {
    let gateway = MockGateway::start(|_| Reply::Done).await;
    let pair = pair(&gateway).start().await;
    let (order, created) = charged_dead_letter(&pair).await;
    await_alert(&pair, order).await;
    resolve_dead_letter(&pair, "discard", created).await;
    // This event is discarded before the monitor has seen its dead letter. Once the monitor reports
    // it, the monitor has also had a round since the first discard.
    let second = pair.place(777, "EUR").await.id;
    let second_created = event_of(&pair, second, "OrderCreated").await;
    await_dead_letter(&pair, second_created).await;
    resolve_dead_letter(&pair, "discard", second_created).await;
    await_alert(&pair, second).await;

    let audit = audit_charges(&pair, gateway.url(), &["--json"]).await;
    let both = [created.to_string(), second_created.to_string()];
    assert_eq!(
        (audit.code, &kinds(&audit.json())["charge_not_refunded"]),
        (1, &both.into())
    );
    assert_eq!(gateway.calls().len(), 2, "two charges, and no refund");

    for (order, payment) in [(order, created), (second, second_created)] {
        write_off(&pair, payment).await;
        gateway.set_status(order, "refunded");
    }
    payments_ctl(&pair).json(&["status"]).await;
    assert_eq!(audit_charges(&pair, gateway.url(), &[]).await.code, 0);
}

#[tokio::test]
async fn a_dead_letter_keeps_its_charge_past_the_deadline_and_its_retry_pays_the_order() {
    let gateway = MockGateway::start(|_| Reply::Done).await;
    let pair = pair(&gateway).start().await;
    let (order, created) = charged_dead_letter(&pair).await;
    let days_pass = "UPDATE charge_intents SET ordered_at = now() - interval '2 days'";
    run(&pair.payments_db, days_pass).await;
    await_alert(&pair, order).await;

    allow_payments(&pair).await;
    resolve_dead_letter(&pair, "retry", created).await;
    pair.await_status(order, "paid").await;
    assert_eq!(gateway.calls().len(), 1, "one charge, and no refund");
    assert_audits_pass(&pair, &gateway, 1).await;
}

/// Without a charge's id, the deadline holds even if the gateway does not answer.
#[tokio::test]
#[ignore = "long drill"]
async fn a_failed_look_up_declines_an_old_dead_letter_unless_the_deadline_is_raised() {
    for (deadline, order_status, charge_status) in
        [("1d", "declined", "refunded"), ("3d", "paid", "captured")]
    {
        let gateway = MockGateway::start(|_| Reply::Done).await;
        let pair = pair(&gateway)
            .payment_setting("PAYMENT_DEADLINE", deadline)
            .start()
            .await;
        let (order, created) = charged_dead_letter(&pair).await;
        let days_pass = "UPDATE charge_intents SET ordered_at = now() - interval '2 days'";
        run(&pair.payments_db, days_pass).await;
        allow_payments(&pair).await;

        gateway.forbid_look_ups();
        resolve_dead_letter(&pair, "retry", created).await;
        let has_failed = "SELECT EXISTS (SELECT FROM payments WHERE refund_error LIKE '%403%')
                              OR EXISTS (SELECT FROM parked_events WHERE last_error LIKE '%403%')";
        await_rows(&pair.payments_db, has_failed, &["t"]).await;
        gateway.allow_look_ups();

        pair.await_status(order, order_status).await;
        await_charge(&gateway, order, charge_status).await;
    }
}

/// Waits until the order has exactly one charge, with this status.
async fn await_charge(gateway: &MockGateway, order: Uuid, status: &str) {
    await_eq(status, [status], async || gateway.statuses_of(order)).await;
}

/// The gateway still replays its first response, which says `captured`.
#[tokio::test]
#[ignore = "long drill"]
async fn the_retry_of_a_dead_letter_declines_an_order_whose_charge_is_refunded() {
    let gateway = MockGateway::start(|_| Reply::Done).await;
    let pair = pair(&gateway).start().await;
    let (order, created) = charged_dead_letter(&pair).await;
    gateway.set_status(order, "refunded");

    allow_payments(&pair).await;
    resolve_dead_letter(&pair, "retry", created).await;
    pair.await_status(order, "declined").await;
    assert_audits_pass(&pair, &gateway, 1).await;
}

#[tokio::test]
#[ignore = "long drill"]
async fn the_retry_of_a_dead_letter_refunds_no_charge_that_is_written_off() {
    let gateway = MockGateway::start(|_| Reply::Done).await;
    let pair = pair(&gateway).start().await;
    let (order, created) = charged_dead_letter(&pair).await;
    await_alert(&pair, order).await;
    write_off(&pair, created).await;
    allow_payments(&pair).await;
    resolve_dead_letter(&pair, "retry", created).await;
    pair.await_status(order, "declined").await;
    await_rows(
        &pair.payments_db,
        "SELECT count(*) FROM inbox_timeouts",
        &["0"],
    )
    .await;
    assert_eq!(gateway.statuses_of(order), ["captured"]);
    assert_audits_pass(&pair, &gateway, 1).await;
    let log = pair.payments[0].log();
    assert!(!log.contains("a payment is not refunded"), "{log}");
}

#[tokio::test]
async fn a_rejected_refund_is_a_problem_and_succeeds_once_its_cause_is_gone() {
    let (gateway, rejects) = failing_gateway(422, Call::is_refund).await;
    let pair = pair(&gateway).start().await;
    let order = paid(&pair).await.id;
    pair.cancel(order).await;
    let ctl = payments_ctl(&pair);
    ctl.await_problem(&format!("for order {order} is not refunded: 422"))
        .await;
    assert_eq!(pair.order(order).await.status, "cancelled");
    assert_eq!(
        pair.payment_of(order)
            .await
            .expect("it was captured")
            .status,
        "captured"
    );

    rejects.store(false, Ordering::Relaxed);
    pair.await_status(order, "refunded").await;
    assert_eq!(fulfilled(&gateway, order).1.len(), 1);
    ctl.json(&["status"]).await;
}

#[tokio::test]
#[ignore = "long drill"]
async fn a_charge_is_reported_if_its_order_gets_another_payment_during_a_crash() {
    let gateway = MockGateway::start(|_| Reply::Done).await;
    let mut pair = pair(&gateway)
        .payment_setting("CRASH_AT", "consumer.after_call:1")
        .payment_setting("CONSUMER_ACK_WAIT", "6s")
        .start()
        .await;
    let order = pair.place(100, "EUR").await.id;
    tokio::time::timeout(WAIT_TIMEOUT, pair.payments[0].wait_for_exit())
        .await
        .expect("the point is reached")
        .unwrap();
    // While the service is gone, an older release stores another payment of the order.
    let payment =
        "INSERT INTO payments (id, order_id, status, amount, currency, charge_id, version)
                   VALUES (gen_random_uuid(), $1, 'captured', 100, 'EUR', 'another', 1)";
    run_with(&pair.payments_db, payment, order).await;
    pair.payments[0]
        .restart_without_crash_point()
        .await
        .unwrap();
    let created = event_of(&pair, order, "OrderCreated").await;
    await_dead_letter(&pair, created).await;
    resolve_dead_letter(&pair, "discard", created).await;
    await_alert(&pair, order).await;
}

#[tokio::test]
#[ignore = "long drill"]
async fn audit_compares_every_charge_with_its_payment() {
    let gateway = MockGateway::start(|_| Reply::Done).await;
    let pair = pair(&gateway).start().await;
    let mut orders = Vec::new();
    for _ in 0..12 {
        orders.push(paid(&pair).await.id);
    }
    pair.cancel(orders[0]).await;
    pair.await_status(orders[0], "refunded").await;
    assert_audits_pass(&pair, &gateway, 12).await;

    // Gateways without a list.
    for url in [&pair.orders[0].url(""), "sandbox"] {
        let unsupported = audit_charges(&pair, url, &[]).await;
        unsupported.assert_out(3, "does not list its charges");
    }

    // The gateway has a charge without a payment, lacks the charge of one payment, and has another
    // amount for a third.
    let stray = Uuid::now_v7();
    let charge =
        json!({"payment_id": stray, "order_id": Uuid::now_v7(), "amount": 5, "currency": "EUR"});
    let request = http_client()
        .post(format!("{}/charges", gateway.url()))
        .header("Idempotency-Key", "stray");
    request
        .json(&charge)
        .send()
        .await
        .unwrap()
        .error_for_status()
        .unwrap();
    let payments: Vec<Uuid> =
        query_values(&pair.payments_db, "SELECT id FROM payments ORDER BY id").await;
    for (change, payment) in [
        ("charge_id = 'gone'", payments[1]),
        ("amount = 1", payments[2]),
    ] {
        let change = format!("UPDATE payments SET {change} WHERE id = $1");
        run_with(&pair.payments_db, &change, payment).await;
    }
    let audit = audit_charges(&pair, gateway.url(), &["--json"]).await;
    let found = kinds(&audit.json());
    let expected: Value = json!({
        "charge_without_payment": [payments[1], stray],
        "payment_without_charge": [payments[1]],
        "charge_differs": [payments[2]],
    });
    assert_eq!((audit.code, json!(found)), (1, expected));
    assert!(audit.err.contains("another installation"), "{audit:?}");
}

/// Another instance may store the payment while this one requests the same charge.
#[tokio::test]
async fn a_charge_whose_payment_is_stored_is_never_refunded() {
    let gateway = MockGateway::start(|_| Reply::Done).await;
    let pair = pair(&gateway).start().await;
    let order = paid(&pair).await;
    // The trigger prevents this, except in a race.
    let left_over = "
        ALTER TABLE charge_intents DISABLE TRIGGER USER;
        INSERT INTO charge_intents (payment_id, order_id, amount, currency, aggregate_id, aggregate_sequence)
        SELECT id, order_id, amount, currency, order_id, 1 FROM payments";
    run(&pair.payments_db, left_over).await;
    await_rows(
        &pair.payments_db,
        "SELECT count(*) FROM charge_intents",
        &["0"],
    )
    .await;
    let (_, refunds) = fulfilled(&gateway, order.id);
    assert!(refunds.is_empty(), "{refunds:?}");
}

/// The restored database lacks the charge and its refund.
#[tokio::test]
#[ignore = "long drill"]
async fn no_order_is_paid_with_a_refunded_charge_before_a_restore() {
    let gateway = MockGateway::start(|_| Reply::Done).await;
    let pair = pair(&gateway).start().await;
    paid(&pair).await;
    let postgres = Postgres::shared().await.unwrap();
    let backup = postgres.save_database(&pair.payments_url).await.unwrap();
    let (order, created) = charged_dead_letter(&pair).await;
    resolve_dead_letter(&pair, "discard", created).await;
    await_alert(&pair, order).await;
    write_off(&pair, created).await;
    gateway.set_status(order, "refunded");

    postgres.restore_database(&backup).await.unwrap();
    pair.await_status(order, "declined").await;
    assert_eq!(gateway.statuses_of(order), ["refunded"]);
    assert_audits_pass(&pair, &gateway, 2).await;
}

/// A rejection leaves no charge for the look-up to find, and the gateway has forgotten the key.
#[tokio::test]
#[ignore = "long drill"]
async fn a_rejected_order_that_a_restore_charges_stays_declined_and_is_refunded() {
    let (gateway, rejects) = failing_gateway(402, |call| !call.is_refund()).await;
    let gateway = gateway.with_key_lifetime(Duration::ZERO);
    let pair = pair(&gateway).start().await;
    let postgres = Postgres::shared().await.unwrap();
    let backup = postgres.save_database(&pair.payments_url).await.unwrap();
    let order = pair.place(100, "EUR").await.id;
    pair.await_status(order, "declined").await;

    rejects.store(false, Ordering::Relaxed);
    postgres.restore_database(&backup).await.unwrap();

    await_charge(&gateway, order, "refunded").await;
    await_rows(
        &pair.payments_db,
        "SELECT status FROM payments",
        &["declined"],
    )
    .await;
    assert_eq!(pair.order(order).await.status, "declined");
}

/// Neither event was published, so nothing shows that the payment was ever captured.
#[tokio::test]
#[ignore = "long drill"]
async fn an_order_stays_cancelled_if_a_restore_loses_its_unpublished_charge_and_refund() {
    let gateway = MockGateway::start(|_| Reply::Done).await;
    let pair = pair(&gateway).payment_setting("RELAY", "off").start().await;
    let postgres = Postgres::shared().await.unwrap();
    let backup = postgres.save_database(&pair.payments_url).await.unwrap();
    let order = pair.place(100, "EUR").await.id;
    pair.cancel(order).await;
    let db = &pair.payments_db;
    await_rows(db, "SELECT status FROM payments", &["refunded"]).await;

    postgres.restore_database(&backup).await.unwrap();
    let payment = "SELECT status, reason FROM payments";
    await_rows(db, payment, &["declined,refunded"]).await;
    let settings = [
        ("DATABASE_URL", &*pair.payments_url),
        ("NATS_URL", pair.nats.url()),
    ];
    let _relay = Service::start("outbox-relay", &settings).await.unwrap();
    pair.assert_guarantees(&[order].into()).await;
    pair.await_status(order, "cancelled").await;
    assert_eq!(gateway.statuses_of(order), ["refunded"]);
}

/// The restored database has the dead letter again, and does not know that its retry has paid the
/// order.
#[tokio::test]
#[ignore = "long drill"]
async fn a_dead_letter_that_a_restore_brings_back_pays_its_order_with_the_same_charge() {
    let gateway = MockGateway::start(|_| Reply::Done).await;
    let pair = pair(&gateway).start().await;
    let (order, created) = charged_dead_letter(&pair).await;
    allow_payments(&pair).await;
    let postgres = Postgres::shared().await.unwrap();
    let backup = postgres.save_database(&pair.payments_url).await.unwrap();
    resolve_dead_letter(&pair, "retry", created).await;
    pair.await_status(order, "paid").await;

    postgres.restore_database(&backup).await.unwrap();
    let db = &pair.payments_db;
    await_rows(db, "SELECT count(*) FROM recovered_events", &["1"]).await;
    await_alert(&pair, order).await;

    resolve_dead_letter(&pair, "retry", created).await;
    await_rows(db, "SELECT status FROM payments", &["captured"]).await;
    assert_eq!(gateway.statuses_of(order), ["captured"]);
    assert_audits_pass(&pair, &gateway, 1).await;
}

#[tokio::test]
async fn a_release_that_cannot_store_a_payment_is_never_ready() {
    let gateway = MockGateway::start(|_| Reply::Done).await;
    let pair = pair(&gateway).start().await;
    let service = &pair.payments[0];
    service.kill().await.unwrap();
    run(
        &pair.payments_db,
        "ALTER TABLE payments ADD shop int NOT NULL",
    )
    .await;

    service.restart().await.unwrap();
    eventually(WAIT_TIMEOUT, "the probe names the column", async || {
        let ready = try_send(http_client().get(service.admin_url("/health/ready"))).await;
        let ready = ready.map_err(|error| error.to_string())?;
        assert_eq!(ready.status, 503, "{ready:?}");
        ready.body.contains("shop").ok_or(ready.body)
    })
    .await;

    run(&pair.payments_db, "ALTER TABLE payments DROP shop").await;
    service.wait_until_ready(WAIT_TIMEOUT).await.unwrap();
    assert!(gateway.calls().is_empty() && gateway.look_ups().is_empty());
    let metrics = get_admin(service, "/metrics").await;
    let no_payment = r#"outbox_appended_total{event_type="PaymentCaptured"} 0"#;
    assert!(metrics.body.contains(no_payment), "{metrics:?}");
}
