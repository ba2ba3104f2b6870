//! What has happened to one order, according to both databases and the gateway's own books.

use e2e_tests::{LedgerCharge, MockGateway};
use sqlx::PgPool;
use time::OffsetDateTime;
use uuid::Uuid;

#[derive(Default)]
pub struct Journey {
    /// The order's status.
    pub status: String,
    pub created: Option<Event>,
    pub cancelled: Option<Event>,
    /// Whether the payment's outcome has changed the order, which it does not after a cancellation.
    pub is_outcome_applied: bool,
    pub is_charge_requested: bool,
    pub is_refund_requested: bool,
    pub charge: Option<LedgerCharge>,
    pub is_payment_pending: bool,
    /// `PaymentCaptured` or `PaymentDeclined`.
    pub outcome: Option<Event>,
    pub refunded: Option<Event>,
}

#[derive(Clone, sqlx::FromRow)]
pub struct Event {
    pub id: Uuid,
    pub event_type: String,
    pub saved_at: OffsetDateTime,
    pub published_at: Option<OffsetDateTime>,
    /// Whether the broker has lost the event's first message.
    pub was_lost: bool,
    /// When the other service recorded the event in its inbox.
    #[sqlx(default)]
    pub applied_at: Option<OffsetDateTime>,
}

impl Journey {
    pub async fn read(
        [orders, payments]: &[PgPool; 2],
        gateway: &MockGateway,
        order: Uuid,
    ) -> sqlx::Result<Self> {
        let status = sqlx::query_scalar("SELECT status FROM orders WHERE id = $1")
            .bind(order)
            .fetch_one(orders)
            .await?;
        let mut events = events_of(("order", order), orders, payments).await?;
        let payment: Option<(Uuid, String)> =
            sqlx::query_as("SELECT id, status FROM payments WHERE order_id = $1")
                .bind(order)
                .fetch_optional(payments)
                .await?;
        if let Some((id, _)) = payment {
            events.extend(events_of(("payment", id), payments, orders).await?);
        }
        let find = |types: &[&str]| {
            let is_wanted = |event: &&Event| types.contains(&&*event.event_type);
            events.iter().find(is_wanted).cloned()
        };
        let charge = gateway
            .charges()
            .into_iter()
            .rfind(|charge| charge.order_id == order);
        let calls = gateway.calls();
        let is_requested =
            |field: &str, id: &str| calls.iter().any(|call| call.json()[field] == id);
        Ok(Self {
            status,
            created: find(&["OrderCreated"]),
            cancelled: find(&["OrderCancelled"]),
            is_outcome_applied: find(&["OrderPaid", "OrderDeclined"]).is_some(),
            is_charge_requested: is_requested("order_id", &order.to_string()),
            is_refund_requested: charge
                .as_ref()
                .is_some_and(|charge| is_requested("charge_id", &charge.id)),
            charge,
            is_payment_pending: payment.is_some_and(|(_, status)| status == "pending"),
            outcome: find(&["PaymentCaptured", "PaymentDeclined"]),
            refunded: find(&["PaymentRefunded"]),
        })
    }

    pub fn is_payment_declined(&self) -> bool {
        self.outcome
            .as_ref()
            .is_some_and(|event| event.event_type == "PaymentDeclined")
    }
}

async fn events_of(
    (aggregate_type, aggregate_id): (&str, Uuid),
    producer: &PgPool,
    consumer: &PgPool,
) -> sqlx::Result<Vec<Event>> {
    let mut events: Vec<Event> = sqlx::query_as(EVENTS)
        .bind(aggregate_type)
        .bind(aggregate_id.to_string())
        .fetch_all(producer)
        .await?;
    for event in &mut events {
        event.applied_at = sqlx::query_scalar(
            "SELECT min(processed_at) FROM processed_events WHERE event_id = $1",
        )
        .bind(event.id)
        .fetch_one(consumer)
        .await?;
    }
    Ok(events)
}

const EVENTS: &str = "
SELECT event_id AS id, event_type, event.created_at AS saved_at, published_at, republished > 0 AS was_lost
FROM outbox_events event
JOIN outbox_deliveries USING (event_id)
WHERE (event.aggregate_type, event.aggregate_id) = ($1, $2)";
