//! Reads and writes the table `payments`.
//!
//! A function that takes a connection runs in the handler's transaction, so its change commits
//! together with the payment's events. A function that takes the pool commits at once. The handlers
//! use the pool to record a refund request before they call the gateway.

use outbox_core::{EventContext, Outbox, acquire};
use sqlx::postgres::PgQueryResult;
use sqlx::{PgConnection, PgPool};
use uuid::Uuid;

use crate::events::Money;
use crate::payment::{EXPIRED, Payment, Status};

/// What [`insert`] has done with a payment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Insertion {
    Stored,
    /// An operator has written the intent off during the call. That money goes back and must not
    /// pay for the order, so only a declined payment would have been stored. Roll the transaction
    /// back, because the statement has deleted the intent.
    WrittenOff,
}

/// Inserts the payment, and deletes its charge intent. If the order has a payment already, the
/// statement fails on the constraint `payments_one_per_order`.
pub async fn insert(tx: &mut PgConnection, payment: &Payment) -> sqlx::Result<Insertion> {
    // The payment inherits two things from the intent that `take_intent` deletes:
    //
    // - The id of a prepared charge. Another instance may have stored that id since this attempt
    //   read the intent, and a later look-up needs the id to find the charge.
    // - A write-off, which says that an operator has taken the refund over. Without the write-off,
    //   a customer who was paid back by hand would get a refund as well.
    let inserted = sqlx::query!(
        r#"
        INSERT INTO payments (id, order_id, customer_id, status, amount, currency, reason, version,
                              ordered_at, refund_requested_at, refund_error, charge_id, written_off_at)
        SELECT $1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11, coalesce($12, intent.charge_id), intent.written_off_at
        FROM (SELECT) AS payment LEFT JOIN take_intent($1) AS intent ON true
        WHERE intent.is_abandoned IS NOT TRUE OR $4 = 'declined'
        "#,
        payment.id,
        payment.order_id,
        payment.customer_id,
        payment.status as _,
        payment.amount.amount,
        payment.amount.currency,
        payment.reason,
        payment.version,
        payment.ordered_at,
        payment.refund_requested_at,
        payment.refund_error,
        payment.charge_id,
    )
    .execute(&mut *tx)
    .await?;
    if inserted.rows_affected() == 0 {
        return Ok(Insertion::WrittenOff);
    }
    // Add a rule: write what else belongs to a new payment here, such as its row of a ledger. The
    // payment can be pending, and can be refunded later, so `update` may need your write too.
    Ok(Insertion::Stored)
}

/// Stores the changes to a payment that [`lock`] has returned. If a look-up has found nothing new,
/// the row is not written, so `updated_at` remains the time of the last real change.
pub async fn update(tx: &mut PgConnection, payment: &Payment) -> sqlx::Result<()> {
    sqlx::query!(
        r#"
        UPDATE payments
        SET status = $2, charge_id = $3, reason = $4, refund_error = $5, version = $6, refund_requested_at = $7,
            updated_at = now()
        WHERE id = $1 AND (status, charge_id, reason, refund_error, version, refund_requested_at)
                          IS DISTINCT FROM ($2, $3, $4, $5, $6, $7)
        "#,
        payment.id,
        payment.status as _,
        payment.charge_id,
        payment.reason,
        payment.refund_error,
        payment.version,
        payment.refund_requested_at,
    )
    .execute(tx)
    .await?;
    Ok(())
}

/// Records that the gateway has answered about a pending payment. After an hour without an answer,
/// `outboxctl_problems()` reports the payment, because the customer may have paid meanwhile.
pub async fn record_check(tx: &mut PgConnection, id: Uuid) -> sqlx::Result<()> {
    sqlx::query!("UPDATE payments SET checked_at = now() WHERE id = $1", id)
        .execute(tx)
        .await?;
    Ok(())
}

/// Records that the gateway has shown an open dispute, during which no refund is overdue.
pub async fn record_dispute(tx: &mut PgConnection, id: Uuid) -> sqlx::Result<()> {
    sqlx::query!("UPDATE payments SET disputed_at = now() WHERE id = $1", id)
        .execute(tx)
        .await?;
    Ok(())
}

/// The result of recording that the money of a payment must go back.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RefundRecord {
    /// The statement has recorded the refund request.
    New,
    /// The statement has changed no payment.
    Unchanged,
}

impl From<PgQueryResult> for RefundRecord {
    fn from(result: PgQueryResult) -> Self {
        match result.rows_affected() {
            0 => Self::Unchanged,
            _ => Self::New,
        }
    }
}

/// Commits a refund request for the payment of a cancelled order. From then on, the money can only
/// go back to the customer.
///
/// Nothing changes if the request is on record already, if the order has no pending or captured
/// payment, or if an operator has written the payment off.
pub async fn request_refund(db: &PgPool, order_id: Uuid) -> sqlx::Result<RefundRecord> {
    let updated = sqlx::query!(
        r#"
        UPDATE payments
        SET refund_requested_at = now(), reason = CASE status WHEN 'pending' THEN 'cancelled' END
        WHERE order_id = $1 AND status IN ('pending', 'captured') AND refund_requested_at IS NULL
          AND written_off_at IS NULL AND limit_lock_wait()
        "#,
        order_id,
    )
    .execute(db)
    .await?;
    Ok(updated.into())
}

/// Commits a refund request although nobody has cancelled the order. That is needed when a payment
/// is still pending at its deadline, or when a charge appears after its payment was declined.
///
/// Nothing changes if the stored status is no longer that of `payment`. For example, a concurrent
/// look-up may have captured the payment, and the paid order must then keep its money.
pub async fn expire(db: &PgPool, payment: &Payment) -> sqlx::Result<RefundRecord> {
    let updated = sqlx::query!(
        r#"
        UPDATE payments
        SET refund_requested_at = coalesce(refund_requested_at, now()), reason = coalesce(reason, $3)
        WHERE id = $1 AND status = $2 AND limit_lock_wait()
        "#,
        payment.id,
        payment.status as _,
        EXPIRED,
    )
    .execute(db)
    .await?;
    Ok(updated.into())
}

/// Reads a payment, and locks its row until the transaction ends. `OrderCancelled` and a timeout
/// can change one payment at the same time, and the lock makes them append their events in turn.
pub async fn lock(tx: &mut PgConnection, id: Uuid) -> sqlx::Result<Payment> {
    sqlx::query_as!(
        Payment,
        r#"
        SELECT id, order_id, customer_id, status AS "status: Status", (amount, currency) AS "amount!: Money",
               charge_id, reason, refund_requested_at, refund_error, disputed_at, written_off_at, version,
               ordered_at AS "ordered_at!", created_at, updated_at, now() AS "read_at!"
        FROM payments
        WHERE id = $1
        FOR UPDATE
        "#,
        id,
    )
    .fetch_one(tx)
    .await
}

pub async fn find(db: &PgPool, id: Uuid) -> sqlx::Result<Option<Payment>> {
    sqlx::query_as!(
        Payment,
        r#"
        SELECT id, order_id, customer_id, status AS "status: Status", (amount, currency) AS "amount!: Money",
               charge_id, reason, refund_requested_at, refund_error, disputed_at, written_off_at, version,
               ordered_at AS "ordered_at!", created_at, updated_at, now() AS "read_at!"
        FROM payments
        WHERE id = $1
        "#,
        id,
    )
    .fetch_optional(&mut *acquire(db).await?)
    .await
}

pub async fn find_by_order(db: &PgPool, order_id: Uuid) -> sqlx::Result<Option<Payment>> {
    sqlx::query_as!(
        Payment,
        r#"
        SELECT id, order_id, customer_id, status AS "status: Status", (amount, currency) AS "amount!: Money",
               charge_id, reason, refund_requested_at, refund_error, disputed_at, written_off_at, version,
               ordered_at AS "ordered_at!", created_at, updated_at, now() AS "read_at!"
        FROM payments
        WHERE order_id = $1
        "#,
        order_id,
    )
    .fetch_optional(&mut *acquire(db).await?)
    .await
}

pub async fn find_by_charge(db: &PgPool, charge_id: &str) -> sqlx::Result<Option<Payment>> {
    let id = sqlx::query_scalar!("SELECT id FROM payments WHERE charge_id = $1", charge_id)
        .fetch_optional(&mut *acquire(db).await?)
        .await?;
    match id {
        Some(id) => find(db, id).await,
        None => Ok(None),
    }
}

/// Returns true if any payment has a charge at another gateway than the sandbox, or if a restore has
/// lost payments that are not back yet.
pub async fn may_have_real_charge(outbox: &Outbox) -> Result<bool, outbox_core::Error> {
    let context = EventContext::new("look-up");
    let mut tx = outbox.begin_new(&context).await?;
    let has_charge = sqlx::query_scalar!(
        r#"SELECT EXISTS (SELECT FROM payments WHERE charge_id NOT LIKE 'sandbox-%') AS "exists!""#
    );
    Ok(has_charge.fetch_one(&mut *tx).await? || tx.has_lost_changes().await?)
}
