//! Takes care of the customer's money when the gateway has made a charge, but the handler of
//! `OrderCreated` never commits. You can read the main path without this module.
//!
//! Suppose that the gateway has charged order 42, but a bug makes `handle` fail until the event is
//! a *dead letter*, an event that is no longer retried and waits for an operator. The service keeps
//! the money and raises a critical alert. The operator then has two choices:
//!
//! - Retry the event. The retry finds the charge, and the order is paid.
//! - Discard the event. The service *abandons* the charge intent, and refunds the charge.
//!
//! If the operator does neither, the service abandons the intent at `PAYMENT_DEADLINE`.
//!
//! The refund works from the row in `charge_intents` and not from a row in `payments`, because
//! storing the payment is the very thing that has failed.

use std::time::{Duration, Instant};

use outbox_core::{
    AggregateId, AppendError, DomainEvent, EventContext, ExternalHandler, HandlerError, Outbox,
    Progress, Received, Transaction, timeouts,
};
use serde::{Deserialize, Serialize};
use sqlx::PgPool;
use uuid::Uuid;

use crate::events::{self, Money, PaymentCaptured};
use crate::gateway::ChargeQuery;
use crate::orders::{self, OrderCreated};
use crate::payment::{Payment, Report, Status};
use crate::settlement::Settlement;

/// The most intents that one transaction abandons. The monitor's next round takes the rest.
const MAX_ABANDONED_PER_ROUND: usize = 500;

/// Asks the inbox what has become of the event of each remaining charge intent, and acts on the
/// answer:
///
/// - If the event is a dead letter, the intent is marked, which raises the alert. After `deadline`,
///   the intent is abandoned too.
/// - If the event was discarded, the intent is abandoned at once.
///
/// The monitor calls this function every few seconds. Any number of instances may do so at once.
pub async fn review_intents(outbox: &Outbox, deadline: Duration) -> Result<(), AppendError> {
    // Nearly every intent is replaced by its payment within a second. The query leaves such young
    // intents out, so it usually finds nothing.
    let intents = sqlx::query!(
        r#"
        SELECT payment_id, aggregate_id, aggregate_sequence, abandoned_at IS NOT NULL AS "is_abandoned!",
               coalesce(ordered_at, requested_at) <= now() - make_interval(secs => $1) AS "is_overdue!"
        FROM charge_intents
        WHERE closed_at IS NULL AND NOT is_refund_scheduled AND requested_at < now() - interval '1 second'
        ORDER BY payment_id
        "#,
        deadline.as_secs_f64(),
    )
    .fetch_all(outbox.pool())
    .await?;
    if intents.is_empty() {
        return Ok(());
    }

    let mut tx = outbox
        .begin(&EventContext::new("abandoned-charges"))
        .await?;
    let events: Vec<_> = intents
        .iter()
        .map(|intent| {
            let order = AggregateId::new(OrderCreated::AGGREGATE, &intent.aggregate_id);
            (intent.payment_id, order, intent.aggregate_sequence)
        })
        .collect();
    let progress = orders::subscription()
        .progress_of(&mut *tx, &events)
        .await?;
    let mut dead_letters = Vec::new();
    let mut to_abandon = Vec::new();
    for (intent, progress) in std::iter::zip(intents, progress) {
        if progress == Progress::DeadLetter {
            dead_letters.push(intent.payment_id);
        }
        let must_return_money = match progress {
            // An instance of version 0.1.0 may have abandoned the intent, and that version
            // schedules no timeout for the refund.
            _ if intent.is_abandoned => true,
            // The event is still being retried, and each retry checks the deadline itself.
            Progress::Open => false,
            Progress::DeadLetter => intent.is_overdue,
            // No handler will see the event again, so nothing else would return the money.
            Progress::Finished => true,
        };
        if must_return_money {
            to_abandon.push(intent.payment_id);
        }
    }
    sqlx::query!(
        r#"
        UPDATE charge_intents SET is_dead_letter = NOT is_dead_letter
        WHERE closed_at IS NULL AND NOT is_refund_scheduled AND is_dead_letter <> (payment_id = ANY ($1))
        "#,
        &dead_letters,
    )
    .execute(&mut *tx)
    .await?;
    for payment_id in to_abandon.into_iter().take(MAX_ABANDONED_PER_ROUND) {
        abandon(&mut tx, payment_id).await?;
    }
    tx.commit().await
}

/// Marks the intent as abandoned, so that its charge can no longer pay for the order, and schedules
/// the timeout that refunds the charge.
async fn abandon(tx: &mut Transaction, payment_id: Uuid) -> Result<(), AppendError> {
    // If the payment exists, the intent is only a leftover from a concurrent duplicate of the
    // event. The payment accounts for the money, so the intent can go.
    sqlx::query!(
        "DELETE FROM charge_intents USING payments WHERE payment_id = $1 AND payments.id = $1",
        payment_id,
    )
    .execute(&mut **tx)
    .await?;
    // A restored backup can hold an intent whose charge has since paid the order. The outbox then
    // has `PaymentCaptured`, and a refund would leave a paid order without money. So the money
    // stays, and `last_error` brings the intent to an operator's attention.
    if tx
        .find_event::<PaymentCaptured>(payment_id, 1)
        .await?
        .is_some()
    {
        sqlx::query!(
            "UPDATE charge_intents SET last_error = $2 WHERE payment_id = $1 AND last_error IS DISTINCT FROM $2",
            payment_id,
            "the charge has paid its order, but the payment is missing",
        )
        .execute(&mut **tx)
        .await?;
        return Ok(());
    }
    let marked = sqlx::query!(
        r#"
        UPDATE charge_intents SET abandoned_at = coalesce(abandoned_at, now()), is_refund_scheduled = true
        WHERE payment_id = $1 AND NOT is_refund_scheduled
        "#,
        payment_id,
    )
    .execute(&mut **tx)
    .await?;
    if marked.rows_affected() > 0 {
        let refund = RefundAbandonedCharge { payment_id };
        timeouts::schedule(tx, payment_id, Duration::ZERO, &refund).await?;
    }
    Ok(())
}

/// The timeout that returns the money of an abandoned intent.
#[derive(Debug, Serialize, Deserialize)]
pub struct RefundAbandonedCharge {
    payment_id: Uuid,
}

impl DomainEvent for RefundAbandonedCharge {
    const AGGREGATE: &'static str = events::AGGREGATE;
    const TYPE: &'static str = "RefundAbandonedCharge";
}

/// Refunds the charge of an abandoned intent. The handler presents the intent to `settlement` as a
/// declined payment, because `settlement` already knows how to return the money of such a payment.
pub struct AbandonedChargeHandler(pub Settlement);

impl ExternalHandler<RefundAbandonedCharge> for AbandonedChargeHandler {
    /// The output is `None` if nothing is left to do, because the intent is closed or because a
    /// retry of the event has replaced the intent with a payment.
    type Output = Option<(Payment, Report)>;

    async fn call(
        &self,
        timeout: &Received<RefundAbandonedCharge>,
    ) -> Result<Self::Output, HandlerError> {
        let settlement = &self.0;
        let Some(payment) = find(&settlement.db, timeout.data.payment_id).await? else {
            return Ok(None);
        };
        // A restored backup may have lost the id of the charge, and the event may have failed
        // before its own look-up could find the charge again. So the query treats every call before
        // the intent was abandoned as possibly unrecorded.
        let now = Instant::now();
        let query = ChargeQuery {
            payment_id: payment.id,
            charge_id: payment.charge_id.as_deref(),
            unrecorded_until: Some(now.checked_sub(payment.refund_age()).unwrap_or(now)),
        };
        let checked = settlement.check_with(&payment, &query).await?;
        Ok(Some((payment, checked.report)))
    }

    async fn handle(
        &self,
        tx: &mut Transaction,
        timeout: &Received<RefundAbandonedCharge>,
        output: &Self::Output,
    ) -> Result<(), HandlerError> {
        let Some((payment, report)) = output else {
            return Ok(end_refund(tx, timeout.data.payment_id).await?);
        };
        let mut payment = payment.clone();
        payment.follow(report);
        // An intent is *closed* once the gateway holds no money for it. If the look-up has found no
        // charge, the last call may still be in flight, so the service keeps looking until
        // `GATEWAY_PROCESSING_TIME` has passed since that call.
        let next_check = payment.next_check(&report.found, self.0.processing_time);
        sqlx::query!(
            r#"
            UPDATE charge_intents SET last_error = $2, closed_at = CASE WHEN $3 THEN now() END
            WHERE payment_id = $1 AND abandoned_at IS NOT NULL AND closed_at IS NULL
            "#,
            payment.id,
            payment.refund_error,
            next_check.is_none(),
        )
        .execute(&mut **tx)
        .await?;
        match next_check {
            Some(delay) => timeouts::schedule(tx, payment.id, delay, &timeout.data).await?,
            None => {
                end_refund(tx, payment.id).await?;
                tracing::warn!(
                    event_id = %payment.id, order_id = %payment.order_id,
                    "an abandoned charge holds no money any more; its order has no payment"
                );
            }
        }
        Ok(())
    }
}

/// Records that the intent no longer has a refund timeout. An instance of version 0.1.0 can open a
/// closed intent again, and `review_intents` would overlook that intent if `is_refund_scheduled`
/// were still set.
async fn end_refund(tx: &mut Transaction, payment_id: Uuid) -> sqlx::Result<()> {
    sqlx::query!(
        "UPDATE charge_intents SET is_refund_scheduled = false WHERE payment_id = $1",
        payment_id,
    )
    .execute(&mut **tx)
    .await?;
    Ok(())
}

/// Reads an intent that is abandoned but not closed, and returns the intent in the form of a
/// declined payment. That payment exists only in memory.
async fn find(db: &PgPool, payment_id: Uuid) -> sqlx::Result<Option<Payment>> {
    let row = sqlx::query!(
        r#"
        SELECT order_id, amount, currency, charge_id, requested_at, abandoned_at, now() AS "read_at!"
        FROM charge_intents
        WHERE payment_id = $1 AND abandoned_at IS NOT NULL AND closed_at IS NULL
        "#,
        payment_id,
    )
    .fetch_optional(db)
    .await?;
    Ok(row.map(|row| {
        let amount = Money {
            amount: row.amount,
            currency: row.currency,
        };
        Payment {
            status: Status::Declined,
            charge_id: row.charge_id,
            refund_requested_at: row.abandoned_at,
            created_at: row.requested_at,
            ..Payment::new(payment_id, row.order_id, amount, row.read_at)
        }
    }))
}
