//! The payment provider of a nemesis run. The amount of an order chooses how the provider treats it.
//! Amounts are random, so a seed reproduces the provider's faults too.

use std::time::Duration;

use async_trait::async_trait;
use sqlx::PgPool;
use test_support::Service;

use crate::checker::Checker;
use crate::gateway::{Call, MockGateway, Reply};

/// Longer than any pause of a process: a key must outlive the attempt that has sent it.
const KEY_LIFETIME: Duration = Duration::from_secs(15);

/// An odd seed gets Stripe, and any other the HTTP gateway.
pub(crate) async fn start_provider(seed: u64) -> Box<dyn Provider> {
    match seed % 2 {
        1 => crate::stripe::start_for_nemesis().await,
        _ => Box::new(
            MockGateway::start(gateway_by_amount)
                .await
                .with_key_lifetime(KEY_LIFETIME),
        ),
    }
}

/// What the nemesis needs from a fake provider.
#[async_trait]
pub trait Provider: Send + Sync {
    /// The settings of payment-service.
    fn settings(&self) -> Vec<(&'static str, &str)>;

    /// While this is set, the provider hangs.
    fn set_held(&self, is_held: bool);

    /// The number of requests that repeat an earlier one, or look one up.
    fn repeats(&self) -> usize;

    /// The statuses in which an order of this amount may end, if its deadline does not pass first.
    fn expected_statuses(&self, amount: i64, is_cancelled: bool) -> &'static [&'static str] {
        usual_statuses(amount, is_cancelled)
    }

    /// Plays the operator for each refund that a bank has sent back.
    async fn resolve_returned_refunds(&self, _: &Service, _: &PgPool) -> anyhow::Result<()> {
        Ok(())
    }

    /// Compares the provider's books with the orders. Returns the violations.
    async fn check(&self, checker: &Checker<'_>) -> anyhow::Result<Vec<String>>;
}

#[async_trait]
impl Provider for MockGateway {
    fn settings(&self) -> Vec<(&'static str, &str)> {
        vec![("PAYMENT_GATEWAY_URL", self.url())]
    }

    fn set_held(&self, is_held: bool) {
        if is_held { self.hold() } else { self.release() }
    }

    fn repeats(&self) -> usize {
        self.repeats()
    }

    async fn check(&self, checker: &Checker<'_>) -> anyhow::Result<Vec<String>> {
        checker.check_gateway(self).await
    }
}

pub(crate) fn usual_statuses(amount: i64, is_cancelled: bool) -> &'static [&'static str] {
    match (amount % 100, is_cancelled) {
        (13..=17, false) => &["declined"],
        (13..=17, true) => &["cancelled"],
        (_, false) => &["paid"],
        // The cancellation may have found the payment pending.
        (70..78, true) => &["cancelled", "refunded"],
        (_, true) => &["refunded"],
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
