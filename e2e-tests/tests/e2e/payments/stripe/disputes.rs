//! The audit finds lost disputes in Stripe's lists.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use e2e_tests::Pair;
use e2e_tests::stripe::{FakeStripe, Step, StripeIntent, StripeReply};
use test_support::outboxctl::kinds;
use test_support::rows::run;
use uuid::Uuid;

use super::faults::{pair, place};
use crate::payments::money::audit_with;
use crate::support::pages::sql_blocks;

async fn paid(pair: &Pair) -> Uuid {
    let order = place(pair, 100).await;
    pair.await_status(order, "paid").await.id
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
    assert!(stripe.calls().iter().all(|call| call.step != Step::Refund));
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
