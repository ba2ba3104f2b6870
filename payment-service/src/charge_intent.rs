//! Charge intents. A charge intent is a row which says that the gateway may have charged an order.
//!
//! The module `charge` commits the intent before it calls the gateway, and deletes the intent in
//! the transaction that stores the payment. So wherever the service crashes in between, the
//! database has a row for the customer's money: first the intent, and then the payment. Without the
//! intent:
//!
//! 1. The gateway takes the money for order 42, and the service crashes before it stores the
//!    payment.
//! 2. The event is delivered again. Nothing in the database shows the first call.
//! 3. If the gateway has forgotten the idempotency key by then, the customer pays a second time.
//!
//! If the payment is never stored, the intent remains, and the module `monitor` raises an alert.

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
use crate::payment::Payment;

const SECOND_PAYMENT: &str = "the order has a payment already";
const GONE: &str = "the charge intent was completed or written off during the call";

/// A committed charge intent, as the current attempt has read it. An *attempt* is one run of the
/// handler's `call` for the event.
pub struct Intent {
    /// The id of the `OrderCreated` event, which is also the id that the payment will have.
    pub payment_id: Uuid,
    /// Whether the attempt must look for an earlier charge before it charges. There are two reasons
    /// for that:
    ///
    /// - The intent existed already, so an earlier attempt may have called the gateway.
    /// - The event is older than the last restart of the database. The library cannot tell a
    ///   restart from a restored backup, and a backup lacks the intents that were committed after
    ///   it was taken.
    ///
    /// Because of the second reason, this field can be true on a first attempt. If order 42 is
    /// placed at 09:00 and the database restarts at 09:01, a first attempt at 09:02 begins with a
    /// look-up.
    pub may_have_earlier_call: bool,
    /// The gateway's id of the charge that an earlier call has prepared, which means created
    /// without moving money. Only a gateway that charges in two requests sets this id.
    charge_id: Option<String>,
    /// Set if earlier calls may have left no intent: see [`ChargeQuery::unrecorded_until`].
    unrecorded_until: Option<Instant>,
    /// True if an operator has taken over returning the money, as the runbook describes for a dead
    /// letter. The charge must then not pay for the order.
    pub is_written_off: bool,
    /// When the order was placed. `PAYMENT_DEADLINE` counts from this time.
    ordered_at: OffsetDateTime,
    /// The database's clock when this attempt recorded the intent.
    recorded_at: OffsetDateTime,
}

impl Intent {
    /// Returns true if the order is at least `deadline` old, so that no charge may start any more.
    pub fn is_overdue(&self, deadline: Duration) -> bool {
        self.recorded_at - self.ordered_at >= deadline
    }

    /// Returns true if the customer may well have paid in time, so that only the gateway's answer may
    /// decline the order. That is so if the gateway has given the charge an id, or if a restored
    /// backup may have lost every record of a charge.
    pub fn may_be_paid(&self) -> bool {
        self.charge_id.is_some() || self.unrecorded_until.is_some()
    }

    /// Returns the query with which the gateway can find the charge of an earlier call.
    pub fn query(&self) -> ChargeQuery<'_> {
        ChargeQuery {
            payment_id: self.payment_id,
            charge_id: self.charge_id.as_deref(),
            unrecorded_until: self.unrecorded_until,
        }
    }

    /// Returns the pending payment that replaces this intent.
    pub fn to_payment(&self, order: &OrderCreated) -> Payment {
        Payment {
            customer_id: order.customer_id,
            charge_id: self.charge_id.clone(),
            ordered_at: self.ordered_at,
            ..Payment::new(
                self.payment_id,
                order.order_id,
                order.total.clone(),
                self.recorded_at,
            )
        }
    }
}

/// What [`ChargeIntents::record`] has found.
pub enum Recording {
    /// The intent is committed, so the gateway may be called.
    Committed(Intent),
    /// No intent was recorded, because the order has a payment already.
    PaymentExists,
}

/// What [`ChargeIntents::record_rejection`] has found.
pub struct Rejection {
    /// How long ago the gateway first rejected a request for this order.
    pub age: Duration,
    /// The same as the field of [`Intent`], but read again after the call, because another instance
    /// may have called the gateway in the meantime.
    pub may_have_earlier_call: bool,
}

/// Writes the table `charge_intents`. Each method commits at once, outside the handler's
/// transaction, because an intent must survive when the attempt fails.
pub struct ChargeIntents {
    db: PgPool,
    /// Collects the intents of concurrent attempts, and writes them with one statement. A separate
    /// commit for each intent would cost more than all the other work for a payment.
    batcher: Batcher<NewIntent, Recording, sqlx::Error>,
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
            async move { with_db_timeout(upsert(&db, &batch)).await }
        });
        Self { db, batcher }
    }

    /// Commits the intent to charge for this event, unless the event's payment is stored already.
    ///
    /// # Errors
    /// If another event has an intent or a payment for the same order, this event is rejected and
    /// becomes a dead letter. Any other error leads to a retry.
    pub async fn record(&self, event: &Received<OrderCreated>) -> Result<Recording, HandlerError> {
        let new = NewIntent {
            payment_id: event.envelope.id,
            order_id: event.data.order_id,
            total: event.data.total.clone(),
            aggregate_id: event.envelope.aggregate.key.clone(),
            aggregate_sequence: event.envelope.sequence,
            ordered_at: event.envelope.appended_at(),
        };
        let recording = match self.batcher.submit(new.clone()).await {
            Ok(committed @ Recording::Committed(_)) => committed,
            // The shared statement does not say enough in these two cases. The order's payment may
            // come from another event, and an error may come from another intent in the batch. So
            // `record_alone` tries again with only this intent.
            Ok(Recording::PaymentExists) | Err(_) => self.record_alone(new).await?,
        };
        let Recording::Committed(mut intent) = recording else {
            return Ok(Recording::PaymentExists);
        };
        // Usually an earlier call has left its intent behind, but a restored backup may lack that
        // intent. The library tells us when this is possible. We ask only after the commit, so that
        // the answer holds for the database that has our intent.
        if let EarlierCalls::MaybeUnrecorded { until } = event.earlier_calls().await? {
            intent.may_have_earlier_call = true;
            intent.unrecorded_until = Some(until);
        }
        Ok(Recording::Committed(intent))
    }

    /// Records one intent with a statement of its own. If the intent cannot be recorded, a second
    /// query finds out what is in the way: this event's own payment, or another event for the same
    /// order.
    async fn record_alone(&self, new: NewIntent) -> Result<Recording, HandlerError> {
        match upsert(&self.db, std::slice::from_ref(&new)).await {
            Ok(mut recordings) => {
                if let Some(committed @ Recording::Committed(_)) = recordings.pop() {
                    return Ok(committed);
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
            return Ok(Recording::PaymentExists);
        }
        if obstacle.has_other_payment {
            return Err(HandlerError::Reject(SECOND_PAYMENT.into()));
        }
        Err("another instance has recorded the same charge intent at the same time".into())
    }

    /// Records that the gateway has rejected a request. The intent keeps the time of the first
    /// rejection, so a retry on any instance can tell how long the rejections have lasted.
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

    /// Deletes the intent after a call that has had no effect, so that the retry needs no look-up.
    /// This matters when a rate limit has turned the call away, because the look-up would be one
    /// more request.
    ///
    /// The intent stays if another attempt has used it, if it has a prepared charge, or if it is
    /// written off, because the gateway may then have a charge for the order.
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

/// Records the intents with one statement, and returns one result for each, in the order of `new`.
///
/// If an intent exists already, the statement sets its column `is_repeat`, which is how a retry
/// learns of an earlier attempt. An order that has a payment gets no intent.
async fn upsert(db: &PgPool, new: &[NewIntent]) -> sqlx::Result<Vec<Recording>> {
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
        is_written_off: row.abandoned_at.is_some(),
        ordered_at: row.ordered_at,
        recorded_at: row.requested_at,
    });
    let mut intents: HashMap<Uuid, Intent> =
        intents.map(|intent| (intent.payment_id, intent)).collect();
    let recordings = new.iter().map(|new| match intents.remove(&new.payment_id) {
        Some(intent) => Recording::Committed(intent),
        None => Recording::PaymentExists,
    });
    Ok(recordings.collect())
}

/// Converts an error from storing payments. If the order has a payment already, the producer has
/// sent two different `OrderCreated` events for one order. No retry can fix that bug, so the event
/// is rejected and becomes a dead letter.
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
