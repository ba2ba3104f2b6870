//! The events of order-service as payment-service reads them, and their effect on payments.

use outbox_core::{
    BatchHandler, Envelope, HandlerError, Incoming, StreamSpec, WireError, timeout_error, with_db_timeout,
    with_second_try,
};
use serde::de::Error;
use serde::{Deserialize, Deserializer};
use service_kit::Together;
use sqlx::{PgPool, PgTransaction};
use uuid::Uuid;

use crate::events::Money;
use crate::gateway::{Charge, ChargeOutcome, Gateway, GatewayError};
use crate::payment::{self, NewPayment, StoreError, cancellation_key};
use crate::unsettled::{self, ChargeError, NewCharge};

/// The stream to which order-service publishes its events.
pub fn stream() -> StreamSpec {
    StreamSpec { name: "ORDERS".to_owned(), subject_prefix: "orders".to_owned(), source: "/order-service".to_owned() }
}

/// The events that matter to a payment, with the fields that matter.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum OrderEvent {
    Created(Created),
    Cancelled(Cancelled),
}

#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct Created {
    pub order_id: Uuid,
    #[serde(deserialize_with = "chargeable")]
    pub total: Money,
}

/// Refuses an amount that no payment can have, before the gateway is asked for it.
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

/// The largest integer that every JSON reader keeps exact. The table `payments` has the same limit.
const MAX_AMOUNT: i64 = (1 << 53) - 1;

#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct Cancelled {
    pub order_id: Uuid,
}

impl OrderEvent {
    /// Reads an event. `None` for a type that means nothing to a payment.
    ///
    /// # Errors
    /// [`WireError`] for an unknown version, or for a payload that does not match its type and version.
    pub fn read(envelope: &Envelope) -> Result<Option<Self>, WireError> {
        match envelope.event_type.as_str() {
            "OrderCreated" => envelope.payload(1).map(Self::Created).map(Some),
            "OrderCancelled" => envelope.payload(1).map(Self::Cancelled).map(Some),
            _ => Ok(None),
        }
    }
}

/// What the gateway did for an event, before the transaction.
#[derive(Debug)]
pub enum Prepared {
    /// The answer to the charge with this idempotency key.
    ChargeOutcome(Uuid, ChargeOutcome),
    Refunded,
    NothingToRefund,
}

/// Gives orders their effect on payments.
#[derive(Debug)]
pub struct Orders {
    db: PgPool,
    gateway: Gateway,
    charges: Together<NewCharge, Result<Uuid, ChargeError>>,
}

impl Orders {
    /// A handler that finds payments in `db` and moves money through `gateway`.
    pub fn new(db: PgPool, gateway: Gateway) -> Self {
        Self { db, gateway, charges: Together::default() }
    }

    /// Did the gateway return the money of this charge because the order was cancelled? Then it knows the key, and repeats its
    /// answer. Otherwise it rejects the key, because no money is left to return.
    async fn was_cancelled(&self, charge: &Charge, charge_id: &str) -> Result<bool, HandlerError> {
        match self.gateway.refund(cancellation_key(charge_id), &charge.refund(charge_id.to_owned())).await {
            Ok(()) => Ok(true),
            Err(GatewayError::Rejected(_)) => Ok(false),
            Err(error) => Err(refusal(error)),
        }
    }
}

impl BatchHandler for Orders {
    type Event = OrderEvent;
    type Prepared = Prepared;

    fn decode(&self, envelope: &Envelope) -> Result<Option<OrderEvent>, WireError> {
        OrderEvent::read(envelope)
    }

    /// Asks the gateway to charge or refund. A retry sends the same idempotency key, so that the money moves once. It sends
    /// a new key only after the gateway has rejected this one, or has refunded its charge.
    async fn prepare(&self, envelope: &Envelope, event: &OrderEvent) -> Result<Prepared, HandlerError> {
        match event {
            OrderEvent::Created(Created { order_id, total }) => {
                let Money { amount, currency } = total.clone();
                let charge = Charge { payment_id: envelope.id, order_id: *order_id, amount, currency };
                let recording = |charges| unsettled::record(&self.db, charges);
                let recorded = self.charges.run((charge.clone(), envelope.aggregate), recording).await;
                let key = recorded.unwrap_or_else(|| Err(timeout_error().into())).map_err(no_charge)?;
                let mut answer = self.gateway.charge(key, &charge).await;
                // After a restored backup, the service asks for charges that it no longer knows.
                if let Err(GatewayError::AlreadyRefunded { charge_id }) = &answer
                    && self.was_cancelled(&charge, charge_id).await?
                {
                    // The payment comes back, and its cancellation follows.
                    answer = Ok(ChargeOutcome::Captured { charge_id: charge_id.clone() });
                }
                if answer.as_ref().is_err_and(GatewayError::is_final) {
                    with_db_timeout(unsettled::close(&self.db, charge.payment_id, key)).await?;
                }
                answer.map(|charged| Prepared::ChargeOutcome(key, charged)).map_err(refusal)
            }
            OrderEvent::Cancelled(Cancelled { order_id }) => {
                let payment = with_second_try(|| payment::find_by_order(&self.db, *order_id)).await?;
                let Some((key, refund)) = payment.and_then(|payment| payment.refund_request()) else {
                    return Ok(Prepared::NothingToRefund);
                };
                let answer = self.gateway.refund(key, &refund).await;
                if let Err(GatewayError::Rejected(_)) = answer {
                    with_db_timeout(payment::replace_refund_key(&self.db, refund.payment_id, key, envelope.id)).await?;
                }
                answer.map_err(refusal)?;
                Ok(Prepared::Refunded)
            }
        }
    }

    async fn apply(
        &self,
        tx: &mut PgTransaction<'_>,
        events: &[Incoming<'_, OrderEvent, Prepared>],
    ) -> Result<(), HandlerError> {
        let (mut new, mut refunds) = (Vec::new(), Vec::new());
        for Incoming { envelope, event, prepared } in events {
            let context = &envelope.context;
            match (event, prepared) {
                (OrderEvent::Created(Created { order_id, total }), Prepared::ChargeOutcome(key, charged)) => {
                    let answer = (*key, charged.clone());
                    new.push(NewPayment::new(envelope.id, *order_id, total.clone(), answer, context));
                }
                (OrderEvent::Cancelled(Cancelled { order_id }), Prepared::Refunded) => {
                    refunds.push((*order_id, context));
                }
                _ => {}
            }
        }
        payment::store_new(tx, &mut new).await.map_err(refusal_to_store)?;

        let order_ids: Vec<Uuid> = refunds.iter().map(|(order_id, _)| *order_id).collect();
        let mut refunded = payment::lock_by_orders(tx, &order_ids).await?;
        for (order_id, context) in refunds {
            let of_order = refunded.iter_mut().filter(|payment| payment.order_id() == order_id);
            of_order.for_each(|payment| payment.refund(context));
        }
        payment::store(tx, &mut refunded).await.map_err(refusal_to_store)
    }
}

fn refusal_to_store(error: StoreError) -> HandlerError {
    match error {
        StoreError::SecondPayment => HandlerError::Reject(error.to_string()),
        StoreError::Refused | StoreError::Database(_) | StoreError::Append(_) => error.into(),
    }
}

fn no_charge(error: ChargeError) -> HandlerError {
    match error {
        ChargeError::SecondPayment | ChargeError::BeingRefunded => HandlerError::Reject(error.to_string()),
        ChargeError::Database(_) => error.into(),
    }
}

fn refusal(error: GatewayError) -> HandlerError {
    if error.is_final() { HandlerError::Reject(error.to_string()) } else { HandlerError::Undecided(error.into()) }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use outbox_core::{AggregateSequence, EventContext};
    use serde_json::{Value, json};
    use uuid::uuid;

    use super::*;

    const CREATED: &str = include_str!("../../docs/contracts/OrderCreated.v1.json");
    const CANCELLED: &str = include_str!("../../docs/contracts/OrderCancelled.v1.json");

    const GOLDEN: [(&str, &str); 2] = [("OrderCreated", CREATED), ("OrderCancelled", CANCELLED)];

    /// Events of order-service that do not matter to a payment.
    const PASSED_OVER: [(&str, &str); 3] = [
        ("OrderPaid", include_str!("../../docs/contracts/OrderPaid.v1.json")),
        ("OrderDeclined", include_str!("../../docs/contracts/OrderDeclined.v1.json")),
        ("OrderRefunded", include_str!("../../docs/contracts/OrderRefunded.v1.json")),
    ];

    fn envelope(event_type: &str, version: u32, payload: impl Into<Vec<u8>>) -> Envelope {
        Envelope {
            id: Uuid::now_v7(),
            source: "/order-service".to_owned(),
            event_type: event_type.to_owned(),
            version,
            aggregate_type: "order".to_owned(),
            aggregate: AggregateSequence { id: Uuid::now_v7(), sequence: 1 },
            time: String::new(),
            context: EventContext::new("test"),
            payload: payload.into().into(),
        }
    }

    fn read(event_type: &str, payload: &str) -> Result<Option<OrderEvent>, WireError> {
        OrderEvent::read(&envelope(event_type, 1, payload))
    }

    #[tokio::test]
    async fn two_events_for_one_payment_store_the_last_state_and_both_events() {
        let db = PgPool::connect(&test_support::new_database("payments").await.unwrap()).await.unwrap();
        service_kit::migrate(&db, &sqlx::migrate!("../migrations/payment-service")).await.unwrap();
        let (created, cancelled) = (envelope("OrderCreated", 1, CREATED), envelope("OrderCancelled", 1, CANCELLED));
        let read = |envelope| OrderEvent::read(envelope).unwrap().unwrap();
        let (creation, cancellation) = (read(&created), read(&cancelled));
        let charged = Prepared::ChargeOutcome(created.id, ChargeOutcome::Captured { charge_id: "charge".to_owned() });
        let refund = || Incoming { envelope: &cancelled, event: &cancellation, prepared: &Prepared::Refunded };
        let batch = [Incoming { envelope: &created, event: &creation, prepared: &charged }, refund(), refund()];

        let gateway = Gateway::new(None, Duration::ZERO).unwrap();
        let mut tx = db.begin().await.unwrap();
        Orders::new(db.clone(), gateway).apply(&mut tx, &batch).await.unwrap();
        tx.commit().await.unwrap();

        let payment = json!(payment::find(&db, created.id).await.unwrap().unwrap());
        assert_eq!((&payment["status"], &payment["version"]), (&json!("refunded"), &json!(2)));
        let events = "SELECT event_type, aggregate_sequence FROM outbox_events WHERE aggregate_id = $1
                      ORDER BY aggregate_sequence";
        let events: Vec<(String, i64)> = sqlx::query_as(events).bind(created.id).fetch_all(&db).await.unwrap();
        assert_eq!(events, [("PaymentCaptured".to_owned(), 1), ("PaymentRefunded".to_owned(), 2)]);
    }

    #[tokio::test]
    async fn an_answer_to_an_older_charge_stores_no_payment() {
        let db = PgPool::connect(&test_support::new_database("payments").await.unwrap()).await.unwrap();
        service_kit::migrate(&db, &sqlx::migrate!("../migrations/payment-service")).await.unwrap();
        let created = envelope("OrderCreated", 1, CREATED);
        let event = OrderEvent::read(&created).unwrap().unwrap();
        let orders = Orders::new(db.clone(), Gateway::new(None, Duration::ZERO).unwrap());
        let Prepared::ChargeOutcome(key, charged) = orders.prepare(&created, &event).await.unwrap() else { panic!() };
        // Meanwhile another instance has given up, the money went back, and an operator has retried the event.
        unsettled::close(&db, created.id, key).await.unwrap();
        orders.prepare(&created, &event).await.unwrap();

        let prepared = Prepared::ChargeOutcome(key, charged);
        let mut tx = db.begin().await.unwrap();
        let applied =
            orders.apply(&mut tx, &[Incoming { envelope: &created, event: &event, prepared: &prepared }]).await;
        assert!(matches!(applied, Err(HandlerError::Retry(_))), "{applied:?}");
    }

    #[test]
    fn the_events_of_order_service_are_understood() {
        let order_id = uuid!("0199c0de-0000-7000-8000-000000000001");
        let total = Money { amount: 12500, currency: "EUR".to_owned() };
        assert_eq!(read("OrderCreated", CREATED), Ok(Some(OrderEvent::Created(Created { order_id, total }))));
        assert_eq!(read("OrderCancelled", CANCELLED), Ok(Some(OrderEvent::Cancelled(Cancelled { order_id }))));
    }

    #[test]
    fn fields_that_are_not_known_are_not_read() {
        for (event_type, golden) in GOLDEN {
            let mut payload: Value = serde_json::from_str(golden).unwrap();
            payload["from_the_future"] = json!({"nested": [1, 2, 3]});
            assert_eq!(read(event_type, &payload.to_string()), read(event_type, golden));
        }
    }

    #[test]
    fn every_payload_that_the_contract_allows_is_read() {
        for (event_type, _) in GOLDEN {
            for payload in test_support::contracts::valid_payloads(&stream(), event_type) {
                let event = read(event_type, &payload.to_string());
                assert!(matches!(event, Ok(Some(_))), "{event_type} {payload}: {event:?}");
            }
        }
    }

    #[test]
    fn a_version_that_is_not_known_is_refused_and_not_guessed() {
        for (event_type, golden) in GOLDEN {
            let refused = OrderEvent::read(&envelope(event_type, 2, golden));
            assert_eq!(refused, Err(WireError::UnknownVersion { event_type: event_type.to_owned(), version: 2 }));
        }
    }

    #[test]
    fn a_payload_without_what_its_type_promises_is_refused() {
        for (event_type, _) in GOLDEN {
            for payload in ["", "{}", "[]", r#"{"order_id": 7, "total": {"amount": "1", "currency": "EUR"}}"#] {
                assert!(matches!(read(event_type, payload), Err(WireError::Payload { .. })), "{event_type}: {payload}");
            }
        }
    }

    #[test]
    fn a_type_that_means_nothing_here_is_passed_over_in_any_version() {
        for (event_type, golden) in PASSED_OVER {
            assert_eq!(read(event_type, golden), Ok(None));
            assert_eq!(OrderEvent::read(&envelope(event_type, 7, golden)), Ok(None));
        }
    }
}
