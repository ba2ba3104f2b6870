//! Charges on `OrderCreated` and refunds on `OrderCancelled`.
//!
//! Each handler calls the gateway outside any transaction, and then stores the result. A retry sends the same idempotency key, so
//! that the money moves once.

use outbox_core::{
    CallLimits, DomainEvent, ExternalHandler, HandlerError, Handlers, Received, StreamSpec, Transaction,
};
use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize};
use sqlx::PgPool;
use uuid::Uuid;

use crate::charge_intent::{self, ChargeIntents};
use crate::events::{Money, PaymentCaptured, PaymentDeclined, PaymentRefunded};
use crate::gateway::{Charge, ChargeOutcome, Gateway, GatewayError, Refund};
use crate::payment::cancellation_key;
use crate::store;

/// The stream of order-service.
pub fn stream() -> StreamSpec {
    StreamSpec::new("orders", "/order-service")
}

pub fn handlers(db: PgPool, gateway: Gateway, limits: &CallLimits) -> Handlers {
    let charge = ChargeHandler { intents: ChargeIntents::new(db.clone()), db: db.clone(), gateway: gateway.clone() };
    Handlers::new()
        .on_external::<OrderCreated>(charge, limits)
        .on_external::<OrderCancelled>(RefundHandler { db, gateway }, limits)
}

#[derive(Debug, Serialize, Deserialize)]
pub struct OrderCreated {
    pub order_id: Uuid,
    pub customer_id: Option<Uuid>,
    #[serde(deserialize_with = "chargeable")]
    pub total: Money,
}

impl DomainEvent for OrderCreated {
    const AGGREGATE: &'static str = "order";
    const TYPE: &'static str = "OrderCreated";
}

#[derive(Debug, Serialize, Deserialize)]
pub struct OrderCancelled {
    pub order_id: Uuid,
}

impl DomainEvent for OrderCancelled {
    const AGGREGATE: &'static str = "order";
    const TYPE: &'static str = "OrderCancelled";
}

struct ChargeHandler {
    db: PgPool,
    gateway: Gateway,
    intents: ChargeIntents,
}

/// A charge, its idempotency key, and the gateway's response.
struct Charged {
    charge: Charge,
    key: Uuid,
    outcome: ChargeOutcome,
}

impl ExternalHandler<OrderCreated> for ChargeHandler {
    type Output = Charged;

    async fn call(&self, event: &Received<OrderCreated>) -> Result<Charged, HandlerError> {
        let Money { amount, currency } = event.data.total.clone();
        let charge = Charge { payment_id: event.envelope.id, order_id: event.data.order_id, amount, currency };
        let key = self.intents.record(&charge, &event.envelope).await?;
        let outcome = match self.gateway.charge(key, &charge).await {
            Ok(outcome) => outcome,
            // A restore lost this payment. Recreate it; its cancellation follows.
            Err(GatewayError::AlreadyRefunded { charge_id })
                if was_cancelled(&self.gateway, &charge, &charge_id).await? =>
            {
                ChargeOutcome::Captured { charge_id }
            }
            Err(error) => {
                if error.is_final() {
                    charge_intent::close(&self.db, charge.payment_id, key).await?;
                }
                return Err(classify(error));
            }
        };
        Ok(Charged { charge, key, outcome })
    }

    async fn handle(
        &self,
        tx: &mut Transaction,
        event: &Received<OrderCreated>,
        charged: &Charged,
    ) -> Result<(), HandlerError> {
        self.handle_batch(tx, &[(event, charged)]).await
    }

    async fn handle_batch(
        &self,
        tx: &mut Transaction,
        events: &[(&Received<OrderCreated>, &Charged)],
    ) -> Result<(), HandlerError> {
        let payments: Vec<_> = events.iter().map(|(_, c)| (&c.charge, c.key, &c.outcome)).collect();
        let customers: Vec<_> = events.iter().map(|(event, _)| event.data.customer_id).collect();
        if !store::insert(tx, &payments, &customers).await.map_err(charge_intent::reject_second_payment)? {
            return Err("the charge was abandoned meanwhile, and its money is refunded".into());
        }
        for (event, charged) in events {
            let Charge { payment_id, order_id, .. } = charged.charge;
            let amount = event.data.total.clone();
            let tx = tx.with_context(&event.envelope.context);
            match charged.outcome.clone() {
                ChargeOutcome::Captured { .. } => {
                    tx.append(payment_id, 1, &PaymentCaptured { payment_id, order_id, amount })?
                }
                ChargeOutcome::Declined { reason } => {
                    tx.append(payment_id, 1, &PaymentDeclined { payment_id, order_id, amount, reason })?
                }
            };
        }
        Ok(())
    }
}

struct RefundHandler {
    db: PgPool,
    gateway: Gateway,
}

impl ExternalHandler<OrderCancelled> for RefundHandler {
    /// `None` if the gateway holds no money for the order.
    type Output = Option<Refund>;

    async fn call(&self, event: &Received<OrderCancelled>) -> Result<Option<Refund>, HandlerError> {
        let payment = store::find_by_order(&self.db, event.data.order_id).await?;
        let Some((key, refund)) = payment.and_then(|payment| payment.refund_request()) else { return Ok(None) };
        let response = self.gateway.refund(key, &refund).await;
        if let Err(GatewayError::Rejected(_)) = response {
            store::replace_refund_key(&self.db, refund.payment_id, key).await?;
        }
        response.map(|()| Some(refund)).map_err(classify)
    }

    async fn handle(
        &self,
        tx: &mut Transaction,
        _: &Received<OrderCancelled>,
        refund: &Option<Refund>,
    ) -> Result<(), HandlerError> {
        if let Some(Refund { payment_id, order_id, amount, currency, .. }) = refund.clone()
            && let Some(version) = store::mark_refunded(tx, payment_id).await?
        {
            tx.append(
                payment_id,
                version,
                &PaymentRefunded { payment_id, order_id, amount: Money { amount, currency } },
            )?;
        }
        Ok(())
    }
}

/// Without a final response the money may have moved, so the event is retried indefinitely.
fn classify(error: GatewayError) -> HandlerError {
    match error {
        GatewayError::Rejected(_) | GatewayError::AlreadyRefunded { .. } => HandlerError::Reject(error.to_string()),
        GatewayError::RetryAfter { delay, .. } => HandlerError::RetryAfter(delay, error.into()),
        GatewayError::Transient(_) => HandlerError::InDoubt(error.into()),
    }
}

/// Returns true if the charge was refunded for a cancellation. The gateway then knows that key and repeats its response.
async fn was_cancelled(gateway: &Gateway, charge: &Charge, charge_id: &str) -> Result<bool, HandlerError> {
    match gateway.refund(cancellation_key(charge_id), &charge.refund(charge_id.to_owned())).await {
        Ok(()) => Ok(true),
        Err(GatewayError::Rejected(_)) => Ok(false),
        Err(error) => Err(classify(error)),
    }
}

/// Validates the total before any gateway call.
fn chargeable<'de, D: Deserializer<'de>>(total: D) -> Result<Money, D::Error> {
    let total = Money::deserialize(total)?;
    if !(1..=MAX_AMOUNT).contains(&total.amount) {
        return Err(D::Error::custom(format_args!("amount must be from 1 to {MAX_AMOUNT}")));
    }
    if total.currency.len() != 3 || !total.currency.bytes().all(|letter| letter.is_ascii_uppercase()) {
        return Err(D::Error::custom("currency must be three capital letters"));
    }
    Ok(total)
}

/// The largest safe JSON integer, and the limit in `payments`.
const MAX_AMOUNT: i64 = (1 << 53) - 1;

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use outbox_core::Outcome;
    use outbox_core::testing::TestInbox;
    use test_support::contracts::assert_reads;
    use test_support::things::run;

    use super::*;

    async fn inbox() -> (PgPool, TestInbox, OrderCreated) {
        let db = PgPool::connect(&test_support::new_database("payments").await.unwrap()).await.unwrap();
        service_kit::migrate(&db, &sqlx::migrate!("../migrations/payment-service")).await.unwrap();
        let timeout = Duration::from_secs(30);
        let handlers = handlers(db.clone(), Gateway::new(None, timeout).unwrap(), &CallLimits::new(timeout, 1));
        let created = OrderCreated {
            order_id: Uuid::now_v7(),
            customer_id: None,
            total: Money { amount: 100, currency: "EUR".into() },
        };
        (db.clone(), TestInbox::new(db, handlers).await.unwrap(), created)
    }

    async fn event_types(db: &PgPool) -> Vec<String> {
        sqlx::query_scalar("SELECT event_type FROM outbox_events ORDER BY aggregate_sequence")
            .fetch_all(db)
            .await
            .unwrap()
    }

    #[tokio::test]
    async fn a_payment_is_refunded_once() {
        let (db, inbox, created) = inbox().await;
        let order_id = created.order_id;
        assert_eq!(inbox.deliver(order_id, 1, &created).await.unwrap(), Outcome::Applied);
        for sequence in [2, 3] {
            assert_eq!(
                inbox.deliver(order_id, sequence, &OrderCancelled { order_id }).await.unwrap(),
                Outcome::Applied
            );
        }
        assert_eq!(event_types(&db).await, ["PaymentCaptured", "PaymentRefunded"]);
    }

    #[tokio::test]
    async fn the_response_to_an_older_key_stores_no_payment() {
        let (db, inbox, created) = inbox().await;
        // As if the charge was refunded and retried by others during the call.
        let new_key = "CREATE FUNCTION new_key() RETURNS trigger LANGUAGE plpgsql AS
                           'BEGIN UPDATE charge_intents SET charge_key = gen_random_uuid(); RETURN NULL; END';
                       CREATE TRIGGER new_key AFTER INSERT ON charge_intents EXECUTE FUNCTION new_key()";
        run(&db, new_key).await;
        assert_eq!(inbox.deliver(created.order_id, 1, &created).await.unwrap(), Outcome::Parked);
        assert!(inbox.errors().await.unwrap()[0].contains("abandoned meanwhile"));
        assert!(event_types(&db).await.is_empty());
    }

    #[tokio::test]
    async fn a_collision_without_another_payment_is_retried() {
        let (db, inbox, created) = inbox().await;
        // The error that one of two instances can get when both insert the same intent.
        let collide = "CREATE FUNCTION collide() RETURNS trigger LANGUAGE plpgsql AS
                           $$ BEGIN RAISE unique_violation USING CONSTRAINT = 'charge_intents_one_per_order'; END $$;
                       CREATE TRIGGER collide BEFORE INSERT ON charge_intents EXECUTE FUNCTION collide()";
        run(&db, collide).await;
        assert_eq!(inbox.deliver(created.order_id, 1, &created).await.unwrap(), Outcome::Parked);
    }

    /// Another instance completes the intent between two statements, and a restore then removes its inbox record.
    #[tokio::test]
    async fn an_events_own_payment_is_not_a_second_payment() {
        let (db, inbox, created) = inbox().await;
        inbox.deliver(created.order_id, 1, &created).await.unwrap();
        let race = "TRUNCATE processed_events, inbox_sequences;
                    CREATE FUNCTION skip() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NULL; END';
                    CREATE TRIGGER skip BEFORE INSERT ON charge_intents FOR EACH ROW EXECUTE FUNCTION skip()";
        run(&db, race).await;
        assert_eq!(inbox.deliver(created.order_id, 1, &created).await.unwrap(), Outcome::Parked);
    }

    #[tokio::test]
    async fn the_charge_intent_commits_synchronously() {
        let (db, inbox, created) = inbox().await;
        run(&db, "ALTER TABLE charge_intents ADD CHECK (current_setting('synchronous_commit') <> 'off')").await;
        assert_eq!(inbox.deliver(created.order_id, 1, &created).await.unwrap(), Outcome::Applied);
    }

    #[test]
    fn every_valid_payload_deserializes() {
        assert_reads::<OrderCreated>(&stream());
        assert_reads::<OrderCancelled>(&stream());
    }
}
