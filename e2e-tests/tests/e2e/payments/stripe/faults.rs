//! What Stripe documents and localstripe lacks, against the fake Stripe.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use e2e_tests::stripe::{
    FakeStripe, Step, StripeCall, StripeIntent, StripeReply, WEBHOOK_SECRET, send_webhook,
};
use e2e_tests::{Pair, PairBuilder, Provider};
use futures::{StreamExt, stream};
use serde_json::json;
use test_support::collector::Collector;
use test_support::outboxctl::kinds;
use test_support::processes::{await_log_line, await_metric, await_readiness};
use test_support::rows::run;
use test_support::{Postgres, await_count, await_rows, eventually, http_client};
use uuid::Uuid;

use super::VISA;
use crate::payments::gateway_move::{IS_OTHER_ACCOUNT, start};
use crate::payments::money::audit_with;
use crate::payments::webhooks::await_look_ups;
use crate::support::WAIT_TIMEOUT;
use crate::support::orders::await_payment;
use crate::support::outboxctl::payments_ctl;
use crate::support::write_off::write_off;

/// An amount whose payment waits for 3-D Secure.
const NEEDS_AUTHENTICATION: i64 = 300;

pub fn pair(stripe: &FakeStripe) -> PairBuilder {
    let builder = Pair::builder().payment_setting("CONSUMER_BACKOFF_MAX", "200ms");
    with_stripe(builder, stripe)
}

fn with_stripe(builder: PairBuilder, stripe: &FakeStripe) -> PairBuilder {
    let settings = stripe.settings().into_iter();
    settings.fold(builder, |builder, (name, value)| {
        builder.payment_setting(name, value)
    })
}

fn ordinary(call: &StripeCall) -> StripeReply {
    match (call.step, call.amount) {
        (Step::Confirm, NEEDS_AUTHENTICATION) => StripeReply::RequiresAction(&[]),
        _ => StripeReply::Done,
    }
}

pub async fn place(pair: &Pair, amount: i64) -> Uuid {
    let order = pair
        .api
        .place_with(Uuid::new_v4(), amount, "EUR", Some(VISA));
    order.await.unwrap().id
}

async fn place_many(pair: &Pair, count: usize, amount: i64) -> Vec<Uuid> {
    let orders = stream::iter(0..count).map(|_| place(pair, amount));
    orders.buffer_unordered(8).collect().await
}

async fn await_paid(pair: &Pair, condition: &str, count: usize) {
    let sql = format!("SELECT count(*) FROM orders WHERE status = 'paid' AND {condition}");
    await_rows(&pair.orders_db, &sql, &[&count.to_string()]).await;
}

/// The account agrees with the orders, and nothing waits.
async fn assert_settled(pair: &Pair, stripe: &FakeStripe, orders: &[Uuid]) {
    pair.assert_guarantees(&orders.iter().copied().collect())
        .await;
    eventually(WAIT_TIMEOUT, "the account agrees", async || {
        let findings = stripe.check(&pair.checker().await).await.unwrap();
        findings.is_empty().ok_or(findings)
    })
    .await;
}

/// Sends a webhook about the order's payment, and waits until a look-up has followed.
async fn notify(pair: &Pair, stripe: &FakeStripe, event_type: &str, order: Uuid) {
    let send = async {
        stripe
            .notify(&pair.payments[0], event_type, order)
            .await
            .unwrap()
    };
    await_look_ups(pair, 1, send).await;
}

#[tokio::test]
async fn a_webhook_needs_a_valid_and_recent_signature() {
    let stripe = FakeStripe::start(ordinary).await;
    let pair = pair(&stripe).start().await;
    let service = &pair.payments[0];
    let order = place(&pair, 100).await;
    pair.await_status(order, "paid").await;
    let payment = pair.payment_of(order).await.unwrap().id;

    let unsigned = http_client()
        .post(service.url("/webhooks/gateway"))
        .body("{}");
    assert_eq!(unsigned.send().await.unwrap().status(), 400);
    for (id, secret, age, status) in [
        (payment, "whsec_other", 0, 400),
        (payment, WEBHOOK_SECRET, 600, 400),
        // This payment is not ours, so the webhook leaves no trace.
        (Uuid::now_v7(), WEBHOOK_SECRET, 0, 200),
    ] {
        assert_eq!(
            send_webhook(service, "charge.refunded", id, secret, age)
                .await
                .unwrap(),
            status
        );
    }
    let checks = "SELECT (SELECT count(*) FROM inbox_timeouts), count(*) FROM processed_events
                  WHERE consumer = 'timeouts'";
    await_rows(&pair.payments_db, checks, &["0,0"]).await;

    assert_eq!(
        send_webhook(service, "charge.refunded", payment, WEBHOOK_SECRET, 60)
            .await
            .unwrap(),
        200
    );
    await_rows(&pair.payments_db, checks, &["0,1"]).await;
}

#[tokio::test]
async fn a_refund_from_the_dashboard_that_the_bank_returns_is_critical() {
    let stripe = FakeStripe::start(ordinary).await;
    let pair = pair(&stripe).start().await;
    let order = place(&pair, 100).await;
    pair.await_status(order, "paid").await;
    stripe.change(order, StripeIntent::refund_in_dashboard);
    notify(&pair, &stripe, "charge.refunded", order).await;
    pair.await_status(order, "refunded").await;

    stripe.change(order, StripeIntent::return_refund);
    notify(&pair, &stripe, "refund.failed", order).await;
    let reason = "the refund has failed and is not repeated: expired_or_canceled_card";
    payments_ctl(&pair)
        .await_problem(&format!("for order {order} is not refunded: {reason}"))
        .await;
}

#[tokio::test]
async fn a_new_key_needs_no_confirmation_but_another_account_does() {
    let stripe = FakeStripe::start(ordinary).await;
    let other = FakeStripe::start(ordinary).await;
    let pair = pair(&stripe).start().await;
    pair.await_status(place(&pair, 100).await, "paid").await;

    let [url, ..] = stripe.settings();
    let new_key = start(&pair, &[url, ("GATEWAY_API_KEY", "sk_test_new")]).await;
    let wrong = start(&pair, &other.settings()).await;

    new_key.wait_until_ready(WAIT_TIMEOUT).await.unwrap();
    await_readiness(&wrong, 503, IS_OTHER_ACCOUNT).await;
}

#[tokio::test]
async fn a_thin_event_is_refused_with_a_warning_that_asks_for_snapshot_events() {
    let stripe = FakeStripe::start(ordinary).await;
    let pair = pair(&stripe).payment_setting("RUST_LOG", "warn");
    let pair = pair.start().await;
    let service = &pair.payments[0];

    assert_eq!(stripe.notify_thinly(service).await.unwrap(), 400);

    await_log_line(service, &["sends snapshot events"]).await;
}

/// If each signature cost a hash of the body, these requests would take many minutes.
#[tokio::test]
#[ignore = "long drill"]
async fn webhooks_with_thousands_of_signatures_stop_no_payment() {
    let stripe = FakeStripe::start(ordinary).await;
    let pair = pair(&stripe).start().await;
    let client = http_client();
    let send = async |signatures: usize, bytes: usize| {
        let header = format!("t=1{}", ",v1=".repeat(signatures));
        let request = client.post(pair.payments[0].url("/webhooks/gateway"));
        let request = request
            .header("Stripe-Signature", header)
            // After a 413 the server closes the connection, so no other request may reuse it.
            .header("Connection", "close")
            .body(vec![b' '; bytes]);
        request.send().await.map(|response| response.status())
    };
    assert_eq!(send(2_000, 1024 * 1024 + 1).await.unwrap(), 413);
    // The server may close the connection before the client has sent all of this.
    assert!(
        !send(2_000, 16_000_000)
            .await
            .is_ok_and(|status| status != 413)
    );

    let flood = stream::iter(0..300).for_each_concurrent(4, async |_| {
        assert_eq!(send(15_000, 1024 * 1024).await.unwrap(), 400);
    });
    let order = async { pair.await_status(place(&pair, 100).await, "paid").await };
    let both = async { tokio::join!(flood, order) };
    tokio::time::timeout(WAIT_TIMEOUT, both).await.unwrap();
}

#[tokio::test]
#[ignore = "long drill"]
async fn a_refund_that_the_bank_returns_is_critical_and_is_not_repeated() {
    let stripe = FakeStripe::start(ordinary).await;
    // With this setting, a repeated refund would have a new idempotency key.
    let pair = pair(&stripe).payment_setting("GATEWAY_PROCESSING_TIME", "10ms");
    let pair = pair.start().await;
    let orders = [place(&pair, 100).await, place(&pair, 200).await];
    for order in orders {
        pair.await_status(order, "paid").await;
        pair.cancel(order).await;
        pair.await_status(order, "refunded").await;
        stripe.change(order, StripeIntent::return_refund);
    }
    // Without a webhook, only the audit notices.
    let audit = audit_with(&pair, &stripe.settings(), &["--json"]).await;
    assert_eq!(
        (audit.code, kinds(&audit.json())["charge_differs"].len()),
        (1, 2)
    );

    let ctl = payments_ctl(&pair);
    for order in orders {
        notify(&pair, &stripe, "refund.failed", order).await;
        notify(&pair, &stripe, "refund.failed", order).await;
        let reason = "the refund has failed and is not repeated: expired_or_canceled_card";
        ctl.await_problem(&format!("for order {order} is not refunded: {reason}"))
            .await;
    }
    await_metric(&pair.payments[0], "gateway_unrefunded_charges 2").await;

    // The operator refunds one payment in the dashboard, and takes the other one over.
    stripe.change(orders[0], StripeIntent::refund_in_dashboard);
    notify(&pair, &stripe, "charge.refunded", orders[0]).await;
    write_off(&pair, pair.payment_of(orders[1]).await.unwrap().id).await;
    notify(&pair, &stripe, "charge.refunded", orders[1]).await;
    await_rows(
        &pair.payments_db,
        "SELECT problem FROM outboxctl_problems()",
        &[],
    )
    .await;
    assert_eq!(audit_with(&pair, &stripe.settings(), &[]).await.code, 0);
    let refunds = stripe
        .calls()
        .into_iter()
        .filter(|call| call.step == Step::Refund);
    assert_eq!(refunds.count(), 2, "one for each order");
}

#[tokio::test]
#[ignore = "long drill"]
async fn an_order_is_declined_only_when_its_intent_can_no_longer_succeed() {
    const SECOND_CARD_IS_FASTER: i64 = 301;
    let stripe = FakeStripe::start(|call| match (call.step, call.amount) {
        (Step::Confirm, _) => StripeReply::RequiresAction(&[]),
        // The customer pays between the service's look-up and its cancellation.
        (Step::Cancel, SECOND_CARD_IS_FASTER) => StripeReply::Error(500, "api_error"),
        _ => StripeReply::Done,
    });
    let stripe = stripe.await;
    let pair = pair(&stripe).start().await;
    let slow = place(&pair, NEEDS_AUTHENTICATION).await;
    let fast = place(&pair, SECOND_CARD_IS_FASTER).await;
    for order in [slow, fast] {
        await_payment(&pair, order, "pending").await;
        stripe.change(order, |intent| intent.fail("authentication_required"));
    }
    pair.await_status(slow, "declined").await;
    eventually(WAIT_TIMEOUT, "a cancellation has failed", async || {
        let mut calls = stripe.calls().into_iter();
        calls
            .find(|call| (call.step, call.amount) == (Step::Cancel, SECOND_CARD_IS_FASTER))
            .ok_or("not yet")
    })
    .await;

    for order in [slow, fast] {
        stripe.change(order, StripeIntent::pay);
    }
    pair.await_status(fast, "paid").await;
    assert_settled(&pair, &stripe, &[slow, fast]).await;
    let reason = pair.payment_of(slow).await.unwrap().reason;
    assert_eq!(reason.as_deref(), Some("authentication_required"));
}

#[tokio::test]
#[ignore = "long drill"]
async fn an_error_that_stripe_replays_for_a_create_delays_no_order() {
    // The amount says how many keys get the error.
    let stripe = FakeStripe::start(|call| match (call.step, call.amount) {
        (Step::Create, 400) if call.attempt <= 3 => StripeReply::Error(400, "account_invalid"),
        (Step::Create, 500) if call.attempt == 1 => StripeReply::DoneWithStatus(500),
        (Step::Create, amount @ 1..=7) if call.attempt as i64 <= amount => {
            StripeReply::Error(500, "api_error")
        }
        _ => StripeReply::Done,
    });
    let stripe = stripe.await;
    let pair = pair(&stripe).start().await;
    let mut orders = Vec::new();
    for amount in [1, 7, 400, 500] {
        orders.push(place(&pair, amount).await);
    }
    await_paid(&pair, "true", orders.len()).await;
    assert_settled(&pair, &stripe, &orders).await;
}

const AN_HOUR_PASSES: &str = "UPDATE payments SET checked_at = checked_at - interval '1 hour';
                              UPDATE charge_intents SET created_at = created_at - interval '1 hour'";
const WITHOUT_ANSWER: &str =
    "SELECT problem LIKE '%no answer from the gateway%' FROM outboxctl_problems()";

#[tokio::test]
#[ignore = "long drill"]
async fn at_the_deadline_only_an_answer_declines_an_order_whose_charge_has_an_id() {
    let is_broken = Arc::new(AtomicBool::new(true));
    let broken = Arc::clone(&is_broken);
    let stripe = FakeStripe::start(move |call| match (call.amount, call.step) {
        _ if !broken.load(Ordering::SeqCst) => StripeReply::Done,
        (1, Step::Create) | (2, Step::Confirm) => StripeReply::Error(400, "unheard_of"),
        // These two are charged, or can still be, and the service cannot find out.
        (3, Step::Confirm) => StripeReply::DoneWithStatus(500),
        (4, Step::Confirm) => StripeReply::RequiresAction(&[]),
        (3 | 4, Step::Retrieve) => StripeReply::Error(400, "unheard_of"),
        _ => StripeReply::Done,
    });
    let stripe = stripe.await;
    let pair = pair(&stripe)
        .payment_setting("PAYMENT_DEADLINE", "4s")
        .start()
        .await;
    let mut orders = Vec::new();
    for amount in [1, 1, 2, 3, 4] {
        orders.push(place(&pair, amount).await);
    }
    pair.cancel(orders[0]).await;
    let declined = "SELECT amount, reason FROM payments WHERE status = 'declined' ORDER BY 1";
    await_rows(
        &pair.payments_db,
        declined,
        &["1,expired", "1,expired", "2,expired"],
    )
    .await;
    let look_ups_of = |amount| {
        let calls = stripe.calls().into_iter();
        calls
            .filter(|call| (call.step, call.amount) == (Step::Retrieve, amount))
            .count()
    };
    for amount in [3, 4] {
        let goal = look_ups_of(amount) + 3;
        eventually(WAIT_TIMEOUT, "the service keeps asking", async || {
            (look_ups_of(amount) >= goal).ok_or(amount)
        })
        .await;
    }
    await_rows(
        &pair.payments_db,
        declined,
        &["1,expired", "1,expired", "2,expired"],
    )
    .await;
    let problems = "SELECT problem FROM outboxctl_problems()";
    await_rows(&pair.payments_db, problems, &[]).await;
    run(&pair.payments_db, AN_HOUR_PASSES).await;
    await_rows(&pair.payments_db, WITHOUT_ANSWER, &["t", "t"]).await;

    is_broken.store(false, Ordering::SeqCst);
    assert_settled(&pair, &stripe, &orders).await;
    await_rows(&pair.payments_db, problems, &[]).await;
    let mut charges: Vec<_> = stripe
        .charges()
        .iter()
        .map(|charge| (charge.amount, charge.status))
        .collect();
    charges.sort();
    assert_eq!(charges, [(2, "declined"), (3, "captured"), (4, "declined")]);
}

#[tokio::test]
async fn customers_who_pay_during_an_outage_keep_their_orders_although_look_ups_get_429() {
    let look_ups = AtomicUsize::new(0);
    let stripe = FakeStripe::start(move |call| match call.step {
        Step::Retrieve if look_ups.fetch_add(1, Ordering::SeqCst).is_multiple_of(3) => {
            StripeReply::Error(429, "rate_limit")
        }
        _ => ordinary(call),
    });
    let stripe = stripe.await;
    let pair = pair(&stripe).start().await;
    let orders = place_many(&pair, 40, NEEDS_AUTHENTICATION).await;
    let pending = "SELECT count(*) FROM payments WHERE status = 'pending'";
    await_count(&pair.payments_db, pending, 40).await;

    pair.payments[0].terminate(WAIT_TIMEOUT).await.unwrap();
    for order in &orders {
        stripe.change(*order, StripeIntent::pay);
    }
    let days_pass = "UPDATE payments SET ordered_at = now() - interval '2 days';
                     UPDATE inbox_timeouts SET due_at = now()";
    run(&pair.payments_db, days_pass).await;
    pair.payments[0].restart().await.unwrap();
    let paid = "SELECT count(*) FROM orders WHERE status = 'paid'";
    await_count(&pair.orders_db, paid, 40).await;
    assert_settled(&pair, &stripe, &orders).await;
}

#[tokio::test]
#[ignore = "long drill"]
async fn a_test_key_is_named_in_the_log_and_in_the_status() {
    let stripe = FakeStripe::start(ordinary).await;
    for (key, is_named) in [("sk_test_secret", true), ("sk_live_secret", false)] {
        let pair = pair(&stripe)
            .payment_setting("GATEWAY_API_KEY", key)
            .start()
            .await;
        let service = &pair.payments[0];
        let status = http_client().get(service.admin_url("/health/status"));
        let status = status.send().await.unwrap().error_for_status().unwrap();
        let status = status.text().await.unwrap();
        service.terminate(WAIT_TIMEOUT).await.unwrap();
        for text in [status, service.log()] {
            assert_eq!(text.contains("is a test key of Stripe"), is_named, "{text}");
            assert!(!text.contains(key), "{text}");
        }
    }
}

#[tokio::test]
#[ignore = "long drill"]
async fn the_audit_retries_reads_only_its_window_and_says_when_it_could_not_compare() {
    const DAY: u64 = 86_400;
    let is_down = Arc::new(AtomicBool::new(false));
    let down = Arc::clone(&is_down);
    let stripe = FakeStripe::start(move |call| match call.step {
        Step::List if call.attempt == 20 || down.load(Ordering::SeqCst) => {
            StripeReply::Error(429, "rate_limit")
        }
        _ => StripeReply::Done,
    });
    let stripe = stripe.await;
    let pair = pair(&stripe).start().await;
    let old = place(&pair, 100).await;
    pair.await_status(old, "paid").await;
    stripe.age_intents(Duration::from_secs(30 * DAY));
    // 100 intents, and so one page, for each day.
    stripe.add_foreign_intents((1..5_000).map(|n| n * DAY / 100));
    pair.await_status(place(&pair, 200).await, "paid").await;
    let audit = async |days: &str| {
        audit_with(&pair, &stripe.settings(), &["--json", "--since", days]).await
    };

    let clean = audit("24").await;
    assert_eq!(
        (clean.code, clean.json()),
        (0, json!({"charges": 1, "findings": []}))
    );
    let pages = stripe
        .calls()
        .into_iter()
        .filter(|call| call.step == Step::List);
    assert_eq!(
        pages.count(),
        25 + 1,
        "each page of the window once, and one retry"
    );

    // The charge is older than the window, but its payment has changed within the window.
    stripe.change(old, StripeIntent::refund_in_dashboard);
    let differs = audit("2d").await;
    assert_eq!(
        (differs.code, kinds(&differs.json())["charge_differs"].len()),
        (1, 1)
    );

    is_down.store(true, Ordering::SeqCst);
    let failed = audit("2d").await;
    failed.assert_err(3, "429");
}

#[tokio::test]
#[ignore = "long drill"]
async fn a_restore_repeats_no_charge_although_stripe_has_forgotten_its_keys() {
    let stripe = FakeStripe::start(ordinary).await;
    let pair = pair(&stripe).start().await;
    let postgres = Postgres::shared().await.unwrap();
    let backup = postgres.save_database(&pair.payments_url).await.unwrap();
    let orders = [place(&pair, 100).await, place(&pair, 200).await];
    await_paid(&pair, "true", 2).await;
    pair.cancel(orders[1]).await;
    pair.await_status(orders[1], "refunded").await;
    // Now the charge looks as it did before its refund, and the order is refunded.
    stripe.change(orders[1], StripeIntent::return_refund);
    stripe.add_foreign_intents([0; 250]);
    stripe.forget_keys();

    postgres.restore_database(&backup).await.unwrap();
    let payments = "SELECT status, refund_error IS NOT NULL FROM payments ORDER BY amount";
    await_rows(&pair.payments_db, payments, &["captured,f", "refunded,t"]).await;
    stripe.change(orders[1], StripeIntent::refund_in_dashboard);
    assert_settled(&pair, &stripe, &orders).await;
}

/// Lets 300 orders wait, restarts the database or not, and adds 100 new orders. Returns the number of
/// requests to Stripe.
async fn drain_backlog(restarts_database: bool) -> usize {
    let stripe = FakeStripe::start(|_| StripeReply::DoneAfter(Duration::from_millis(300))).await;
    // Five intents a second, for an hour.
    stripe.add_foreign_intents((0..5 * 3_600).map(|n| n / 5));
    let pair = with_stripe(Pair::builder().own_servers(), &stripe)
        .start()
        .await;
    pair.payments[0].terminate(WAIT_TIMEOUT).await.unwrap();
    place_many(&pair, 300, 100).await;
    if restarts_database {
        pair.postgres().stop().await.unwrap();
        pair.postgres().restart().await.unwrap();
        pair.orders[0].wait_until_ready(WAIT_TIMEOUT).await.unwrap();
    }
    pair.payments[0].restart().await.unwrap();
    pair.payments[0]
        .wait_until_ready(WAIT_TIMEOUT)
        .await
        .unwrap();

    let started_at = Instant::now();
    place_many(&pair, 100, 200).await;
    await_paid(&pair, "amount = 200", 100).await;
    let new_orders = started_at.elapsed();
    await_paid(&pair, "true", 400).await;
    let requests = stripe.calls().len();
    let all_orders = started_at.elapsed();
    println!(
        "restart: {restarts_database}; new orders {new_orders:?}, all {all_orders:?}, {requests} requests"
    );
    assert_eq!(stripe.charges().len(), 400);
    requests
}

#[tokio::test]
#[ignore = "long drill"]
async fn a_restart_of_the_database_at_most_doubles_the_requests_of_a_backlog() {
    let control = drain_backlog(false).await;
    let after_restart = drain_backlog(true).await;
    assert!(
        after_restart <= 2 * control,
        "{after_restart} against {control}"
    );
}

#[tokio::test]
#[ignore = "long drill"]
async fn payments_that_wait_for_their_customers_leave_the_rate_to_new_orders() {
    let stripe = FakeStripe::start(ordinary).await;
    let pair = pair(&stripe)
        .payment_setting("GATEWAY_RATE", "8")
        .start()
        .await;
    let pay_eight = async |amount: i64| {
        let started_at = Instant::now();
        place_many(&pair, 8, amount).await;
        await_paid(&pair, &format!("amount = {amount}"), 8).await;
        println!("eight orders of {amount}: {:?}", started_at.elapsed());
    };
    pay_eight(100).await;
    place_many(&pair, 100, NEEDS_AUTHENTICATION).await;
    let pending = "SELECT count(*) FROM payments WHERE status = 'pending'";
    await_rows(&pair.payments_db, pending, &["100"]).await;

    let before = stripe.calls().len();
    pay_eight(200).await;
    let calls = stripe.calls().split_off(before);
    let last = calls.iter().rposition(|call| call.amount == 200).unwrap();
    let look_ups = calls[..last]
        .iter()
        .filter(|call| call.step == Step::Retrieve);
    assert!(
        look_ups.count() <= 8,
        "the eight orders waited for more look-ups than orders: {calls:?}"
    );
}

#[tokio::test]
async fn no_request_to_stripe_carries_a_trace() {
    let stripe = FakeStripe::start(ordinary).await;
    let collector = Collector::start().await;
    let pair = pair(&stripe).payment_setting("OTEL_EXPORTER_OTLP_ENDPOINT", collector.url());
    let pair = pair.start().await;
    let order = place(&pair, 100).await;
    pair.await_status(order, "paid").await;

    for call in stripe.calls() {
        assert!(!call.has_traceparent, "{call:?}");
    }
}
