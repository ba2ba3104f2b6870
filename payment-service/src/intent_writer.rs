//! Writes charge intents in batches, which is an optimisation. You can read the rest of the service
//! without this file: [`IntentWriter::write`] has the same effect as one `INSERT` for each intent.
//! That statement is in [`upsert`].
//!
//! A separate commit for each intent would cost more than all the other work for a payment, so the
//! intents of concurrent attempts share one statement.
//!
//! `Batcher` is an internal of outbox-core, which any release may change. If you copy this file and
//! do not need the speed, let `write` call `write_alone`, and delete the batcher.

use std::collections::HashMap;

use outbox_core::db::Batcher;
use outbox_core::{HandlerError, Received, with_db_timeout};
use sqlx::PgPool;
use time::OffsetDateTime;
use uuid::Uuid;

use crate::events::Money;
use crate::orders::OrderCreated;

/// Why an event is rejected if another event has asked for the money of the same order.
pub const SECOND_PAYMENT: &str = "the order has a payment already";

pub struct IntentWriter {
    db: PgPool,
    batcher: Batcher<NewIntent, Option<IntentRow>, sqlx::Error>,
}

/// A row of `charge_intents`, after the write.
pub struct IntentRow {
    pub payment_id: Uuid,
    /// The row existed before the write.
    pub is_repeat: bool,
    pub charge_id: Option<String>,
    pub is_written_off: bool,
    pub ordered_at: OffsetDateTime,
    pub requested_at: OffsetDateTime,
}

#[derive(Clone)]
struct NewIntent {
    payment_id: Uuid,
    order_id: Uuid,
    total: Money,
    aggregate_id: String,
    aggregate_sequence: i64,
    ordered_at: Option<OffsetDateTime>,
}

impl IntentWriter {
    pub fn new(db: PgPool) -> Self {
        let shared = db.clone();
        let batcher = Batcher::spawn(move |batch: Vec<NewIntent>| {
            let db = shared.clone();
            async move { with_db_timeout(upsert(&db, &batch)).await }
        });
        Self { db, batcher }
    }

    /// Commits the event's intent, or marks it as a repeat if it exists. Returns `None` if the
    /// event's payment is stored already.
    pub async fn write(
        &self,
        event: &Received<OrderCreated>,
    ) -> Result<Option<IntentRow>, HandlerError> {
        let new = NewIntent {
            payment_id: event.envelope.id,
            order_id: event.data.order_id,
            total: event.data.total.clone(),
            aggregate_id: event.envelope.aggregate.key.clone(),
            aggregate_sequence: event.envelope.sequence,
            ordered_at: event.envelope.appended_at(),
        };
        match self.batcher.submit(new.clone()).await {
            Ok(Some(row)) => Ok(Some(row)),
            // The shared statement does not say enough in these two cases. The order's payment may
            // come from another event, and an error may come from another intent in the batch.
            Ok(None) | Err(_) => self.write_alone(new).await,
        }
    }

    /// Writes one intent with a statement of its own. If the intent cannot be written, a second
    /// query finds out what is in the way: this event's own payment, or another event for the same
    /// order.
    async fn write_alone(&self, new: NewIntent) -> Result<Option<IntentRow>, HandlerError> {
        match upsert(&self.db, std::slice::from_ref(&new)).await {
            Ok(mut rows) => {
                if let Some(row) = rows.pop().flatten() {
                    return Ok(Some(row));
                }
            }
            // The violation does not prove that the order has a second event, because a concurrent
            // duplicate of this event can cause it too. The query below tells the two apart.
            Err(error) if violates_one_per_order(&error) => {}
            Err(error) => return Err(error.into()),
        }
        let obstacle = sqlx::query!(
            r#"
            SELECT EXISTS (SELECT FROM payments WHERE id = $1) AS "is_stored!",
                   EXISTS (SELECT FROM charge_intents WHERE order_id = $2 AND payment_id <> $1 AND abandoned_at IS NULL)
                       OR EXISTS (SELECT FROM payments WHERE order_id = $2) AS "has_other_payment!"
            "#,
            new.payment_id,
            new.order_id,
        )
        .fetch_one(&self.db)
        .await?;
        if obstacle.is_stored {
            return Ok(None);
        }
        if obstacle.has_other_payment {
            return Err(HandlerError::Reject(SECOND_PAYMENT.into()));
        }
        Err("another instance has recorded the same charge intent at the same time".into())
    }
}

/// Records the intents with one statement, and returns one result for each, in the order of `new`.
///
/// If an intent exists already, the statement sets its column `is_repeat`, which is how a retry
/// learns of an earlier attempt. An order that has a payment gets no intent.
async fn upsert(db: &PgPool, new: &[NewIntent]) -> sqlx::Result<Vec<Option<IntentRow>>> {
    let payment_ids: Vec<Uuid> = new.iter().map(|new| new.payment_id).collect();
    let order_ids: Vec<Uuid> = new.iter().map(|new| new.order_id).collect();
    let amounts: Vec<i64> = new.iter().map(|new| new.total.amount).collect();
    let currencies: Vec<String> = new.iter().map(|new| new.total.currency.clone()).collect();
    let aggregate_ids: Vec<String> = new.iter().map(|new| new.aggregate_id.clone()).collect();
    let sequences: Vec<i64> = new.iter().map(|new| new.aggregate_sequence).collect();
    let times: Vec<Option<OffsetDateTime>> = new.iter().map(|new| new.ordered_at).collect();
    let rows = sqlx::query_as!(
        IntentRow,
        r#"
        INSERT INTO charge_intents AS intent
            (payment_id, order_id, amount, currency, aggregate_id, aggregate_sequence, ordered_at)
        SELECT payment_id, order_id, amount, currency, aggregate_id, aggregate_sequence, least(ordered_at, now())
        FROM unnest($1::uuid[], $2::uuid[], $3::bigint[], $4::text[], $5::text[], $6::bigint[], $7::timestamptz[])
             AS new (payment_id, order_id, amount, currency, aggregate_id, aggregate_sequence, ordered_at)
        WHERE NOT order_has_payment(new.order_id)
        ON CONFLICT (payment_id) DO UPDATE
        SET is_repeat = true, requested_at = now(), ordered_at = coalesce(intent.ordered_at, excluded.ordered_at)
        RETURNING payment_id, is_repeat, charge_id, abandoned_at IS NOT NULL AS "is_written_off!",
                  ordered_at AS "ordered_at!", requested_at
        "#,
        &payment_ids,
        &order_ids,
        &amounts,
        &currencies,
        &aggregate_ids,
        &sequences,
        &times as _,
    )
    .fetch_all(db)
    .await?;
    let mut rows: HashMap<Uuid, IntentRow> =
        rows.into_iter().map(|row| (row.payment_id, row)).collect();
    Ok(new.iter().map(|new| rows.remove(&new.payment_id)).collect())
}

/// Returns true if the statement has failed because its order has another intent or payment.
pub fn violates_one_per_order(error: &sqlx::Error) -> bool {
    let constraint = error
        .as_database_error()
        .and_then(|error| error.constraint());
    matches!(
        constraint,
        Some("charge_intents_one_per_order" | "payments_one_per_order")
    )
}
