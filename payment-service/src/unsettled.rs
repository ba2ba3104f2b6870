//! Charges that belong to no payment yet: all SQL on `unsettled_charges`.
//!
//! A charge is recorded before the gateway is asked, and settled in the transaction that stores its payment. If its
//! event never takes effect, the service refuses the charge, and `Refunds` returns the money.

use std::collections::HashMap;

use outbox_core::{AggregateSequence, Fault, timeout_error, with_db_timeout};
use sqlx::{PgPool, PgTransaction};
use uuid::Uuid;

use crate::gateway::{Charge, GatewayError};

/// Why the gateway must not be asked for a charge.
#[derive(Debug, thiserror::Error)]
pub enum ChargeError {
    #[error("the order has a payment already")]
    SecondPayment,
    #[error("the money of this event is being refunded; retry it later")]
    BeingRefunded,
    #[error("cannot record the charge")]
    Database(#[from] sqlx::Error),
}

/// A refused charge that is not refunded yet.
#[derive(Debug)]
pub(crate) struct RefusedCharge {
    pub(crate) charge: Charge,
    pub(crate) charge_key: Uuid,
    /// The gateway's id of the charge, if an earlier attempt has learned it.
    pub(crate) charge_id: Option<String>,
    pub(crate) refund_key: Uuid,
}

/// A charge that the gateway is about to be asked for, and the place of the event that asks for it.
pub(crate) type NewCharge = (Charge, AggregateSequence);

/// Records charges with one statement, because a statement for each would cost more than the rest of a payment. Returns
/// the idempotency key of each. If one of them is refused, records each alone.
pub(crate) async fn record(db: &PgPool, charges: Vec<NewCharge>) -> Vec<Result<Uuid, ChargeError>> {
    let recorded = with_db_timeout(insert(db, &charges)).await.unwrap_or_default();
    let mut keys = Vec::with_capacity(charges.len());
    let mut is_interrupted = false;
    for charge in &charges {
        keys.push(match recorded.get(&charge.0.payment_id) {
            Some(key) => Ok(*key),
            // Each of them would wait for a database that does not reply.
            None if is_interrupted => Err(timeout_error().into()),
            None => {
                let recorded = with_db_timeout(record_alone(db, charge)).await;
                is_interrupted = matches!(&recorded, Err(error) if Fault::of(error) == Some(Fault::Interruption));
                recorded
            }
        });
    }
    keys
}

async fn record_alone(db: &PgPool, charge: &NewCharge) -> Result<Uuid, ChargeError> {
    let payment_id = charge.0.payment_id;
    match insert(db, std::slice::from_ref(charge)).await?.get(&payment_id) {
        Some(key) => Ok(*key),
        None => find_key(db, payment_id).await,
    }
}

/// Returns the idempotency keys by payment. A charge without one was recorded by an earlier attempt, or its order has
/// another payment. An error records none of them.
///
/// Another event may store its payment of the order while this statement runs. Then there are two charges, and the one
/// of this event is refunded.
async fn insert(db: &PgPool, charges: &[NewCharge]) -> Result<HashMap<Uuid, Uuid>, ChargeError> {
    let payment_ids: Vec<Uuid> = charges.iter().map(|(charge, _)| charge.payment_id).collect();
    let order_ids: Vec<Uuid> = charges.iter().map(|(charge, _)| charge.order_id).collect();
    let amounts: Vec<i64> = charges.iter().map(|(charge, _)| charge.amount).collect();
    let currencies: Vec<String> = charges.iter().map(|(charge, _)| charge.currency.clone()).collect();
    let aggregate_ids: Vec<Uuid> = charges.iter().map(|(_, event)| event.id).collect();
    let sequences: Vec<i64> = charges.iter().map(|(_, event)| event.sequence).collect();
    // relaxed: the commit does not wait for the disk. If a crash of the database loses a record, the broker delivers the
    //   event again, and it is recorded again.
    // The first key is the event's id. After a refund or a rejection, that key would only bring back the old answer. Each
    //   later key comes from the charge key before it alone, so that a database from a backup repeats the same keys, and no
    //   money moves again.
    let recording = sqlx::query!(
        r#"
        WITH relaxed AS MATERIALIZED (SELECT set_config('synchronous_commit', 'off', true))
        INSERT INTO unsettled_charges AS charge
            (payment_id, order_id, amount, currency, aggregate_id, aggregate_sequence, charge_key, refund_key)
        SELECT payment_id, order_id, amount, currency, aggregate_id, aggregate_sequence, payment_id,
               md5(payment_id::text)::uuid
        FROM unnest($1::uuid[], $2::uuid[], $3::bigint[], $4::text[], $5::uuid[], $6::bigint[])
             AS new (payment_id, order_id, amount, currency, aggregate_id, aggregate_sequence),
             relaxed
        WHERE NOT EXISTS (SELECT FROM payments WHERE payments.order_id = new.order_id AND id <> payment_id)
        ON CONFLICT (payment_id) DO UPDATE
        SET charge_key = md5('next' || charge.charge_key)::uuid,
            refund_key = md5(md5('next' || charge.charge_key)::uuid::text)::uuid,
            refused_at = NULL, refunded_at = NULL, last_error = NULL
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
    let recorded = recording.fetch_all(db).await.map_err(second_charge)?;
    Ok(recorded.into_iter().map(|row| (row.payment_id, row.charge_key)).collect())
}

fn second_charge(error: sqlx::Error) -> ChargeError {
    match error.as_database_error().and_then(|refusal| refusal.constraint()) {
        Some("unsettled_charges_one_per_order") => ChargeError::SecondPayment,
        _ => error.into(),
    }
}

/// The key of a charge that an earlier attempt recorded.
async fn find_key(db: &PgPool, payment_id: Uuid) -> Result<Uuid, ChargeError> {
    let finding = sqlx::query!(
        r#"
        SELECT charge_key, refused_at IS NOT NULL AS "is_refused!"
        FROM unsettled_charges
        WHERE payment_id = $1
        "#,
        payment_id,
    );
    match finding.fetch_optional(db).await? {
        None => Err(ChargeError::SecondPayment),
        Some(row) if row.is_refused => Err(ChargeError::BeingRefunded),
        Some(row) => Ok(row.charge_key),
    }
}

/// Closes a charge for which the gateway took no money. The row stays, because the next attempt needs another key.
pub(crate) async fn close(db: &PgPool, payment_id: Uuid, charge_key: Uuid) -> Result<(), sqlx::Error> {
    let closing = sqlx::query!(
        r#"
        UPDATE unsettled_charges
        SET refused_at = coalesce(refused_at, now()), refunded_at = now(), last_error = NULL
        WHERE payment_id = $1 AND charge_key = $2 AND refunded_at IS NULL
        "#,
        payment_id,
        charge_key,
    );
    closing.execute(db).await?;
    Ok(())
}

/// Settles the charges of payments that this transaction stores, each with the idempotency key that the gateway answered.
/// Returns false if a charge is refused, or has another key by now: then the money of this answer goes back.
pub(crate) async fn settle(
    tx: &mut PgTransaction<'_>,
    payment_ids: &[Uuid],
    charge_keys: &[Uuid],
) -> Result<bool, sqlx::Error> {
    let settling = sqlx::query_scalar!(
        r#"
        DELETE FROM unsettled_charges charge
        USING unnest($1::uuid[], $2::uuid[]) AS answered (payment_id, charge_key)
        WHERE charge.payment_id = answered.payment_id
        RETURNING refused_at IS NULL AND charge.charge_key = answered.charge_key AS "may_settle!"
        "#,
        payment_ids,
        charge_keys,
    );
    Ok(settling.fetch_all(&mut **tx).await?.into_iter().all(|may_settle| may_settle))
}

/// Refuses each charge whose event will not take effect: it is a dead letter of `consumer`, or an operator discarded
/// it and the aggregate is past it.
///
/// settled: another instance has stored the payment meanwhile, so the charge is right and only its record is left.
/// forgotten_events: after a restored backup, an operator must first say whether the payment is still to come back.
/// charge_id: an earlier charge of the same event had another one.
/// SKIP LOCKED, because a locked charge is being settled.
pub(crate) async fn refuse(db: &PgPool, consumer: &str, source: &str) -> Result<(), sqlx::Error> {
    let refusing = sqlx::query!(
        r#"
        WITH settled AS (
            DELETE FROM unsettled_charges charge
            USING payments
            WHERE payments.id = charge.payment_id AND charge.refused_at IS NULL
        )
        UPDATE unsettled_charges
        SET refused_at = now(), charge_id = NULL
        WHERE payment_id IN (
            SELECT payment_id
            FROM unsettled_charges charge
            WHERE refused_at IS NULL
              AND NOT EXISTS (SELECT FROM payments WHERE payments.id = charge.payment_id)
              AND (EXISTS (
                      SELECT FROM dead_letters WHERE consumer = $1 AND event_id = charge.payment_id
                  ) OR EXISTS (
                      SELECT FROM inbox_sequences
                      WHERE consumer = $1 AND source = $2 AND aggregate_id = charge.aggregate_id
                        AND last_sequence >= charge.aggregate_sequence
                        AND NOT EXISTS (SELECT FROM forgotten_events WHERE settled_at IS NULL)
                  ))
            FOR UPDATE SKIP LOCKED
        )
        "#,
        consumer,
        source,
    );
    refusing.execute(db).await?;
    Ok(())
}

/// The refused charges that are not refunded. The newest refusals come first, because the others have failed before.
pub(crate) async fn refused(db: &PgPool) -> Result<Vec<RefusedCharge>, sqlx::Error> {
    let reading = sqlx::query!(
        r#"
        SELECT payment_id, order_id, amount, currency, charge_key, charge_id, refund_key
        FROM unsettled_charges
        WHERE refused_at IS NOT NULL AND refunded_at IS NULL
        ORDER BY refused_at DESC
        LIMIT 1000
        "#,
    );
    let rows = reading.fetch_all(db).await?;
    let charges = rows.into_iter().map(|row| RefusedCharge {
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

/// Keeps the gateway's id of a refused charge, so that the service never has to ask for the charge again. Returns false if
/// the charge was settled meanwhile, by another instance or by hand.
pub(crate) async fn keep_charge_id(db: &PgPool, charge_key: Uuid, charge_id: &str) -> Result<bool, sqlx::Error> {
    let keeping = sqlx::query!(
        r#"
        UPDATE unsettled_charges
        SET charge_id = $2
        WHERE charge_key = $1 AND refused_at IS NOT NULL AND refunded_at IS NULL
        "#,
        charge_key,
        charge_id,
    );
    Ok(keeping.execute(db).await?.rows_affected() == 1)
}

/// Records that the money of a charge is returned, or why it is not. A rejected refund gets another key.
pub(crate) async fn record_refund(
    db: &PgPool,
    refund_key: Uuid,
    error: Option<&GatewayError>,
) -> Result<(), sqlx::Error> {
    let recording = sqlx::query!(
        r#"
        UPDATE unsettled_charges
        SET refunded_at = CASE WHEN $2::text IS NULL THEN now() END, last_error = $2,
            refund_key = CASE WHEN $3 THEN md5(refund_key::text)::uuid ELSE refund_key END
        WHERE refund_key = $1 AND refunded_at IS NULL
        "#,
        refund_key,
        error.map(GatewayError::to_string),
        matches!(error, Some(GatewayError::Rejected(_))),
    );
    recording.execute(db).await?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use sqlx::postgres::PgPoolOptions;

    use super::*;

    #[tokio::test]
    async fn a_silent_database_delays_many_charges_no_longer_than_one() {
        let pool = PgPoolOptions::new().acquire_timeout(Duration::from_millis(500));
        let db = pool.connect_lazy("postgres://127.0.0.1:1/nothing").unwrap();
        let charge = || {
            let charge =
                Charge { payment_id: Uuid::now_v7(), order_id: Uuid::now_v7(), amount: 1, currency: "EUR".into() };
            (charge, AggregateSequence { id: Uuid::now_v7(), sequence: 1 })
        };
        let begun = Instant::now();
        let recorded = record(&db, std::iter::repeat_with(charge).take(100).collect()).await;
        assert!(recorded.len() == 100 && recorded.iter().all(|key| matches!(key, Err(ChargeError::Database(_)))));
        assert!(begun.elapsed() < Duration::from_secs(10), "{:?}", begun.elapsed());
    }
}
