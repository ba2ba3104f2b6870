//! An order's status follows its money through a dispute, against the fake Stripe.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use e2e_tests::{FakeStripe, Pair, Step, StripeIntent, StripeReply};
use test_support::await_rows;
use test_support::outboxctl::kinds;
use test_support::rows::run;
use uuid::Uuid;

use super::money::audit_with;
use super::stripe::await_payment;
use super::stripe_faults::{assert_settled, notify, pair, place};
use crate::support::pages::sql_blocks;

const PROBLEMS: &str = "SELECT problem FROM outboxctl_problems()";

async fn paid(pair: &Pair) -> Uuid {
    let order = place(pair, 100).await;
    pair.await_status(order, "paid").await.id
}

fn count_refund_requests(stripe: &FakeStripe) -> usize {
    let calls = stripe.calls().into_iter();
    calls.filter(|call| call.step == Step::Refund).count()
}

/// Waits until a look-up has shown the open dispute of the only payment, and lets two months pass.
async fn let_the_dispute_last(pair: &Pair) {
    let db = &pair.payments_db;
    let is_seen =
        "SELECT status, disputed_at > now() - interval '1 hour', refund_requested_at IS NOT NULL
                   FROM payments";
    await_rows(db, is_seen, &["captured,t,t"]).await;
    let months_pass = "UPDATE payments SET refund_requested_at = now() - interval '60 days',
                                           disputed_at = now() - interval '60 days'";
    run(db, months_pass).await;
    look_up_until(pair, is_seen, "captured,t,t").await;
}

/// Skips the wait for the next look-up, until `query` has this one row.
pub async fn look_up_until(pair: &Pair, query: &str, row: &str) {
    let db = &pair.payments_db;
    let hurry = async {
        loop {
            let due = "UPDATE inbox_timeouts SET due_at = now() WHERE due_at > now() + interval '5 seconds'";
            run(db, due).await;
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
    };
    let rows = [row];
    tokio::select! {
        () = await_rows(db, query, &rows) => {}
        () = hurry => {}
    }
}

#[tokio::test]
async fn an_order_whose_dispute_is_lost_is_no_longer_paid() {
    let stripe = FakeStripe::start(|_| StripeReply::Done).await;
    let pair = pair(&stripe).start().await;
    let [lost, lost_unannounced, won] = [paid(&pair).await, paid(&pair).await, paid(&pair).await];
    for order in [lost, lost_unannounced, won] {
        stripe.change(order, StripeIntent::open_dispute);
    }
    assert_eq!(audit_with(&pair, &stripe.settings(), &[]).await.code, 0);

    // Only the webhook about the end of this dispute arrives.
    stripe.change(lost, StripeIntent::lose_dispute);
    notify(&pair, &stripe, "charge.dispute.closed", lost).await;
    pair.await_status(lost, "refunded").await;

    // For these, only the webhook about the beginning arrives.
    for order in [lost_unannounced, won] {
        notify(&pair, &stripe, "charge.dispute.created", order).await;
    }
    let seen = "SELECT count(disputed_at) FROM payments WHERE status = 'captured'";
    await_rows(&pair.payments_db, seen, &["2"]).await;
    stripe.change(lost_unannounced, StripeIntent::lose_dispute);
    stripe.change(won, StripeIntent::win_dispute);
    look_up_until(&pair, "SELECT count(*) FROM inbox_timeouts", "0").await;
    pair.await_status(lost_unannounced, "refunded").await;
    assert_settled(&pair, &stripe, &[lost, lost_unannounced, won]).await;
    assert_eq!(pair.order(won).await.status, "paid");
    assert_eq!(count_refund_requests(&stripe), 0);
}

#[tokio::test]
async fn the_audit_finds_a_lost_dispute_although_its_charge_is_months_old() {
    let stripe = FakeStripe::start(|_| StripeReply::Done).await;
    let pair = pair(&stripe).start().await;
    let old = paid(&pair).await;
    stripe.age_intents(Duration::from_hours(100 * 24));
    let months_pass = "UPDATE payments SET updated_at = now() - interval '100 days'";
    run(&pair.payments_db, months_pass).await;
    let orders = [old, paid(&pair).await];
    for order in orders {
        stripe.change(order, StripeIntent::open_dispute);
        stripe.change(order, StripeIntent::lose_dispute);
    }

    let audit = audit_with(&pair, &stripe.settings(), &["--json"]).await;
    assert_eq!(audit.code, 1, "{audit:?}");
    assert_eq!(kinds(&audit.json())["charge_differs"].len(), 2);

    for order in orders {
        pair.cancel(order).await;
        pair.await_status(order, "refunded").await;
    }
    assert_eq!(audit_with(&pair, &stripe.settings(), &[]).await.code, 0);
    assert_eq!(count_refund_requests(&stripe), 0);
}

#[tokio::test]
async fn the_audit_lists_an_order_that_is_refunded_and_whose_dispute_is_lost_too() {
    let stripe = FakeStripe::start(|_| StripeReply::Done).await;
    let pair = pair(&stripe).start().await;
    let order = paid(&pair).await;
    pair.cancel(order).await;
    pair.await_status(order, "refunded").await;
    stripe.change(order, StripeIntent::lose_dispute);

    let audit = audit_with(&pair, &stripe.settings(), &[]).await;

    assert_eq!(audit.code, 1, "{audit:?}");
    for text in ["charge_returned_twice", "100 minor units of EUR too much"] {
        assert!(audit.out.contains(text), "{audit:?}");
    }
    let [_, accept] = sql_blocks("docs/reconciliation.md", "Act on a finding");
    let payment = pair.payment_of(order).await.unwrap().id.to_string();
    let accept = accept.replace("0197a5c0-0000-7000-8000-000000000001", &payment);
    run(&pair.payments_db, &accept).await;
    assert_eq!(audit_with(&pair, &stripe.settings(), &[]).await.code, 0);
}

#[tokio::test]
async fn a_rate_limit_does_not_make_the_audit_read_all_lost_disputes_again() {
    let retrieves = AtomicUsize::new(0);
    let stripe = FakeStripe::start(move |call| match call.step {
        Step::Retrieve if retrieves.fetch_add(1, Ordering::Relaxed) % 2 == 1 => {
            StripeReply::Error(429, "rate_limit")
        }
        _ => StripeReply::Done,
    });
    let stripe = stripe.await;
    let pair = pair(&stripe).start().await;
    for _ in 0..3 {
        stripe.change(paid(&pair).await, StripeIntent::lose_dispute);
    }

    let flags = ["--json", "--audit-retry-delay=10ms"];
    let audit = audit_with(&pair, &stripe.settings(), &flags).await;

    assert_eq!(audit.code, 1, "{audit:?}");
    assert_eq!(kinds(&audit.json())["charge_differs"].len(), 3);
}

#[tokio::test]
async fn a_cancelled_order_waits_for_its_dispute_without_an_alert_and_is_refunded_after_a_win() {
    let stripe = FakeStripe::start(|_| StripeReply::Done).await;
    let pair = pair(&stripe).start().await;
    let order = paid(&pair).await;
    stripe.change(order, StripeIntent::open_dispute);
    pair.cancel(order).await;
    let_the_dispute_last(&pair).await;
    await_rows(&pair.payments_db, PROBLEMS, &[]).await;
    assert_eq!(count_refund_requests(&stripe), 0);

    // Without look-ups, the service could not know that the dispute is still open.
    let mut tx = pair.payments_db.begin().await.unwrap();
    let silence = sqlx::query("UPDATE payments SET disputed_at = now() - interval '2 hours'");
    silence.execute(&mut *tx).await.unwrap();
    let problems = sqlx::query(PROBLEMS).fetch_all(&mut *tx).await.unwrap();
    assert_eq!(problems.len(), 1);
    tx.rollback().await.unwrap();

    let half_a_year = "UPDATE payments SET refund_requested_at = now() - interval '181 days'";
    run(&pair.payments_db, half_a_year).await;
    let names_the_dispute = "SELECT problem LIKE '%dispute%' FROM outboxctl_problems()";
    look_up_until(&pair, names_the_dispute, "t").await;

    stripe.change(order, StripeIntent::win_dispute);
    look_up_until(&pair, "SELECT status FROM payments", "refunded").await;
    assert_settled(&pair, &stripe, &[order]).await;
}

#[tokio::test]
async fn a_pending_refund_that_a_dispute_ends_is_requested_again_after_a_win() {
    let stripe = FakeStripe::start(|call| match (call.step, call.attempt) {
        (Step::Refund, 1) => StripeReply::RefundPending,
        _ => StripeReply::Done,
    });
    let stripe = stripe.await;
    let pair = pair(&stripe).start().await;
    let order = paid(&pair).await;
    pair.cancel(order).await;
    await_payment(&pair, order, "refund_pending").await;
    stripe.change(order, StripeIntent::open_dispute);
    let_the_dispute_last(&pair).await;
    await_rows(&pair.payments_db, PROBLEMS, &[]).await;

    stripe.change(order, StripeIntent::win_dispute);
    look_up_until(&pair, "SELECT status FROM payments", "refunded").await;
    assert_eq!(stripe.intents()[0].refunds, ["failed", "succeeded"]);
}
