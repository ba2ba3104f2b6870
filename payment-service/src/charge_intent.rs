//! Charge intents: a durable record of each charge, written before the gateway is called.
//!
//! The transaction that stores the payment deletes the intent. If that never happens,
//! `compensation` refunds the charge.

use std::collections::HashMap;
use std::time::Duration;

use outbox_core::config::Table;
use outbox_core::db::{Batcher, with_db_timeout};
use outbox_core::{HandlerError, Received};
use sqlx::PgPool;
use time::OffsetDateTime;
use uuid::Uuid;

use crate::events::Money;
use crate::orders::OrderCreated;

const SECOND_PAYMENT: &str = "the order has a payment already";
const CLOSED: &str = "the charge intent was closed meanwhile";

#[derive(Clone)]
pub struct NewIntent {
    payment_id: Uuid,
    order_id: Uuid,
    total: Money,
    aggregate_id: String,
    aggregate_sequence: i64,
    ordered_at: Option<OffsetDateTime>,
}

impl NewIntent {
    pub fn of(event: &Received<OrderCreated>) -> Self {
        Self {
            payment_id: event.envelope.id,
            order_id: event.data.order_id,
            total: event.data.total.clone(),
            aggregate_id: event.envelope.aggregate.key.clone(),
            aggregate_sequence: event.envelope.sequence,
            ordered_at: event.envelope.appended_at(),
        }
    }
}

/// An open intent. Its migration explains the columns.
pub struct Intent {
    pub payment_id: Uuid,
    /// The gateway may have had an earlier call: from another attempt, or before a restore.
    pub is_repeat: bool,
    pub charge_id: Option<String>,
    pub closed_charges: Vec<String>,
    /// The database has a record of every call for an event that is younger than this. The record
    /// of an older one may be lost to a restore, or deleted by retention.
    pub complete_since: OffsetDateTime,
}

impl Intent {
    /// The payment's id. After compensation that key would replay a charge that is refunded, so a
    /// retry gets another.
    pub fn idempotency_key(&self) -> Uuid {
        match self.closed_charges.last() {
            None => self.payment_id,
            Some(closed) => Uuid::new_v5(&self.payment_id, closed.as_bytes()),
        }
    }
}

pub struct ChargeIntents {
    db: PgPool,
    retention: Duration,
    /// Concurrent intents share a commit, which would otherwise cost more than the rest of a
    /// payment.
    batcher: Batcher<NewIntent, Option<Intent>>,
}

impl ChargeIntents {
    pub fn new(db: PgPool, retention: Duration) -> Self {
        let shared = db.clone();
        let batcher = Batcher::spawn(move |new: Vec<NewIntent>| {
            let db = shared.clone();
            async move {
                // After an error, `record` repeats the statement for each intent and reports it.
                let mut intents = with_db_timeout(upsert(&db, &new, retention))
                    .await
                    .unwrap_or_default();
                new.iter()
                    .map(|new| intents.remove(&new.payment_id))
                    .collect()
            }
        });
        Self {
            db,
            retention,
            batcher,
        }
    }

    /// Commits the intent. Returns `None` if its payment is stored already.
    pub async fn record(&self, new: NewIntent) -> Result<Option<Intent>, HandlerError> {
        if let Some(Some(intent)) = self.batcher.submit(new.clone()).await {
            return Ok(Some(intent));
        }
        match upsert(&self.db, std::slice::from_ref(&new), self.retention).await {
            Ok(mut intents) if !intents.is_empty() => return Ok(intents.remove(&new.payment_id)),
            Err(error) if !violates_one_per_order(&error) => return Err(error.into()),
            // A concurrent duplicate of this very event can violate the constraint too, so the
            // query below decides.
            _ => {}
        }
        let obstacle = sqlx::query!(
            r#"
            SELECT EXISTS (SELECT FROM payments WHERE id = $1) AS "is_stored!",
                   EXISTS (SELECT FROM charge_intents WHERE payment_id = $1 AND abandoned_at IS NOT NULL AND closed_at IS NULL)
                       AS "is_being_refunded!",
                   EXISTS (SELECT FROM charge_intents WHERE order_id = $2 AND payment_id <> $1 AND abandoned_at IS NULL)
                       OR EXISTS (SELECT FROM payments WHERE order_id = $2) AS "is_taken!"
            "#,
            new.payment_id,
            new.order_id,
        )
        .fetch_one(&self.db)
        .await?;
        if obstacle.is_stored {
            return Ok(None);
        }
        if obstacle.is_being_refunded {
            return Err(HandlerError::Unavailable(
                "compensation has not finished with the earlier charge".into(),
            ));
        }
        Err(if obstacle.is_taken {
            HandlerError::Reject(SECOND_PAYMENT.into())
        } else {
            CLOSED.into()
        })
    }

    /// Stores the id of a created charge, unless the intent has one. Returns the stored id.
    pub async fn save_charge_id(
        &self,
        intent: &Intent,
        charge_id: &str,
    ) -> Result<String, HandlerError> {
        let stored = sqlx::query_scalar!(
            r#"
            UPDATE charge_intents SET charge_id = coalesce(charge_id, $2)
            WHERE payment_id = $1 AND abandoned_at IS NULL AND closed_charges = $3
            RETURNING charge_id AS "charge_id!"
            "#,
            intent.payment_id,
            charge_id,
            &intent.closed_charges,
        )
        .fetch_optional(&self.db)
        .await?;
        Ok(stored.ok_or(CLOSED)?)
    }

    /// Returns how long the gateway has been rejecting the request. It also refreshes `is_repeat`:
    /// another instance may have started the same charge since, and its call may be the one that is
    /// in flight.
    pub async fn record_rejection(&self, intent: &mut Intent) -> Result<Duration, HandlerError> {
        let row = sqlx::query!(
            r#"
            UPDATE charge_intents SET rejected_at = coalesce(rejected_at, now())
            WHERE payment_id = $1 AND abandoned_at IS NULL
            RETURNING is_repeat, extract(epoch FROM now() - rejected_at)::float8 AS "seconds!"
            "#,
            intent.payment_id,
        )
        .fetch_optional(&self.db)
        .await?
        .ok_or(CLOSED)?;
        intent.is_repeat |= row.is_repeat;
        Ok(Duration::try_from_secs_f64(row.seconds).unwrap_or_default())
    }

    /// Deletes an intent whose only call had no effect. The retry then needs no look-up, which
    /// matters when a rate limit has turned the call away.
    pub async fn withdraw(&self, intent: &Intent) -> sqlx::Result<()> {
        sqlx::query!(
            "DELETE FROM charge_intents WHERE payment_id = $1 AND NOT is_repeat AND charge_id IS NULL AND abandoned_at IS NULL",
            intent.payment_id,
        )
        .execute(&self.db)
        .await?;
        Ok(())
    }
}

/// Returns the open intents by payment. It leaves out those whose order has a payment, and those
/// that compensation is refunding. An error records none of them.
async fn upsert(
    db: &PgPool,
    new: &[NewIntent],
    retention: Duration,
) -> sqlx::Result<HashMap<Uuid, Intent>> {
    let payment_ids: Vec<Uuid> = new.iter().map(|new| new.payment_id).collect();
    let order_ids: Vec<Uuid> = new.iter().map(|new| new.order_id).collect();
    let amounts: Vec<i64> = new.iter().map(|new| new.total.amount).collect();
    let currencies: Vec<String> = new.iter().map(|new| new.total.currency.clone()).collect();
    let aggregate_ids: Vec<String> = new.iter().map(|new| new.aggregate_id.clone()).collect();
    let sequences: Vec<i64> = new.iter().map(|new| new.aggregate_sequence).collect();
    let times: Vec<Option<OffsetDateTime>> = new.iter().map(|new| new.ordered_at).collect();
    let intents = sqlx::query_as!(
        Intent,
        r#"
        WITH records AS (SELECT greatest(epoch_first_seen_at(), now() - make_interval(secs => $8)) AS complete_since)
        INSERT INTO charge_intents AS intent
            (payment_id, order_id, amount, currency, aggregate_id, aggregate_sequence, is_repeat)
        SELECT payment_id, order_id, amount, currency, aggregate_id, aggregate_sequence,
               coalesce(ordered_at <= (SELECT complete_since FROM records), true)
        FROM unnest($1::uuid[], $2::uuid[], $3::bigint[], $4::text[], $5::text[], $6::bigint[], $7::timestamptz[])
             AS new (payment_id, order_id, amount, currency, aggregate_id, aggregate_sequence, ordered_at)
        WHERE NOT order_has_payment(new.order_id)
        ON CONFLICT (payment_id) DO UPDATE
        SET is_repeat = true, requested_at = now(), abandoned_at = NULL, closed_at = NULL,
            charge_id = CASE WHEN intent.abandoned_at IS NULL THEN intent.charge_id END
        WHERE intent.abandoned_at IS NULL OR intent.closed_at IS NOT NULL OR capture_is_published(intent.payment_id)
        RETURNING payment_id, is_repeat, charge_id, closed_charges, (SELECT complete_since FROM records) AS "complete_since!"
        "#,
        &payment_ids,
        &order_ids,
        &amounts,
        &currencies,
        &aggregate_ids,
        &sequences,
        &times as _,
        retention.as_secs_f64(),
    )
    .fetch_all(db)
    .await?;
    Ok(intents
        .into_iter()
        .map(|intent| (intent.payment_id, intent))
        .collect())
}

/// A second `OrderCreated` for an order is a producer bug, so it is not retried.
pub fn reject_second_payment(error: sqlx::Error) -> HandlerError {
    if violates_one_per_order(&error) {
        HandlerError::Reject(SECOND_PAYMENT.into())
    } else {
        error.into()
    }
}

fn violates_one_per_order(error: &sqlx::Error) -> bool {
    let constraint = error
        .as_database_error()
        .and_then(|error| error.constraint());
    matches!(
        constraint,
        Some("charge_intents_one_per_order" | "payments_one_per_order")
    )
}

/// Deletes closed intents after `age`. If their event is retried later still, it finds its charge
/// refunded, and the order is declined.
pub fn closed_intents(age: Duration) -> Table {
    Table {
        name: "charge_intents",
        since: "closed_at",
        delete: DELETE_CLOSED,
        age,
    }
}

const DELETE_CLOSED: &str = "
DELETE FROM charge_intents USING (
    SELECT payment_id FROM charge_intents
    WHERE closed_at < now() - $1::interval
    ORDER BY closed_at
    LIMIT $2
    FOR UPDATE SKIP LOCKED
) old
WHERE charge_intents.payment_id = old.payment_id";
