//! Brings back orders that the database has lost. You can read the rest of the service without this
//! file.
//!
//! If the database fails over to a standby that was a moment behind, the newest orders are missing,
//! although payment-service has their events and charges for them. The library notices that the
//! stream has events which the database lacks, and gives each of those events to [`OrderRepairer`].
//!
//! The service takes new orders during that repair, so a client can be faster than the repairer:
//!
//! 1. A client places order 42, but the database fails before the client has a response.
//! 2. The new primary has neither order 42 nor its idempotency key, so the client's retry places
//!    order 43.
//! 3. The repairer brings order 42 back, and payment-service charges for both orders.
//!
//! In step 3, the repairer finds that order 43 has the key of order 42. It then cancels
//! order 42, and payment-service refunds that order's payment.

use std::time::Duration;

use outbox_core::{
    BoxError, DomainEvent, Envelope, EventContext, Handler, HandlerError, Handlers, Received,
    Repairer, Transaction, timeouts,
};
use serde::{Deserialize, Serialize};
use time::OffsetDateTime;
use uuid::Uuid;

use crate::events::{OrderCancelled, OrderCreated, OrderDeclined, OrderPaid, OrderRefunded};
use crate::order::{CancelError, Placement, Status};
use crate::{handler, idempotency, store};

/// Makes a lost change again from its event. For example, `OrderCreated` inserts order 42, and
/// `OrderCancelled` then sets the order's status and version. The repairer appends no event,
/// because the events of these changes are already published.
pub struct OrderRepairer {
    /// `IDEMPOTENCY_RETENTION`, after which a client may use a key for another order.
    pub key_retention: Duration,
}

impl Repairer for OrderRepairer {
    const AGGREGATE: &'static str = OrderCreated::AGGREGATE;

    async fn repair(&self, tx: &mut Transaction, event: &Envelope) -> Result<(), BoxError> {
        let time = event.appended_at().ok_or("the event has no time")?;
        // The table refuses a change without a new event, but these changes have had their events, and
        // an operator may have set a version by hand already. schema.sql explains that rule.
        sqlx::query!("SET LOCAL orders.allow_change_without_event = on")
            .execute(&mut **tx)
            .await?;
        let status = match event.event_type.as_str() {
            OrderCreated::TYPE => {
                let created = event.payload(OrderCreated::VERSION)?;
                return self.restore(tx, created, time, &event.context).await;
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
        let missing = "the order is missing, and the stream no longer has its first event";
        let mut order = store::lock(tx, id).await?.ok_or(missing)?;
        order.status = status;
        order.version = event.sequence;
        store::update(tx, &order).await?;
        sqlx::query!("UPDATE orders SET updated_at = $2 WHERE id = $1", id, time)
            .execute(&mut **tx)
            .await?;
        Ok(())
    }
}

impl OrderRepairer {
    /// Stores the order and its key. If the same request has placed a second order, schedules the
    /// cancellation of the older of the two.
    async fn restore(
        &self,
        tx: &mut Transaction,
        event: OrderCreated,
        time: OffsetDateTime,
        context: &EventContext,
    ) -> Result<(), BoxError> {
        let order_id = event.order_id;
        let placement = [Placement {
            event,
            context,
            request: None,
            placed_at: Some(time),
        }];
        // The order must come back even if another order has taken its key, so the key follows later.
        store::insert(tx, &placement).await?;
        let Some(other) = idempotency::restore(tx, &placement[0].event, time).await? else {
            return Ok(());
        };
        // Another customer has chosen the same key, or the key had expired, so both orders are wanted.
        if !other.matches || (other.order.created_at - time).abs() >= self.key_retention {
            return Ok(());
        }
        // The other order can be the older one if a second restore has lost both.
        let (older, newer) = if other.order.created_at < time {
            (other.order.id, order_id)
        } else {
            (order_id, other.order.id)
        };
        // The correlation id shows in the order's events that the customer has not asked for this.
        let mut context = context.clone();
        context.correlation_id = format!("repeated-as-{newer}");
        let repeated = OrderRepeated { order_id: older };
        timeouts::schedule(tx.with_context(&context), older, Duration::ZERO, &repeated).await?;
        Ok(())
    }
}

/// The timeout that cancels an order whose request has placed a newer order too.
///
/// The repairer cannot cancel the order itself, because `OrderCancelled` must follow the order's
/// other lost events, such as `OrderPaid`. A timeout is retried until those changes are back.
#[derive(Debug, Serialize, Deserialize)]
struct OrderRepeated {
    order_id: Uuid,
}

impl DomainEvent for OrderRepeated {
    const AGGREGATE: &'static str = OrderCreated::AGGREGATE;
    const TYPE: &'static str = "OrderRepeated";
}

/// The handler of the timeout that the repairer schedules.
pub fn timeout_handlers() -> Handlers {
    Handlers::new().on(CancelRepeatedOrder)
}

struct CancelRepeatedOrder;

impl Handler<OrderRepeated> for CancelRepeatedOrder {
    async fn handle(
        &self,
        tx: &mut Transaction,
        event: &Received<OrderRepeated>,
    ) -> Result<(), HandlerError> {
        let mut order = handler::lock(tx, event.data.order_id).await?;
        match order.cancel() {
            Ok(Some(cancelled)) => store::save(tx, &mut order, &cancelled).await?,
            // The order has cost nothing, or its money is on its way back already.
            Ok(None) | Err(CancelError::Declined) => {}
        }
        Ok(())
    }
}
