//! The SQL of `payments`.

use sqlx::{PgConnection, PgPool};
use time::OffsetDateTime;
use uuid::Uuid;

use crate::events::Money;
use crate::gateway::{Charge, ChargeOutcome};
use crate::payment::{Payment, Status};

struct Row {
    id: Uuid,
    order_id: Uuid,
    customer_id: Option<Uuid>,
    status: Status,
    amount: i64,
    currency: String,
    charge_id: Option<String>,
    refund_key: Option<Uuid>,
    reason: Option<String>,
    version: i64,
    created_at: OffsetDateTime,
    updated_at: OffsetDateTime,
}

impl From<Row> for Payment {
    fn from(row: Row) -> Self {
        Self {
            id: row.id,
            order_id: row.order_id,
            customer_id: row.customer_id,
            status: row.status,
            amount: Money { amount: row.amount, currency: row.currency },
            charge_id: row.charge_id,
            refund_key: row.refund_key,
            reason: row.reason,
            version: row.version,
            created_at: row.created_at,
            updated_at: row.updated_at,
        }
    }
}

/// Replaces charge intents with payments at version 1. Each comes with the idempotency key that the gateway responded to. Returns
/// false if an intent was abandoned or has another key by now: then that money is refunded.
///
/// The constraint `payments_one_per_order` refuses a second payment for an order.
pub(crate) async fn insert(
    tx: &mut PgConnection,
    payments: &[(&Charge, Uuid, &ChargeOutcome)],
    customers: &[Option<Uuid>],
) -> sqlx::Result<bool> {
    let (charge_ids, reasons): (Vec<_>, Vec<_>) = payments
        .iter()
        .map(|(.., outcome)| match outcome {
            ChargeOutcome::Captured { charge_id } => (Some(charge_id), None),
            ChargeOutcome::Declined { reason } => (None, Some(reason)),
        })
        .unzip();
    let inserted = sqlx::query!(
        r#"
        WITH completed AS (
            DELETE FROM charge_intents WHERE payment_id = ANY ($1)
            RETURNING abandoned_at IS NOT NULL OR charge_key <> ALL ($7::uuid[]) AS is_stale
        )
        INSERT INTO payments (id, order_id, amount, currency, charge_id, reason, customer_id, status, version)
        SELECT *, CASE WHEN charge_id IS NULL THEN 'declined' ELSE 'captured' END, 1
        FROM unnest($1::uuid[], $2::uuid[], $3::bigint[], $4::text[], $5::text[], $6::text[], $8::uuid[])
            AS new (id, order_id, amount, currency, charge_id, reason, customer_id)
        WHERE NOT EXISTS (SELECT FROM completed WHERE is_stale)
        "#,
        &payments.iter().map(|(charge, ..)| charge.payment_id).collect::<Vec<_>>(),
        &payments.iter().map(|(charge, ..)| charge.order_id).collect::<Vec<_>>(),
        &payments.iter().map(|(charge, ..)| charge.amount).collect::<Vec<_>>(),
        &payments.iter().map(|(charge, ..)| charge.currency.clone()).collect::<Vec<_>>(),
        &charge_ids as _,
        &reasons as _,
        &payments.iter().map(|(_, key, _)| *key).collect::<Vec<_>>(),
        customers as _,
    )
    .execute(tx)
    .await?;
    Ok(inserted.rows_affected() > 0)
}

/// Marks a payment as refunded, and returns its new version; `None` unless it was captured.
pub(crate) async fn mark_refunded(tx: &mut PgConnection, id: Uuid) -> sqlx::Result<Option<i64>> {
    sqlx::query_scalar!(
        r#"
        UPDATE payments SET status = 'refunded', version = version + 1, updated_at = now()
        WHERE id = $1 AND status = 'captured'
        RETURNING version
        "#,
        id,
    )
    .fetch_optional(tx)
    .await
}

/// Gives a payment another key for its refund, because the gateway repeats its response to the rejected one.
pub(crate) async fn replace_refund_key(db: &PgPool, id: Uuid, rejected: Uuid) -> sqlx::Result<()> {
    sqlx::query!(
        "UPDATE payments SET refund_key = md5($2::uuid::text)::uuid WHERE id = $1 AND coalesce(refund_key, $2) = $2",
        id,
        rejected,
    )
    .execute(db)
    .await?;
    Ok(())
}

pub(crate) async fn find(db: &PgPool, id: Uuid) -> sqlx::Result<Option<Payment>> {
    sqlx::query_as!(
        Row,
        r#"
        SELECT id, order_id, status AS "status: Status", amount, currency, charge_id, refund_key,
               reason, version, created_at, updated_at, customer_id
        FROM payments
        WHERE id = $1
        "#,
        id,
    )
    .map(Payment::from)
    .fetch_optional(db)
    .await
}

pub(crate) async fn find_by_order(db: &PgPool, order_id: Uuid) -> sqlx::Result<Option<Payment>> {
    sqlx::query_as!(
        Row,
        r#"
        SELECT id, order_id, status AS "status: Status", amount, currency, charge_id, refund_key,
               reason, version, created_at, updated_at, customer_id
        FROM payments
        WHERE order_id = $1
        "#,
        order_id,
    )
    .map(Payment::from)
    .fetch_optional(db)
    .await
}
