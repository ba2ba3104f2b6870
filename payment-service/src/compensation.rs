//! Compensation: refunds charges that have no payment.

use std::time::Duration;

use futures::stream::{self, StreamExt, TryStreamExt};
use outbox_core::{AggregateId, Backoff, DomainEvent, Subscription, admin, error_chain, with_db_timeout};
use sqlx::PgPool;
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use crate::gateway::{Charge, ChargeOutcome, Gateway, GatewayError};
use crate::handler::{self, OrderCreated};
use crate::{SERVICE, charge_intent};

const MAX_CONCURRENCY: usize = 16;

/// Refunds every charge whose event will not take effect.
///
/// Several instances may refund the same charge: they use the same keys, so that the gateway refunds it once.
#[derive(Debug)]
pub struct Compensator {
    db: PgPool,
    gateway: Gateway,
}

impl Compensator {
    pub fn new(db: PgPool, gateway: Gateway) -> Self {
        Self { db, gateway }
    }

    /// Runs until `shutdown`, and retries failed refunds with backoff.
    pub async fn run(self, interval: Duration, shutdown: CancellationToken) {
        let backoff = Backoff { base: interval, max: 12 * interval };
        let work = async {
            let mut failures = 0;
            loop {
                match self.run_once().await {
                    Ok(0) => failures = 0,
                    Ok(_) => failures += 1,
                    Err(error) => tracing::debug!(
                        error = error_chain(&error),
                        "compensation failed on a database error; retrying"
                    ),
                }
                tokio::time::sleep(backoff.delay(failures + 1).max(interval)).await;
            }
        };
        shutdown.run_until_cancelled(work).await;
    }

    /// Tries to refund each abandoned charge once, and returns the number of failures. Idempotent.
    pub async fn run_once(&self) -> sqlx::Result<usize> {
        // Usually there is none, and one statement suffices.
        let any = sqlx::query_scalar!("SELECT payment_id FROM charge_intents WHERE refunded_at IS NULL LIMIT 1");
        let mut charges = Vec::new();
        if with_db_timeout(any.fetch_optional(&self.db)).await?.is_some() {
            with_db_timeout(abandon(&self.db)).await?;
            charges = with_db_timeout(abandoned(&self.db)).await?;
        }
        let refunds: Vec<_> = charges.iter().map(|charge| self.refund(charge)).collect();
        let is_refunded: Vec<bool> = stream::iter(refunds).buffer_unordered(MAX_CONCURRENCY).try_collect().await?;
        let unrefunded = is_refunded.iter().filter(|is_refunded| !**is_refunded).count();
        metrics::gauge!(crate::metrics::UNREFUNDED_CHARGES).set(unrefunded as f64);
        Ok(unrefunded)
    }

    /// Returns true if nothing remains to refund.
    async fn refund(&self, abandoned: &AbandonedCharge) -> sqlx::Result<bool> {
        let AbandonedCharge { charge, charge_key, refund_key, .. } = abandoned;
        let payment_id = charge.payment_id;
        let order_id = charge.order_id;
        let refunded = match self.find_charge(abandoned).await {
            Ok(None) => {
                with_db_timeout(charge_intent::close(&self.db, payment_id, *charge_key)).await?;
                return Ok(true);
            }
            Ok(Some(charge_id)) => {
                if !with_db_timeout(save_charge_id(&self.db, *charge_key, &charge_id)).await? {
                    return Ok(true);
                }
                self.gateway.refund(*refund_key, &charge.refund(charge_id)).await
            }
            Err(error) => Err(error),
        };
        match &refunded {
            Ok(()) => tracing::warn!(event_id = %payment_id, %order_id, "refunded a charge without a payment"),
            Err(error) => tracing::error!(
                event_id = %payment_id, %order_id, error = error_chain(error),
                "cannot refund a charge without a payment; retrying"
            ),
        }
        with_db_timeout(record_refund(&self.db, *refund_key, refunded.as_ref().err())).await?;
        Ok(refunded.is_ok())
    }

    /// Returns the gateway's charge id, or `None` if there is nothing to refund.
    async fn find_charge(&self, abandoned: &AbandonedCharge) -> Result<Option<String>, GatewayError> {
        if abandoned.charge_id.is_some() {
            return Ok(abandoned.charge_id.clone());
        }
        // The response may have been lost. The same key replays it.
        match self.gateway.charge(abandoned.charge_key, &abandoned.charge).await {
            Ok(ChargeOutcome::Captured { charge_id }) => Ok(Some(charge_id)),
            Ok(ChargeOutcome::Declined { .. }) => Ok(None),
            Err(error) if error.is_final() => Ok(None),
            Err(error) => Err(error),
        }
    }
}

/// An abandoned charge that is not refunded yet.
#[derive(Debug)]
struct AbandonedCharge {
    charge: Charge,
    charge_key: Uuid,
    /// The gateway's id of the charge, if an earlier attempt has learned it.
    charge_id: Option<String>,
    refund_key: Uuid,
}

/// Abandons each intent whose event will not take effect: it is a dead letter, or an operator discarded it.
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
    let is_finished = admin::is_finished(db, &Subscription::new(handler::stream(), SERVICE), &open).await?;
    let ids: Vec<Uuid> =
        std::iter::zip(open, is_finished).filter_map(|(intent, is_finished)| is_finished.then_some(intent.0)).collect();
    // An intent with a payment is left over from a concurrent duplicate. A locked one is being completed.
    sqlx::query!(
        r#"
        WITH paid AS (
            DELETE FROM charge_intents USING payments
            WHERE payments.id = payment_id AND payment_id = ANY ($1) AND abandoned_at IS NULL
        )
        UPDATE charge_intents SET abandoned_at = now(), charge_id = NULL
        WHERE payment_id IN (
            SELECT payment_id FROM charge_intents
            WHERE payment_id = ANY ($1) AND abandoned_at IS NULL AND NOT EXISTS (SELECT FROM payments WHERE id = payment_id)
            FOR UPDATE SKIP LOCKED
        )
        "#,
        &ids,
    ).execute(db).await?;
    Ok(())
}

/// The abandoned charges that are not refunded. The newest come first, because the others have failed before.
async fn abandoned(db: &PgPool) -> sqlx::Result<Vec<AbandonedCharge>> {
    let query = sqlx::query!(
        r#"
        SELECT payment_id, order_id, amount, currency, charge_key, charge_id, refund_key
        FROM charge_intents
        WHERE abandoned_at IS NOT NULL AND refunded_at IS NULL
        ORDER BY abandoned_at DESC
        LIMIT 1000
        "#,
    );
    let rows = query.fetch_all(db).await?;
    let charges = rows.into_iter().map(|row| AbandonedCharge {
        charge: Charge {
            payment_id: row.payment_id,
            order_id: row.order_id,
            amount: row.amount,
            currency: row.currency,
        },
        charge_key: row.charge_key,
        charge_id: row.charge_id,
        refund_key: row.refund_key,
    });
    Ok(charges.collect())
}

/// Saves the id, so that retries skip the charge request. Returns false if the intent was closed meanwhile.
async fn save_charge_id(db: &PgPool, charge_key: Uuid, charge_id: &str) -> sqlx::Result<bool> {
    let query = sqlx::query!(
        r#"
        UPDATE charge_intents
        SET charge_id = $2
        WHERE charge_key = $1 AND abandoned_at IS NOT NULL AND refunded_at IS NULL
        "#,
        charge_key,
        charge_id,
    );
    Ok(query.execute(db).await?.rows_affected() == 1)
}

/// Records the outcome of a refund. A rejected refund gets a new key.
async fn record_refund(db: &PgPool, refund_key: Uuid, error: Option<&GatewayError>) -> sqlx::Result<()> {
    sqlx::query!(
        r#"
        UPDATE charge_intents
        SET refunded_at = CASE WHEN $2::text IS NULL THEN now() END, last_error = $2,
            refund_key = CASE WHEN $3 THEN md5(refund_key::text)::uuid ELSE refund_key END
        WHERE refund_key = $1 AND refunded_at IS NULL
        "#,
        refund_key,
        error.map(GatewayError::to_string),
        matches!(error, Some(GatewayError::Rejected(_))),
    )
    .execute(db)
    .await?;
    Ok(())
}
