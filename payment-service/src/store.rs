//! The SQL of `payments`.

use sqlx::{PgConnection, PgExecutor, PgPool};
use time::OffsetDateTime;
use uuid::Uuid;

use crate::charge_intent::Intent;
use crate::events::Money;
use crate::payment::{Payment, Status};

struct Row {
    id: Uuid,
    order_id: Uuid,
    customer_id: Option<Uuid>,
    status: Status,
    amount: i64,
    currency: String,
    charge_id: Option<String>,
    reason: Option<String>,
    refund_requested_at: Option<OffsetDateTime>,
    refund_error: Option<String>,
    version: i64,
    created_at: OffsetDateTime,
    updated_at: OffsetDateTime,
    read_at: OffsetDateTime,
}

impl From<Row> for Payment {
    fn from(row: Row) -> Self {
        Self {
            id: row.id,
            order_id: row.order_id,
            customer_id: row.customer_id,
            status: row.status,
            amount: Money {
                amount: row.amount,
                currency: row.currency,
            },
            charge_id: row.charge_id,
            reason: row.reason,
            refund_requested_at: row.refund_requested_at,
            refund_error: row.refund_error,
            version: row.version,
            created_at: row.created_at,
            updated_at: row.updated_at,
            read_at: row.read_at,
        }
    }
}

/// Replaces a charge intent with its payment. Returns false if compensation has taken the intent
/// since the call began: that money is refunded, and must pay for nothing.
///
/// The constraint `payments_one_per_order` refuses a second payment for an order.
pub async fn insert(
    tx: &mut PgConnection,
    payment: &Payment,
    intent: &Intent,
) -> sqlx::Result<bool> {
    let inserted = sqlx::query!(
        r#"
        WITH intent AS (
            DELETE FROM charge_intents WHERE payment_id = $1
            RETURNING abandoned_at IS NOT NULL OR closed_charges <> $10 AS is_stale
        )
        INSERT INTO payments (id, order_id, customer_id, status, amount, currency, charge_id, reason, version)
        SELECT $1, $2, $3, $4, $5, $6, $7, $8, $9
        WHERE NOT EXISTS (SELECT FROM intent WHERE is_stale)
        "#,
        payment.id,
        payment.order_id,
        payment.customer_id,
        payment.status as _,
        payment.amount.amount,
        payment.amount.currency,
        payment.charge_id,
        payment.reason,
        payment.version,
        &intent.closed_charges,
    )
    .execute(tx)
    .await?;
    Ok(inserted.rows_affected() > 0)
}

/// As [`insert`], for payments whose intents have no closed charges. Returns false if any of their
/// intents is stale.
pub async fn insert_batch(tx: &mut PgConnection, payments: &[Payment]) -> sqlx::Result<bool> {
    fn column<'a, T>(payments: &'a [Payment], field: impl Fn(&'a Payment) -> T) -> Vec<T> {
        payments.iter().map(field).collect()
    }
    let inserted = sqlx::query!(
        r#"
        WITH intents AS (
            DELETE FROM charge_intents WHERE payment_id = ANY ($1)
            RETURNING abandoned_at IS NOT NULL OR closed_charges <> '{}' AS is_stale
        )
        INSERT INTO payments (id, order_id, customer_id, status, amount, currency, charge_id, reason, version)
        SELECT * FROM unnest($1::uuid[], $2::uuid[], $3::uuid[], $4::text[], $5::bigint[], $6::text[], $7::text[],
                             $8::text[], $9::bigint[])
        WHERE NOT EXISTS (SELECT FROM intents WHERE is_stale)
        "#,
        &column(payments, |payment| payment.id),
        &column(payments, |payment| payment.order_id),
        &column(payments, |payment| payment.customer_id) as _,
        &column(payments, |payment| payment.status) as _,
        &column(payments, |payment| payment.amount.amount),
        &column(payments, |payment| &*payment.amount.currency) as _,
        &column(payments, |payment| payment.charge_id.as_deref()) as _,
        &column(payments, |payment| payment.reason.as_deref()) as _,
        &column(payments, |payment| payment.version),
    )
    .execute(tx)
    .await?;
    Ok(inserted.rows_affected() > 0)
}

/// Stores a payment that [`lock`] has returned. A look-up that has found nothing new leaves the row
/// as it is.
pub async fn update(tx: &mut PgConnection, payment: &Payment) -> sqlx::Result<()> {
    sqlx::query!(
        r#"
        UPDATE payments
        SET status = $2, charge_id = $3, reason = $4, refund_error = $5, version = $6, updated_at = now()
        WHERE id = $1 AND (status, charge_id, reason, refund_error, version) IS DISTINCT FROM ($2, $3, $4, $5, $6)
        "#,
        payment.id,
        payment.status as _,
        payment.charge_id,
        payment.reason,
        payment.refund_error,
        payment.version,
    )
    .execute(tx)
    .await?;
    Ok(())
}

/// Records that the order is cancelled, and that its money must go back. Returns `None` if it has
/// no payment that holds money.
///
/// The flag is true if the gateway may have had a refund request before: from another attempt, or
/// before a restore.
pub async fn request_refund(
    db: &PgPool,
    order_id: Uuid,
    cancelled_at: Option<OffsetDateTime>,
) -> sqlx::Result<Option<(Payment, bool)>> {
    let is_first = sqlx::query_scalar!(
        r#"
        UPDATE payments
        SET refund_requested_at = now(), reason = CASE status WHEN 'pending' THEN 'cancelled' END
        WHERE order_id = $1 AND status IN ('pending', 'captured') AND refund_requested_at IS NULL
        RETURNING $2 > epoch_first_seen_at()
        "#,
        order_id,
        cancelled_at,
    )
    .fetch_optional(db)
    .await?;
    let is_repeat = is_first != Some(Some(true));
    let payment = find_by_order(db, order_id).await?;
    let open =
        payment.filter(|payment| !matches!(payment.status, Status::Declined | Status::Refunded));
    Ok(open.map(|payment| (payment, is_repeat)))
}

/// Records that money must go back although nobody has cancelled the order: the payment is past its
/// deadline, or it is final and the gateway still has the money. Returns false if its status has
/// changed since it was read.
pub async fn expire(db: &PgPool, payment: &Payment) -> sqlx::Result<bool> {
    let updated = sqlx::query!(
        r#"
        UPDATE payments
        SET refund_requested_at = coalesce(refund_requested_at, now()),
            reason = coalesce(reason, CASE status WHEN 'pending' THEN 'expired' END)
        WHERE id = $1 AND status = $2
        "#,
        payment.id,
        payment.status as _,
    )
    .execute(db)
    .await?;
    Ok(updated.rows_affected() > 0)
}

pub async fn lock(tx: &mut PgConnection, id: Uuid) -> sqlx::Result<Payment> {
    sqlx::query_as!(
        Row,
        r#"
        SELECT id, order_id, customer_id, status AS "status: Status", amount, currency, charge_id, reason,
               refund_requested_at, refund_error, version, created_at, updated_at, now() AS "read_at!"
        FROM payments
        WHERE id = $1
        FOR UPDATE
        "#,
        id,
    )
    .map(Payment::from)
    .fetch_one(tx)
    .await
}

pub async fn find(db: &PgPool, id: Uuid) -> sqlx::Result<Option<Payment>> {
    sqlx::query_as!(
        Row,
        r#"
        SELECT id, order_id, customer_id, status AS "status: Status", amount, currency, charge_id, reason,
               refund_requested_at, refund_error, version, created_at, updated_at, now() AS "read_at!"
        FROM payments
        WHERE id = $1
        "#,
        id,
    )
    .map(Payment::from)
    .fetch_optional(db)
    .await
}

pub async fn find_by_order(
    db: impl PgExecutor<'_>,
    order_id: Uuid,
) -> sqlx::Result<Option<Payment>> {
    sqlx::query_as!(
        Row,
        r#"
        SELECT id, order_id, customer_id, status AS "status: Status", amount, currency, charge_id, reason,
               refund_requested_at, refund_error, version, created_at, updated_at, now() AS "read_at!"
        FROM payments
        WHERE order_id = $1
        "#,
        order_id,
    )
    .map(Payment::from)
    .fetch_optional(db)
    .await
}
