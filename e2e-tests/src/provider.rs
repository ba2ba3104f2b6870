//! The payment provider of a nemesis run. The amount of an order chooses how the provider treats it.
//! Amounts are random, so a seed reproduces the provider's faults too.

use std::time::Duration;

use sqlx::PgPool;
use test_support::Service;
use uuid::Uuid;

use crate::checker::Checker;
use crate::gateway::{Call, MockGateway, Reply};
use crate::stripe::{FakeStripe, Step, StripeCall, StripeReply, TimedChange};
use crate::stripe_account::StripeIntent;

/// Longer than any pause of a process: a key must outlive the attempt that has sent it.
const KEY_LIFETIME: Duration = Duration::from_secs(15);

const SECOND: Duration = Duration::from_secs(1);

pub(crate) enum Provider {
    Http(MockGateway),
    Stripe(FakeStripe),
}

impl Provider {
    /// An even seed gets the HTTP gateway, and an odd seed gets Stripe.
    pub async fn start(seed: u64) -> Self {
        if seed.is_multiple_of(2) {
            let gateway = MockGateway::start(gateway_by_amount).await;
            Self::Http(gateway.with_key_lifetime(KEY_LIFETIME))
        } else {
            let stripe = FakeStripe::start(stripe_by_amount).await;
            stripe.add_foreign_intents(0..250);
            Self::Stripe(stripe)
        }
    }

    /// The settings of payment-service.
    pub fn settings(&self) -> Vec<(&'static str, &str)> {
        match self {
            Self::Http(gateway) => vec![("PAYMENT_GATEWAY_URL", gateway.url())],
            Self::Stripe(stripe) => stripe.settings().to_vec(),
        }
    }

    /// While this is set, the provider hangs.
    pub fn hold(&self, is_held: bool) {
        match self {
            Self::Http(gateway) if is_held => gateway.hold(),
            Self::Http(gateway) => gateway.release(),
            Self::Stripe(stripe) => stripe.hold(is_held),
        }
    }

    /// The number of requests that repeat an earlier one, or look one up.
    pub fn repeats(&self) -> usize {
        match self {
            Self::Http(gateway) => gateway.repeats(),
            Self::Stripe(stripe) => stripe
                .calls()
                .iter()
                .filter(|call| call.attempt > 1)
                .count(),
        }
    }

    /// The statuses in which an order of this amount may end, if its deadline does not pass first.
    pub fn expected_statuses(&self, amount: i64, is_cancelled: bool) -> &'static [&'static str] {
        match (amount % 100, is_cancelled) {
            (13..=17, false) => &["declined"],
            (13..=17, true) => &["cancelled"],
            // The customer's second card races with the cancellation of the intent.
            (18..20, false) if matches!(self, Self::Stripe(_)) => &["declined", "paid"],
            (18..20, true) if matches!(self, Self::Stripe(_)) => &["cancelled", "refunded"],
            (_, false) => &["paid"],
            // The cancellation may have found the payment pending.
            (70..78, true) => &["cancelled", "refunded"],
            (_, true) => &["refunded"],
        }
    }

    /// Plays Stripe and the operator for each refund that a bank has sent back. Stripe sends a webhook.
    /// The operator refunds in the dashboard, but only after the service has reported the problem.
    pub async fn resolve_returned_refunds(
        &self,
        service: &Service,
        db: &PgPool,
    ) -> anyhow::Result<()> {
        let Self::Stripe(stripe) = self else {
            return Ok(());
        };
        let sql =
            "SELECT payment_id FROM outboxctl_problems() WHERE problem LIKE '%is not repeated%'";
        let reported: Vec<Uuid> = sqlx::query_scalar(sql).fetch_all(db).await?;
        for intent in stripe.intents() {
            let (Some(payment_id), Some(order_id)) = (intent.payment_id, intent.order_id) else {
                continue;
            };
            if intent.refunds.last() != Some(&"failed") {
                continue;
            }
            if reported.contains(&payment_id) {
                stripe.change(order_id, StripeIntent::refund_in_dashboard);
                stripe.notify(service, "charge.refunded", order_id).await?;
            } else {
                stripe.notify(service, "refund.failed", order_id).await?;
            }
        }
        Ok(())
    }

    /// Compares the provider's books with the orders. Returns the violations.
    pub async fn check(&self, checker: &Checker<'_>) -> anyhow::Result<Vec<String>> {
        match self {
            Self::Http(gateway) => checker.check_gateway(gateway).await,
            Self::Stripe(stripe) => checker.check_stripe(stripe).await,
        }
    }
}

/// Lets an hour pass for the amounts below that only a deadline can end: the charges that never get an
/// outcome, and the refunds that fail unseen.
pub(crate) async fn pass_the_deadline(payments_db: &PgPool) -> sqlx::Result<()> {
    let statements = [
        "UPDATE charge_intents SET ordered_at = now() - interval '1 hour' WHERE amount % 100 = 15",
        "UPDATE payments SET ordered_at = now() - interval '1 hour' WHERE amount % 100 IN (15, 17) AND status = 'pending'",
        "UPDATE payments SET refund_requested_at = now() - interval '1 hour'
         WHERE amount % 100 BETWEEN 84 AND 87 AND status = 'refund_pending'",
        "UPDATE inbox_timeouts SET due_at = now() WHERE due_at > now() + interval '1 minute'",
    ];
    for statement in statements {
        sqlx::query(statement).execute(payments_db).await?;
    }
    Ok(())
}

fn gateway_by_amount(call: &Call) -> Reply {
    let is_first = call.attempt == 1;
    let is_refund = call.is_refund();
    match call.amount() % 100 {
        13 if !is_refund => Reply::Declined("insufficient_funds"),
        15 if is_first => Reply::Status(503),
        14 | 15 => Reply::Rejected("amount_too_small"),
        16 if !is_refund => Reply::PendingThenDeclined(Duration::from_secs(1)),
        17 if !is_refund => Reply::Pending(Duration::from_hours(1)),
        20..30 if call.attempt <= 2 => Reply::Status(503),
        30..32 if is_first => Reply::DoneWithoutResponse,
        32..36 if is_first => Reply::DoneWithStatus(500),
        36..40 if is_first => Reply::InFlightFor(Duration::from_millis(2_500)),
        40..50 if is_first => Reply::DoneWithTruncatedResponse,
        50..53 => Reply::DoneAfter(Duration::from_millis(300)),
        60..65 if is_first => Reply::Status(429),
        65..67 if is_first => Reply::Status(401),
        70..78 => Reply::Pending(Duration::from_secs(1)),
        80..84 if is_first && is_refund => Reply::Declined("bank_unavailable"),
        84..88 if is_first && is_refund => Reply::PendingThenDeclined(Duration::ZERO),
        _ => Reply::Done,
    }
}

fn stripe_by_amount(call: &StripeCall) -> StripeReply {
    const PAYS: &[TimedChange] = &[(SECOND, StripeIntent::pay)];
    const FAILS: &[TimedChange] = &[(SECOND, fail_authentication)];
    const FAILS_THEN_PAYS: &[TimedChange] = &[
        (SECOND, fail_authentication),
        (Duration::from_secs(4), StripeIntent::pay),
    ];
    let is_first = call.attempt == 1;
    match (call.amount % 100, call.step) {
        (13, Step::Confirm) => StripeReply::Declined("stolen_card"),
        (14, Step::Create) => StripeReply::Error(400, "amount_too_small"),
        (15, Step::Confirm) => StripeReply::Error(400, "unheard_of"),
        (16, Step::Confirm) => StripeReply::RequiresAction(FAILS),
        (17, Step::Confirm) => StripeReply::RequiresAction(&[]),
        (18..20, Step::Confirm) => StripeReply::RequiresAction(FAILS_THEN_PAYS),
        (20..26, Step::Create) if is_first => StripeReply::Error(500, "api_error"),
        (26..30, Step::Create) if is_first => StripeReply::DoneWithStatus(500),
        (30..34, _) if is_first => StripeReply::DoneAfter(2 * SECOND),
        (34..44, Step::Confirm | Step::Refund) if is_first => StripeReply::DoneWithStatus(500),
        (44..50, Step::Confirm | Step::Refund) if is_first => StripeReply::Error(500, "api_error"),
        (60..65, _) if is_first => StripeReply::Error(429, "rate_limit"),
        (65..67, _) if is_first => StripeReply::Error(401, "api_key_expired"),
        (70..78, Step::Confirm) => StripeReply::RequiresAction(PAYS),
        (80..92, Step::Refund) => StripeReply::DoneThen(SECOND / 4, StripeIntent::return_refund),
        (0, Step::List) if call.attempt.is_multiple_of(5) => StripeReply::Error(429, "rate_limit"),
        _ => StripeReply::Done,
    }
}

fn fail_authentication(intent: &mut StripeIntent) {
    intent.fail("authentication_required");
}
