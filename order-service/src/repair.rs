//! Brings back orders that the database has lost. You can read the rest of the service without this
//! file.
//!
//! If the database fails over to a standby that was a moment behind, the newest orders are missing,
//! although payment-service has their events and charges for them. The library notices that the
//! stream has events which the database lacks, and gives each of those events to [`OrderRepairer`].

use outbox_core::{BoxError, DomainEvent, Envelope, Repairer, Transaction};
use sqlx::PgConnection;
use time::OffsetDateTime;
use uuid::Uuid;

use crate::events::{OrderCancelled, OrderCreated, OrderDeclined, OrderPaid, OrderRefunded};
use crate::order::Status;

/// Makes a lost change again from its event. For example, `OrderCreated` inserts order 42, and
/// `OrderCancelled` then sets the order's status and version. The repairer appends no event,
/// because the events of these changes are already published.
pub struct OrderRepairer;

impl Repairer for OrderRepairer {
    const AGGREGATE: &'static str = OrderCreated::AGGREGATE;

    async fn repair(&self, tx: &mut Transaction, event: &Envelope) -> Result<(), BoxError> {
        let time = event.appended_at().ok_or("the event has no time")?;
        let status = match event.event_type.as_str() {
            OrderCreated::TYPE => {
                let created = event.payload(OrderCreated::VERSION)?;
                return Ok(insert(tx, created, time).await?);
            }
            OrderCancelled::TYPE => Status::Cancelled,
            // Normally a handler makes these three changes again. The repairer knows every event all
            // the same, so that it stays correct if a route appends one of them some day. A test in
            // tests.rs names any event of the contract that is missing here.
            OrderPaid::TYPE => Status::Paid,
            OrderDeclined::TYPE => Status::Declined,
            OrderRefunded::TYPE => Status::Refunded,
            unknown => return Err(format!("this release does not know {unknown}").into()),
        };
        let id: Uuid = event.aggregate.key.parse()?;
        // The table refuses a new status under the same version, and an operator who began to repair
        // the order by hand may have set the version already. schema.sql explains that rule.
        sqlx::query!("SET LOCAL orders.allow_change_without_event = on")
            .execute(&mut **tx)
            .await?;
        let updated = sqlx::query!(
            "UPDATE orders SET status = $2, version = $3, updated_at = $4 WHERE id = $1",
            id,
            status as Status,
            event.sequence,
            time,
        )
        .execute(&mut **tx)
        .await?;
        if updated.rows_affected() == 0 {
            return Err(
                "the order is missing, and the stream no longer has its first event".into(),
            );
        }
        Ok(())
    }
}

/// Inserts the order as `OrderCreated` describes it. A conflict is no error, because an operator
/// may already have inserted the order by hand.
async fn insert(
    tx: &mut PgConnection,
    event: OrderCreated,
    time: OffsetDateTime,
) -> sqlx::Result<()> {
    sqlx::query!(
        r#"
        INSERT INTO orders (id, customer_id, status, amount, currency, version, created_at, updated_at)
        VALUES ($1, $2, 'pending', $3, $4, 1, $5, $5)
        ON CONFLICT (id) DO NOTHING
        "#,
        event.order_id,
        event.customer_id,
        event.total.amount,
        event.total.currency,
        time,
    )
    .execute(tx)
    .await?;
    Ok(())
}
