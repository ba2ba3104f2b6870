//! Charge intents: a durable record of each charge, written before the gateway is called.
//!
//! The transaction that stores the payment deletes the intent. If that never happens, `compensation` refunds the charge.

use std::collections::HashMap;
use std::sync::Arc;

use outbox_core::{Batcher, Envelope, HandlerError, with_db_timeout};
use sqlx::PgPool;
use uuid::Uuid;

use crate::gateway::Charge;

const SECOND_PAYMENT: &str = "the order has a payment already";

/// A charge, and the event that requests it.
type Intent = (Charge, Arc<Envelope>);

pub(crate) struct ChargeIntents {
    db: PgPool,
    /// Concurrent intents share a commit, which would otherwise cost more than the rest of a payment.
    batcher: Batcher<Intent, Option<Uuid>>,
}

impl ChargeIntents {
    pub fn new(db: PgPool) -> Self {
        let shared = db.clone();
        let batcher = Batcher::spawn(move |intents: Vec<Intent>| {
            let db = shared.clone();
            async move {
                // After an error, `record` repeats the statement for each intent and reports it.
                let keys = with_db_timeout(insert(&db, &intents)).await.unwrap_or_default();
                intents.iter().map(|(charge, _)| keys.get(&charge.payment_id).copied()).collect()
            }
        });
        Self { db, batcher }
    }

    /// Commits the intent, and returns the idempotency key of the charge.
    pub async fn record(&self, charge: &Charge, event: &Arc<Envelope>) -> Result<Uuid, HandlerError> {
        let intent = || (charge.clone(), Arc::clone(event));
        if let Some(Some(key)) = self.batcher.submit(intent()).await {
            return Ok(key);
        }
        // A concurrent duplicate of this very event can violate the constraint too, so the query below decides.
        if let Err(error) = insert(&self.db, &[intent()]).await
            && !violates_one_per_order(&error)
        {
            return Err(error.into());
        }
        let stored = sqlx::query!(
            r#"
            SELECT (SELECT charge_key FROM charge_intents WHERE payment_id = $1 AND abandoned_at IS NULL) AS charge_key,
                   EXISTS (SELECT FROM charge_intents WHERE payment_id = $1 AND refunded_at IS NULL) AS "is_open!",
                   EXISTS (SELECT FROM charge_intents WHERE order_id = $2 AND abandoned_at IS NULL)
                       OR EXISTS (SELECT FROM payments WHERE order_id = $2 AND id <> $1) AS "is_taken!"
            "#,
            charge.payment_id,
            charge.order_id,
        )
        .fetch_one(&self.db)
        .await?;
        match stored.charge_key {
            Some(key) => Ok(key),
            None if stored.is_open => {
                Err(HandlerError::Reject("the money of this event is being refunded; retry it later".into()))
            }
            None if stored.is_taken => Err(HandlerError::Reject(SECOND_PAYMENT.into())),
            None => Err("the charge intent was closed meanwhile".into()),
        }
    }
}

/// Returns the idempotency keys by payment. A charge without one was recorded by an earlier attempt, or its order has
/// another payment. An error records none of them.
async fn insert(db: &PgPool, charges: &[Intent]) -> sqlx::Result<HashMap<Uuid, Uuid>> {
    let payment_ids: Vec<Uuid> = charges.iter().map(|(charge, _)| charge.payment_id).collect();
    let order_ids: Vec<Uuid> = charges.iter().map(|(charge, _)| charge.order_id).collect();
    let amounts: Vec<i64> = charges.iter().map(|(charge, _)| charge.amount).collect();
    let currencies: Vec<String> = charges.iter().map(|(charge, _)| charge.currency.clone()).collect();
    let aggregate_ids: Vec<String> = charges.iter().map(|(_, event)| event.aggregate.key.clone()).collect();
    let sequences: Vec<i64> = charges.iter().map(|(_, event)| event.sequence).collect();
    // The first key is the event id. After a refund or rejection it would replay the old response, so a retry needs
    // a new key. That key derives from the previous one, so a restored database repeats it and charges nothing twice.
    let query = sqlx::query!(
        r#"
        INSERT INTO charge_intents AS charge
            (payment_id, order_id, amount, currency, aggregate_id, aggregate_sequence, charge_key, refund_key)
        SELECT payment_id, order_id, amount, currency, aggregate_id, aggregate_sequence, payment_id,
               md5(payment_id::text)::uuid
        FROM unnest($1::uuid[], $2::uuid[], $3::bigint[], $4::text[], $5::text[], $6::bigint[])
             AS new (payment_id, order_id, amount, currency, aggregate_id, aggregate_sequence)
        WHERE payment_id = coalesce((SELECT id FROM payments WHERE order_id = new.order_id), payment_id)
        ON CONFLICT (payment_id) DO UPDATE
        SET charge_key = md5('next' || charge.charge_key)::uuid,
            refund_key = md5(md5('next' || charge.charge_key)::uuid::text)::uuid,
            abandoned_at = NULL, refunded_at = NULL, last_error = NULL
        WHERE charge.refunded_at IS NOT NULL
        RETURNING payment_id, charge_key
        "#,
        &payment_ids,
        &order_ids,
        &amounts,
        &currencies,
        &aggregate_ids,
        &sequences,
    );
    let recorded = query.fetch_all(db).await?;
    Ok(recorded.into_iter().map(|row| (row.payment_id, row.charge_key)).collect())
}

/// A second `OrderCreated` for an order is a producer bug, so it is not retried.
pub(crate) fn reject_second_payment(error: sqlx::Error) -> HandlerError {
    if violates_one_per_order(&error) { HandlerError::Reject(SECOND_PAYMENT.into()) } else { error.into() }
}

fn violates_one_per_order(error: &sqlx::Error) -> bool {
    let constraint = error.as_database_error().and_then(|error| error.constraint());
    matches!(constraint, Some("charge_intents_one_per_order" | "payments_one_per_order"))
}

/// Closes a charge for which the gateway took no money. The row stays, because the next attempt needs another key.
pub(crate) async fn close(db: &PgPool, payment_id: Uuid, charge_key: Uuid) -> sqlx::Result<()> {
    sqlx::query!(
        r#"
        UPDATE charge_intents
        SET abandoned_at = coalesce(abandoned_at, now()), refunded_at = now(), last_error = NULL
        WHERE payment_id = $1 AND charge_key = $2 AND refunded_at IS NULL
        "#,
        payment_id,
        charge_key,
    )
    .execute(db)
    .await?;
    Ok(())
}
