//! Compensation: refunds charges that have no payment, because their event became a dead letter or
//! was discarded.

use std::time::Duration;

use futures::stream::{self, StreamExt, TryStreamExt};
use outbox_core::config::Backoff;
use outbox_core::db::with_db_timeout;
use outbox_core::telemetry::error_chain;
use outbox_core::{AggregateId, DomainEvent, EventContext, Outbox, Subscription};
use sqlx::PgPool;
use time::OffsetDateTime;
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use crate::SERVICE;
use crate::gateway::{Charge, ChargeStatus, GatewayError, Known, RefundRequest};
use crate::orders::{self, OrderCreated};
use crate::settlement::{Settlement, refund_key};

const MAX_CONCURRENCY: usize = 16;

/// Refunds every charge whose event will not take effect.
///
/// Several instances may refund the same charge. They use the same key, and the gateway refunds it
/// once.
pub struct Compensator {
    pub settlement: Settlement,
    pub outbox: Outbox,
}

/// Where the money of an abandoned intent is.
enum Progress {
    /// The gateway holds none, and never will.
    Done,
    /// The gateway is still at work.
    Waiting { is_refund_pending: bool },
    Failed {
        error: String,
        is_refund_pending: bool,
    },
}

impl Compensator {
    /// Runs until `shutdown`, with backoff while any money is outstanding.
    pub async fn run(self, interval: Duration, shutdown: CancellationToken) {
        let backoff = Backoff {
            base: interval,
            max: 12 * interval,
        };
        let work = async {
            let mut rounds = 0;
            loop {
                match self.run_once().await {
                    Ok(0) => rounds = 0,
                    Ok(_) => rounds += 1,
                    Err(error) => tracing::debug!(
                        error = error_chain(&error),
                        "compensation failed on a database error; retrying"
                    ),
                }
                tokio::time::sleep(backoff.delay(rounds + 1).max(interval)).await;
            }
        };
        shutdown.run_until_cancelled(work).await;
    }

    /// Takes one step for each abandoned intent, and returns how many stay open. Idempotent.
    pub async fn run_once(&self) -> sqlx::Result<usize> {
        let db = &self.settlement.db;
        let survey = sqlx::query!(
            r#"
            SELECT EXISTS (SELECT FROM charge_intents WHERE closed_at IS NULL) AS "has_intents!",
                   (SELECT count(*) FROM outboxctl_problems()) AS "unrefunded!"
            "#
        );
        let survey = with_db_timeout(survey.fetch_one(db)).await?;
        metrics::gauge!(crate::metrics::UNREFUNDED_CHARGES).set(survey.unrefunded as f64);
        if !survey.has_intents {
            return Ok(0);
        }
        with_db_timeout(abandon(db)).await?;
        let intents = with_db_timeout(abandoned(db)).await?;
        let steps: Vec<_> = intents
            .iter()
            .map(|intent| self.compensate(intent))
            .collect();
        let is_closed: Vec<bool> = stream::iter(steps)
            .buffer_unordered(MAX_CONCURRENCY)
            .try_collect()
            .await?;
        Ok(is_closed.iter().filter(|is_closed| !**is_closed).count())
    }

    /// Returns true if nothing remains to do.
    async fn compensate(&self, intent: &AbandonedIntent) -> sqlx::Result<bool> {
        let Settlement {
            gateway,
            processing_time,
            ..
        } = &self.settlement;
        let mut charges = match gateway
            .look_up(
                intent.payment_id,
                intent
                    .charge_id
                    .as_deref()
                    .map_or(Known::Nothing, Known::Id),
            )
            .await
        {
            Ok(charges) => charges,
            Err(error) => return self.record(intent, &[], intent.failed(&error)).await,
        };
        charges.retain(|charge| !intent.closed_charges.contains(&charge.id));
        if !with_db_timeout(may_refund(&self.outbox, intent)).await? {
            return Ok(true);
        }
        let progress = match charges.iter().find(|charge| charge.status.may_hold_money()) {
            Some(charge) => self.refund(intent, charge).await,
            // The last call may still be in flight.
            None if charges.is_empty() && intent.age_of(intent.requested_at) < *processing_time => {
                Progress::Waiting {
                    is_refund_pending: false,
                }
            }
            None => Progress::Done,
        };
        self.record(intent, &charges, progress).await
    }

    /// Never returns [`Progress::Done`]: the next look-up confirms the refund, and finds any
    /// further charge.
    async fn refund(&self, intent: &AbandonedIntent, charge: &Charge) -> Progress {
        let age = intent.age_of(intent.abandoned_at);
        // Not every gateway shows a pending refund on its charge.
        let may_be_pending = intent.is_refund_pending
            && age < self.settlement.deadline
            && !matches!(charge.status, ChargeStatus::RefundFailed(_));
        if charge.status == ChargeStatus::RefundPending || may_be_pending {
            return Progress::Waiting {
                is_refund_pending: true,
            };
        }
        let request = RefundRequest {
            key: refund_key(&charge.id, age, self.settlement.processing_time),
            payment_id: intent.payment_id,
            order_id: intent.order_id,
            charge_id: charge.id.clone(),
            amount: intent.amount,
            currency: intent.currency.clone(),
        };
        match self.settlement.gateway.refund(&request).await {
            Ok(ChargeStatus::RefundFailed(error)) => Progress::Failed {
                error,
                is_refund_pending: false,
            },
            Ok(status) => Progress::Waiting {
                is_refund_pending: status == ChargeStatus::RefundPending,
            },
            Err(error) => intent.failed(&error),
        }
    }

    /// Returns true if the intent is closed.
    async fn record(
        &self,
        intent: &AbandonedIntent,
        charges: &[Charge],
        progress: Progress,
    ) -> sqlx::Result<bool> {
        let AbandonedIntent {
            payment_id,
            order_id,
            ..
        } = intent;
        let db = &self.settlement.db;
        match progress {
            Progress::Done => {
                if !charges.is_empty() {
                    tracing::warn!(event_id = %payment_id, %order_id, "compensation has undone a charge without a payment");
                }
                with_db_timeout(close(db, intent, charges)).await?;
                return Ok(true);
            }
            Progress::Waiting { is_refund_pending } => {
                with_db_timeout(save_progress(db, intent, is_refund_pending, None)).await?;
            }
            Progress::Failed {
                error,
                is_refund_pending,
            } => {
                tracing::error!(event_id = %payment_id, %order_id, error, "cannot refund a charge without a payment; retrying");
                with_db_timeout(save_progress(db, intent, is_refund_pending, Some(&error))).await?;
            }
        }
        Ok(false)
    }
}

/// An abandoned intent that is not closed yet. Its migration explains the columns.
struct AbandonedIntent {
    payment_id: Uuid,
    order_id: Uuid,
    amount: i64,
    currency: String,
    charge_id: Option<String>,
    closed_charges: Vec<String>,
    is_refund_pending: bool,
    requested_at: OffsetDateTime,
    /// Also identifies this abandonment, because a retry clears it.
    abandoned_at: OffsetDateTime,
    read_at: OffsetDateTime,
}

impl AbandonedIntent {
    fn age_of(&self, time: OffsetDateTime) -> Duration {
        (self.read_at - time).try_into().unwrap_or_default()
    }

    fn failed(&self, error: &GatewayError) -> Progress {
        Progress::Failed {
            error: error.to_string(),
            is_refund_pending: self.is_refund_pending,
        }
    }
}

/// Abandons each intent whose event will not take effect: it is a dead letter, or an operator
/// discarded it.
async fn abandon(db: &PgPool) -> sqlx::Result<()> {
    let open = sqlx::query!(
        "SELECT payment_id, aggregate_id, aggregate_sequence FROM charge_intents WHERE abandoned_at IS NULL"
    )
    .map(|row| (row.payment_id, AggregateId::new(OrderCreated::AGGREGATE, row.aggregate_id), row.aggregate_sequence))
    .fetch_all(db)
    .await?;
    if open.is_empty() {
        return Ok(());
    }
    let is_finished = Subscription::new(orders::stream(), SERVICE)
        .is_finished(db, &open)
        .await?;
    let ids: Vec<Uuid> = std::iter::zip(open, is_finished)
        .filter_map(|(intent, is_finished)| is_finished.then_some(intent.0))
        .collect();
    // An intent with a payment is left over from a concurrent duplicate. A locked one is being
    // completed.
    sqlx::query!(
        r#"
        WITH paid AS (
            DELETE FROM charge_intents USING payments
            WHERE payments.id = payment_id AND payment_id = ANY ($1) AND abandoned_at IS NULL
        )
        UPDATE charge_intents SET abandoned_at = now()
        WHERE payment_id IN (
            SELECT payment_id FROM charge_intents
            WHERE payment_id = ANY ($1) AND abandoned_at IS NULL AND NOT EXISTS (SELECT FROM payments WHERE id = payment_id)
            FOR UPDATE SKIP LOCKED
        )
        "#,
        &ids,
    )
    .execute(db)
    .await?;
    Ok(())
}

/// The newest come first, because the others have failed before.
async fn abandoned(db: &PgPool) -> sqlx::Result<Vec<AbandonedIntent>> {
    sqlx::query_as!(
        AbandonedIntent,
        r#"
        SELECT payment_id, order_id, amount, currency, charge_id, closed_charges, is_refund_pending, requested_at,
               abandoned_at AS "abandoned_at!", now() AS "read_at!"
        FROM charge_intents
        WHERE abandoned_at IS NOT NULL AND closed_at IS NULL
        ORDER BY abandoned_at DESC
        LIMIT 1000
        "#,
    )
    .fetch_all(db)
    .await
}

/// Returns false if the charge that a look-up has found may pay for an order:
///
/// - While the look-up ran, another instance has closed the intent, and an operator has retried the
///   event.
/// - The same happened before a restore. Only the stream knows that, so this passes the outbox's
///   write barrier, which stays closed until the database is reconciled with it.
async fn may_refund(outbox: &Outbox, intent: &AbandonedIntent) -> sqlx::Result<bool> {
    let mut tx = outbox.begin(&EventContext::new("compensation")).await?;
    sqlx::query_scalar!(
        r#"
        SELECT EXISTS (SELECT FROM charge_intents WHERE payment_id = $1 AND abandoned_at = $2 AND closed_at IS NULL)
               AND NOT capture_is_published($1) AS "may_refund!"
        "#,
        intent.payment_id,
        intent.abandoned_at,
    )
    .fetch_one(&mut *tx)
    .await
}

async fn save_progress(
    db: &PgPool,
    intent: &AbandonedIntent,
    is_refund_pending: bool,
    error: Option<&str>,
) -> sqlx::Result<()> {
    sqlx::query!(
        r#"
        UPDATE charge_intents SET is_refund_pending = $3, last_error = $4
        WHERE payment_id = $1 AND abandoned_at = $2 AND closed_at IS NULL
        "#,
        intent.payment_id,
        intent.abandoned_at,
        is_refund_pending,
        error,
    )
    .execute(db)
    .await?;
    Ok(())
}

/// The row stays, because a retry of the event must know these charges.
async fn close(db: &PgPool, intent: &AbandonedIntent, charges: &[Charge]) -> sqlx::Result<()> {
    let charge_ids: Vec<String> = charges.iter().map(|charge| charge.id.clone()).collect();
    sqlx::query!(
        r#"
        UPDATE charge_intents
        SET closed_at = now(), closed_charges = closed_charges || $3::text[],
            charge_id = NULL, rejected_at = NULL, is_refund_pending = false, last_error = NULL
        WHERE payment_id = $1 AND abandoned_at = $2 AND closed_at IS NULL
        "#,
        intent.payment_id,
        intent.abandoned_at,
        &charge_ids,
    )
    .execute(db)
    .await?;
    Ok(())
}
