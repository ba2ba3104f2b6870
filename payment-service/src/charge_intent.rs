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
use outbox_core::telemetry::error_chain;
use outbox_core::{
    EarlierCalls, Error, GroupCommit, HandlerError, Outbox, Received, Transaction, acquire, column,
};
use payment_gateway::{ChargeQuery, GatewayError, PreparedCharges};
use sqlx::{PgExecutor, PgPool};
use time::OffsetDateTime;
use uuid::Uuid;

use crate::orders::OrderCreated;
use crate::payment::Payment;
use crate::store::{self, Insertion};

const GONE: &str = "the charge intent was completed or written off during the call";

/// Why an event is rejected if another event has asked for the money of the same order.
const SECOND_PAYMENT: &str = "the order has a payment already";

/// An event that asks for money, and the fingerprint of the gateway that is to charge it.
pub struct NewIntent {
    pub payment_id: Uuid,
    pub order: OrderCreated,
    /// The key of the event's aggregate and its sequence, by which `monitor` follows the event.
    pub position: (String, i64),
    pub ordered_at: Option<OffsetDateTime>,
    pub fingerprint: String,
}

impl NewIntent {
    pub fn of(event: &Received<OrderCreated>, fingerprint: &str) -> Self {
        let envelope = &event.envelope;
        Self {
            payment_id: envelope.id,
            order: event.data.clone(),
            position: (envelope.aggregate.key.clone(), envelope.sequence),
            ordered_at: envelope.appended_at(),
            fingerprint: fingerprint.to_owned(),
        }
    }
}

/// A row of `charge_intents`, as [`insert`] returns it.
pub struct IntentRow {
    payment_id: Uuid,
    /// The row existed before the statement.
    pub is_repeat: bool,
    charge_id: Option<String>,
    is_written_off: bool,
    ordered_at: OffsetDateTime,
    pub requested_at: OffsetDateTime,
}

/// Inserts the intents, which commit at once if `db` is the pool, and returns their rows in the same
/// order. An intent gets `None`, and no row, if its order has a payment, or if its gateway is no longer
/// accepted.
///
/// If an intent exists already, the statement sets its column `is_repeat`, which is how a retry
/// learns of an earlier attempt.
pub async fn insert(
    db: impl PgExecutor<'_>,
    intents: &[NewIntent],
) -> Result<Vec<Option<IntentRow>>, Error> {
    // `least` makes the deadline count from now if the event has no time, or a time in the future. The
    // rows are sorted, so that two instances with copies of the same events cannot deadlock.
    //
    // The `SELECT` around $1 hides the number of intents from the planner. Otherwise PostgreSQL would plan
    // the statement again for each small group, which takes as long as running it.
    let rows = sqlx::query_as!(
        IntentRow,
        r#"
        INSERT INTO charge_intents AS intent
            (payment_id, order_id, amount, currency, aggregate_id, aggregate_sequence, ordered_at)
        SELECT payment_id, order_id, amount, currency, aggregate_id, aggregate_sequence, least(ordered_at, now())
        FROM unnest((SELECT $1::uuid[]), $2::uuid[], $3::bigint[], $4::text[], $5::text[], $6::bigint[], $7::timestamptz[],
                    $8::text[])
             AS new (payment_id, order_id, amount, currency, aggregate_id, aggregate_sequence, ordered_at, fingerprint)
        WHERE NOT order_has_payment(new.order_id) AND new.fingerprint IN (SELECT fingerprint FROM accepted_gateways)
          AND limit_lock_wait()
        ORDER BY payment_id
        ON CONFLICT (payment_id) DO UPDATE
        SET is_repeat = true, requested_at = now()
        RETURNING payment_id, is_repeat, charge_id, abandoned_at IS NOT NULL AS "is_written_off!",
                  ordered_at AS "ordered_at!", requested_at
        "#,
        &column(intents, |new| new.payment_id),
        &column(intents, |new| new.order.order_id),
        &column(intents, |new| new.order.total.amount),
        &column(intents, |new| &new.order.total.currency) as _,
        &column(intents, |new| &new.position.0) as _,
        &column(intents, |new| new.position.1),
        &column(intents, |new| new.ordered_at) as _,
        &column(intents, |new| &new.fingerprint) as _,
    )
    .fetch_all(db)
    .await?;
    let mut rows: HashMap<_, _> = rows.into_iter().map(|row| (row.payment_id, row)).collect();
    let rows = intents.iter().map(|new| rows.remove(&new.payment_id));
    Ok(rows.collect())
}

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
    /// True if an operator has taken over returning the money, with the command `write-off`. The
    /// column `abandoned_at` is then set, and the charge must not pay for the order.
    pub is_written_off: bool,
    /// When the order was placed. `PAYMENT_DEADLINE` counts from this time.
    ordered_at: OffsetDateTime,
    /// The database's clock when this attempt recorded the intent.
    recorded_at: OffsetDateTime,
}

impl Intent {
    /// Completes the committed row of `event` with what the library knows about earlier calls.
    async fn new(event: &Received<OrderCreated>, row: IntentRow) -> Result<Self, HandlerError> {
        // Usually an earlier call has left its intent behind, but a restored backup may lack that
        // intent. The library tells us when this is possible. We ask only after the commit, so that
        // the answer holds for the database that has our intent.
        let unrecorded_until = match event.earlier_calls().await? {
            EarlierCalls::Recorded => None,
            EarlierCalls::MaybeUnrecorded { until } => Some(until),
        };
        Ok(Self {
            payment_id: row.payment_id,
            may_have_earlier_call: row.is_repeat || unrecorded_until.is_some(),
            charge_id: row.charge_id,
            unrecorded_until,
            is_written_off: row.is_written_off,
            ordered_at: row.ordered_at,
            recorded_at: row.requested_at,
        })
    }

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

/// Writes the table `charge_intents`. Each method commits at once, outside the handler's
/// transaction, because an intent must survive when the attempt fails.
pub struct ChargeIntents {
    db: PgPool,
    /// Intents that are recorded at the same time share one statement, and so one commit.
    inserts: GroupCommit<NewIntent, Option<IntentRow>, Error>,
}

impl ChargeIntents {
    pub fn new(outbox: Outbox) -> Self {
        let db = outbox.pool().clone();
        let inserts = GroupCommit::new(outbox, |outbox, intents| {
            Box::pin(async move { insert(&mut *acquire(outbox.pool()).await?, intents).await })
        });
        Self { db, inserts }
    }

    /// Commits the intent to charge for this event, at the gateway with this `fingerprint`. Returns
    /// `None`, and records nothing, if the event's payment is stored already.
    ///
    /// # Errors
    /// If another event has an intent or a payment for the same order, this event is rejected and
    /// becomes a dead letter. Any other error leads to a retry.
    pub async fn record(
        &self,
        event: &Received<OrderCreated>,
        fingerprint: &str,
    ) -> Result<Option<Intent>, HandlerError> {
        match self.inserts.submit(NewIntent::of(event, fingerprint)).await {
            Ok(Some(row)) => return Ok(Some(Intent::new(event, row).await?)),
            Ok(None) => {}
            // The violation does not prove that the order has a second event, because a concurrent
            // duplicate of this event can cause it too. The query below tells the two apart.
            Err(Error::Database(error)) if violates_one_per_order(&error) => {}
            Err(error) => return Err(error.into()),
        }
        // Something is in the way: this event's own payment, another event for the same order, or a
        // move to another gateway.
        let obstacle = sqlx::query!(
            r#"
            SELECT EXISTS (SELECT FROM payments WHERE id = $1) AS "is_stored!",
                   EXISTS (SELECT FROM charge_intents WHERE order_id = $2 AND payment_id <> $1 AND abandoned_at IS NULL)
                       OR EXISTS (SELECT FROM payments WHERE order_id = $2) AS "has_other_payment!",
                   NOT EXISTS (SELECT FROM accepted_gateways WHERE fingerprint = $3) AS "is_revoked!"
            "#,
            event.envelope.id,
            event.data.order_id,
            fingerprint,
        )
        .fetch_one(&self.db)
        .await?;
        if obstacle.is_stored {
            return Ok(None);
        }
        if obstacle.has_other_payment {
            return Err(HandlerError::Reject(SECOND_PAYMENT.into()));
        }
        if obstacle.is_revoked {
            let reason = "the gateway's settings have just been revoked";
            return Err(HandlerError::Unavailable(reason.into()));
        }
        Err("another instance has recorded the same charge intent at the same time".into())
    }

    /// Records that the gateway has rejected a request. Returns how long ago it first rejected a
    /// request for this order, or `None` if there can have been no other call.
    ///
    /// The statement reads `is_repeat` again, because another instance may have called the gateway
    /// since this attempt recorded the intent.
    pub async fn record_rejection(
        &self,
        intent: &Intent,
    ) -> Result<Option<Duration>, HandlerError> {
        let row = sqlx::query!(
            r#"
            UPDATE charge_intents SET rejected_at = coalesce(rejected_at, now())
            WHERE payment_id = $1 AND limit_lock_wait()
            RETURNING is_repeat, extract(epoch FROM now() - rejected_at)::float8 AS "seconds!"
            "#,
            intent.payment_id,
        )
        .fetch_optional(&self.db)
        .await?
        .ok_or(GONE)?;
        let age = Duration::try_from_secs_f64(row.seconds).unwrap_or_default();
        Ok((intent.may_have_earlier_call || row.is_repeat).then_some(age))
    }

    /// Deletes the intent after a call that has had no effect, so that the retry needs no look-up.
    /// This matters when a rate limit has turned the call away, because the look-up would be one
    /// more request.
    ///
    /// The intent stays if another attempt has used it, if it has a prepared charge, or if it is
    /// written off, because the gateway may then have a charge for the order. A call that a restored
    /// backup has lost needs no intent, because each attempt for such an event begins with a look-up.
    pub async fn withdraw(&self, intent: &Intent) -> sqlx::Result<()> {
        sqlx::query!(
            r#"
            DELETE FROM charge_intents
            WHERE payment_id = $1 AND NOT is_repeat AND charge_id IS NULL AND abandoned_at IS NULL AND limit_lock_wait()
            "#,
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
            WHERE payment_id = $1 AND abandoned_at IS NULL AND limit_lock_wait()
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

/// Inserts the payment and deletes its intent, in the handler's transaction.
pub async fn replace_with(tx: &mut Transaction, payment: &Payment) -> Result<(), HandlerError> {
    match store::insert(tx, payment).await {
        Ok(Insertion::Stored) => Ok(()),
        // The error rolls the transaction back, so that this charge pays for no order.
        Ok(Insertion::WrittenOff) => Err("the charge was written off during the call".into()),
        // The producer has sent two different `OrderCreated` events for one order. No retry can fix
        // that bug, so the event becomes a dead letter.
        Err(error) if violates_one_per_order(&error) => {
            Err(HandlerError::Reject(SECOND_PAYMENT.into()))
        }
        Err(error) => Err(error.into()),
    }
}

/// Returns true if the statement has failed because its order has another intent or payment.
fn violates_one_per_order(error: &sqlx::Error) -> bool {
    let constraint = error
        .as_database_error()
        .and_then(|error| error.constraint());
    matches!(
        constraint,
        Some("charge_intents_one_per_order" | "payments_one_per_order")
    )
}
