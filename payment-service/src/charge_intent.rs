//! Charge intents. A charge intent is a row which says that the gateway may have charged an order.
//!
//! The service commits the intent before it calls the gateway, and deletes the intent in the
//! transaction that stores the payment. So whatever crashes in between, there is always a row for
//! the customer's money. If the payment is never stored, `abandoned` takes care of that row.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use outbox_core::db::{Batcher, with_db_timeout};
use outbox_core::telemetry::error_chain;
use outbox_core::{EarlierCalls, HandlerError, Received};
use sqlx::PgPool;
use time::OffsetDateTime;
use uuid::Uuid;

use crate::events::Money;
use crate::gateway::{ChargeQuery, GatewayError, PreparedCharges};
use crate::orders::OrderCreated;
use crate::payment::{EXPIRED, Payment};

const SECOND_PAYMENT: &str = "the order has a payment already";
const GONE: &str = "the charge intent was completed or abandoned during the call";

/// The intent of the attempt that is running now.
pub struct Intent {
    /// The id of the `OrderCreated` event, which is also the id that the payment will have.
    pub payment_id: Uuid,
    /// False only if this is certainly the first call to the gateway for this order.
    pub may_have_earlier_call: bool,
    /// The charge that an earlier call has prepared.
    charge_id: Option<String>,
    /// Set if earlier calls may have left no intent: see [`ChargeQuery::unrecorded_until`].
    unrecorded_until: Option<Instant>,
    /// The money of this intent is on its way back, so it must not pay for the order.
    is_abandoned: bool,
    ordered_at: OffsetDateTime,
    /// The database's clock when this attempt recorded the intent.
    recorded_at: OffsetDateTime,
}

impl Intent {
    /// Returns true if no charge may start any more.
    pub fn is_too_late(&self, deadline: Duration) -> bool {
        self.is_abandoned || self.recorded_at - self.ordered_at >= deadline
    }

    /// How the gateway can find the charge of an earlier call.
    pub fn query(&self) -> ChargeQuery<'_> {
        ChargeQuery {
            payment_id: self.payment_id,
            charge_id: self.charge_id.as_deref(),
            unrecorded_until: self.unrecorded_until,
        }
    }

    /// The pending payment that replaces this intent.
    pub fn to_payment(&self, order: &OrderCreated) -> Payment {
        let payment = Payment {
            customer_id: order.customer_id,
            charge_id: self.charge_id.clone(),
            ordered_at: self.ordered_at,
            ..Payment::new(
                self.payment_id,
                order.order_id,
                order.total.clone(),
                self.recorded_at,
            )
        };
        if !self.is_abandoned {
            return payment;
        }
        Payment {
            reason: Some(EXPIRED.to_owned()),
            refund_requested_at: Some(self.recorded_at),
            ..payment
        }
    }
}

/// What [`ChargeIntents::record_rejection`] has found.
pub struct Rejection {
    /// The time since the gateway first rejected the request.
    pub age: Duration,
    /// As in [`Intent`], but read again, because another instance may have called in the meantime.
    pub may_have_earlier_call: bool,
}

pub struct ChargeIntents {
    db: PgPool,
    /// Concurrent intents share a commit, which would otherwise cost more than the rest of a
    /// payment.
    batcher: Batcher<NewIntent, Option<Intent>>,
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

impl ChargeIntents {
    pub fn new(db: PgPool) -> Self {
        let shared = db.clone();
        let batcher = Batcher::spawn(move |batch: Vec<NewIntent>| {
            let db = shared.clone();
            async move {
                // One bad intent fails the whole statement. `record_alone` then repeats the
                // statement for each intent, and reports its error.
                let mut intents = with_db_timeout(upsert(&db, &batch))
                    .await
                    .unwrap_or_default();
                batch
                    .iter()
                    .map(|new| intents.remove(&new.payment_id))
                    .collect()
            }
        });
        Self { db, batcher }
    }

    /// Commits the intent to charge for this event. Returns `None` if the event's payment is stored
    /// already.
    pub async fn record(
        &self,
        event: &Received<OrderCreated>,
    ) -> Result<Option<Intent>, HandlerError> {
        let new = NewIntent {
            payment_id: event.envelope.id,
            order_id: event.data.order_id,
            total: event.data.total.clone(),
            aggregate_id: event.envelope.aggregate.key.clone(),
            aggregate_sequence: event.envelope.sequence,
            ordered_at: event.envelope.appended_at(),
        };
        let intent = match self.batcher.submit(new.clone()).await.flatten() {
            Some(intent) => Some(intent),
            None => self.record_alone(new).await?,
        };
        let Some(mut intent) = intent else {
            return Ok(None);
        };
        // Usually an earlier call has left its intent behind. The library tells us when we cannot
        // rely on that.
        if let EarlierCalls::MaybeUnrecorded { until } = event.earlier_calls().await? {
            intent.may_have_earlier_call = true;
            intent.unrecorded_until = Some(until);
        }
        Ok(Some(intent))
    }

    /// Records an intent that the shared statement has not recorded, or finds out why that is
    /// impossible.
    async fn record_alone(&self, new: NewIntent) -> Result<Option<Intent>, HandlerError> {
        match upsert(&self.db, std::slice::from_ref(&new)).await {
            Ok(mut intents) if !intents.is_empty() => return Ok(intents.remove(&new.payment_id)),
            Err(error) if !violates_one_per_order(&error) => return Err(error.into()),
            // A concurrent duplicate of this very event can violate the constraint too, so the
            // query below decides.
            _ => {}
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

    /// Notes the time of the first rejection.
    pub async fn record_rejection(&self, intent: &Intent) -> Result<Rejection, HandlerError> {
        let row = sqlx::query!(
            r#"
            UPDATE charge_intents SET rejected_at = coalesce(rejected_at, now())
            WHERE payment_id = $1
            RETURNING is_repeat, extract(epoch FROM now() - rejected_at)::float8 AS "seconds!"
            "#,
            intent.payment_id,
        )
        .fetch_optional(&self.db)
        .await?
        .ok_or(GONE)?;
        Ok(Rejection {
            age: Duration::try_from_secs_f64(row.seconds).unwrap_or_default(),
            may_have_earlier_call: intent.may_have_earlier_call || row.is_repeat,
        })
    }

    /// Deletes an intent whose only call has had no effect. The retry then needs no look-up, which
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

#[async_trait]
impl PreparedCharges for ChargeIntents {
    async fn choose(&self, payment_id: Uuid, charge_id: &str) -> Result<String, GatewayError> {
        sqlx::query_scalar!(
            r#"
            UPDATE charge_intents SET charge_id = coalesce(charge_id, $2)
            WHERE payment_id = $1 AND abandoned_at IS NULL
            RETURNING charge_id AS "charge_id!"
            "#,
            payment_id,
            charge_id,
        )
        .fetch_optional(&self.db)
        .await
        .map_err(|error| GatewayError::in_doubt(error_chain(&error)))?
        .ok_or_else(|| GatewayError::in_doubt(GONE))
    }
}

/// Records the intents, and returns them by payment id. An intent whose order has a payment is left
/// out. The column `is_repeat` is true if the intent existed before.
async fn upsert(db: &PgPool, new: &[NewIntent]) -> sqlx::Result<HashMap<Uuid, Intent>> {
    let payment_ids: Vec<Uuid> = new.iter().map(|new| new.payment_id).collect();
    let order_ids: Vec<Uuid> = new.iter().map(|new| new.order_id).collect();
    let amounts: Vec<i64> = new.iter().map(|new| new.total.amount).collect();
    let currencies: Vec<String> = new.iter().map(|new| new.total.currency.clone()).collect();
    let aggregate_ids: Vec<String> = new.iter().map(|new| new.aggregate_id.clone()).collect();
    let sequences: Vec<i64> = new.iter().map(|new| new.aggregate_sequence).collect();
    let times: Vec<Option<OffsetDateTime>> = new.iter().map(|new| new.ordered_at).collect();
    let rows = sqlx::query!(
        r#"
        INSERT INTO charge_intents AS intent
            (payment_id, order_id, amount, currency, aggregate_id, aggregate_sequence, ordered_at)
        SELECT payment_id, order_id, amount, currency, aggregate_id, aggregate_sequence, least(ordered_at, now())
        FROM unnest($1::uuid[], $2::uuid[], $3::bigint[], $4::text[], $5::text[], $6::bigint[], $7::timestamptz[])
             AS new (payment_id, order_id, amount, currency, aggregate_id, aggregate_sequence, ordered_at)
        WHERE NOT order_has_payment(new.order_id)
        ON CONFLICT (payment_id) DO UPDATE
        SET is_repeat = true, requested_at = now(), ordered_at = coalesce(intent.ordered_at, excluded.ordered_at)
        RETURNING payment_id, is_repeat, charge_id, abandoned_at, ordered_at AS "ordered_at!", requested_at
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
    let intents = rows.into_iter().map(|row| Intent {
        payment_id: row.payment_id,
        may_have_earlier_call: row.is_repeat,
        charge_id: row.charge_id,
        unrecorded_until: None,
        is_abandoned: row.abandoned_at.is_some(),
        ordered_at: row.ordered_at,
        recorded_at: row.requested_at,
    });
    Ok(intents.map(|intent| (intent.payment_id, intent)).collect())
}

/// A second `OrderCreated` for one order is a bug of the producer, so the event is not retried.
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
