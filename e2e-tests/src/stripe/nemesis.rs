//! The fake Stripe as the provider of a nemesis run, and the check of its books.

use std::time::Duration;

use async_trait::async_trait;
use sqlx::PgPool;
use test_support::Service;
use uuid::Uuid;

use super::{FakeStripe, Step, StripeCall, StripeIntent, StripeReply, TimedChange};
use crate::checker::Checker;
use crate::provider::{Provider, usual_statuses};

const SECOND: Duration = Duration::from_secs(1);

pub async fn start_for_nemesis() -> Box<dyn Provider> {
    let stripe = FakeStripe::start(stripe_by_amount).await;
    stripe.add_foreign_intents(0..250);
    Box::new(stripe)
}

#[async_trait]
impl Provider for FakeStripe {
    fn settings(&self) -> Vec<(&'static str, &str)> {
        self.settings().to_vec()
    }

    fn set_held(&self, is_held: bool) {
        self.server.is_held.send_replace(is_held);
    }

    fn repeats(&self) -> usize {
        self.calls().iter().filter(|call| call.attempt > 1).count()
    }

    fn expected_statuses(&self, amount: i64, is_cancelled: bool) -> &'static [&'static str] {
        match (amount % 100, is_cancelled) {
            // The customer's second card races with the cancellation of the intent.
            (18..20, false) => &["declined", "paid"],
            (18..20, true) => &["cancelled", "refunded"],
            _ => usual_statuses(amount, is_cancelled),
        }
    }

    /// Plays Stripe and the operator for each refund that a bank has sent back. Stripe sends a webhook.
    /// The operator refunds in the dashboard, but only after the service has reported the problem.
    async fn resolve_returned_refunds(&self, service: &Service, db: &PgPool) -> anyhow::Result<()> {
        let sql =
            "SELECT payment_id FROM outboxctl_problems() WHERE problem LIKE '%is not repeated%'";
        let reported: Vec<Uuid> = sqlx::query_scalar(sql).fetch_all(db).await?;
        for intent in self.intents() {
            let (Some(payment_id), Some(order_id)) = (intent.payment_id, intent.order_id) else {
                continue;
            };
            if intent.refunds.last() != Some(&"failed") {
                continue;
            }
            if reported.contains(&payment_id) {
                self.change(order_id, StripeIntent::refund_in_dashboard);
                self.notify(service, "charge.refunded", order_id).await?;
            } else {
                self.notify(service, "refund.failed", order_id).await?;
            }
        }
        Ok(())
    }

    /// The service must also never repeat a refund that has failed.
    async fn check(&self, checker: &Checker<'_>) -> anyhow::Result<Vec<String>> {
        let mut findings = checker.check_ledger(self.charges()).await?;
        let repeated = self.intents().into_iter().filter(|it| it.api_refunds > 1);
        findings.extend(repeated.map(|it| format!("gateway: refunded more than once: {it:?}")));
        Ok(findings)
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
