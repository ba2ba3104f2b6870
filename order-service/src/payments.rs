//! The events of payment-service as order-service reads them, and their effect on orders.

use outbox_core::{BatchHandler, Envelope, EventContext, HandlerError, Incoming, StreamSpec, WireError};
use serde::Deserialize;
use sqlx::PgTransaction;
use uuid::Uuid;

use crate::order::{self, Order};

/// The stream to which payment-service publishes its events.
pub fn stream() -> StreamSpec {
    StreamSpec {
        name: "PAYMENTS".to_owned(),
        subject_prefix: "payments".to_owned(),
        source: "/payment-service".to_owned(),
    }
}

/// The events that matter to an order, with the fields that matter.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PaymentEvent {
    Captured(Captured),
    Declined(Declined),
    Refunded(Refunded),
}

#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct Captured {
    pub payment_id: Uuid,
    pub order_id: Uuid,
}

#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct Declined {
    pub payment_id: Uuid,
    pub order_id: Uuid,
    pub reason: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct Refunded {
    pub payment_id: Uuid,
    pub order_id: Uuid,
}

impl PaymentEvent {
    /// Reads an event. `None` for a type that means nothing to an order.
    ///
    /// # Errors
    /// [`WireError`] for an unknown version, or for a payload that does not match its type and version.
    pub fn read(envelope: &Envelope) -> Result<Option<Self>, WireError> {
        match envelope.event_type.as_str() {
            "PaymentCaptured" => envelope.payload(1).map(Self::Captured).map(Some),
            "PaymentDeclined" => envelope.payload(1).map(Self::Declined).map(Some),
            "PaymentRefunded" => envelope.payload(1).map(Self::Refunded).map(Some),
            _ => Ok(None),
        }
    }

    fn order_id(&self) -> Uuid {
        match self {
            Self::Captured(event) => event.order_id,
            Self::Declined(event) => event.order_id,
            Self::Refunded(event) => event.order_id,
        }
    }

    fn change(&self, order: &mut Order, context: &EventContext) {
        match self {
            Self::Captured(event) => order.pay(event.payment_id, context),
            Self::Declined(event) => order.decline(event.payment_id, &event.reason, context),
            Self::Refunded(event) => order.refund(event.payment_id, context),
        }
    }
}

/// Gives payments their effect on orders.
#[derive(Debug)]
pub struct Payments;

impl BatchHandler for Payments {
    type Event = PaymentEvent;
    type Prepared = ();

    fn decode(&self, envelope: &Envelope) -> Result<Option<PaymentEvent>, WireError> {
        PaymentEvent::read(envelope)
    }

    async fn prepare(&self, _: &Envelope, _: &PaymentEvent) -> Result<(), HandlerError> {
        Ok(())
    }

    /// Three statements for any number of payments.
    async fn apply(
        &self,
        tx: &mut PgTransaction<'_>,
        payments: &[Incoming<'_, PaymentEvent, ()>],
    ) -> Result<(), HandlerError> {
        let ids: Vec<Uuid> = payments.iter().map(|payment| payment.event.order_id()).collect();
        let mut orders = order::lock(tx, &ids).await?;
        for Incoming { envelope, event, .. } in payments {
            let id = event.order_id();
            match orders.iter_mut().find(|order| order.id() == id) {
                Some(order) => event.change(order, &envelope.context),
                None => return Err(HandlerError::Reject(format!("there is no order {id}"))),
            }
        }
        Ok(order::store(tx, &mut orders).await?)
    }
}

#[cfg(test)]
mod tests {
    use outbox_core::AggregateSequence;
    use serde_json::{Value, json};
    use uuid::uuid;

    use super::*;

    const CAPTURED: &str = include_str!("../../docs/contracts/PaymentCaptured.v1.json");
    const DECLINED: &str = include_str!("../../docs/contracts/PaymentDeclined.v1.json");
    const REFUNDED: &str = include_str!("../../docs/contracts/PaymentRefunded.v1.json");

    const GOLDEN: [(&str, &str); 3] =
        [("PaymentCaptured", CAPTURED), ("PaymentDeclined", DECLINED), ("PaymentRefunded", REFUNDED)];

    fn envelope(event_type: &str, version: u32, payload: impl Into<Vec<u8>>) -> Envelope {
        Envelope {
            id: Uuid::now_v7(),
            source: "/payment-service".to_owned(),
            event_type: event_type.to_owned(),
            version,
            aggregate_type: "payment".to_owned(),
            aggregate: AggregateSequence { id: Uuid::now_v7(), sequence: 1 },
            time: String::new(),
            context: EventContext::new("test"),
            payload: payload.into().into(),
        }
    }

    fn read(event_type: &str, payload: &str) -> Result<Option<PaymentEvent>, WireError> {
        PaymentEvent::read(&envelope(event_type, 1, payload))
    }

    #[test]
    fn the_events_of_payment_service_are_understood() {
        let order_id = uuid!("0199c0de-0000-7000-8000-000000000001");
        let payment_id = uuid!("0199c0de-0000-7000-8000-000000000003");
        let captured = PaymentEvent::Captured(Captured { payment_id, order_id });
        assert_eq!(read("PaymentCaptured", CAPTURED), Ok(Some(captured)));
        let reason = "insufficient_funds".to_owned();
        let declined = PaymentEvent::Declined(Declined { payment_id, order_id, reason });
        assert_eq!(read("PaymentDeclined", DECLINED), Ok(Some(declined)));
        let refunded = PaymentEvent::Refunded(Refunded { payment_id, order_id });
        assert_eq!(read("PaymentRefunded", REFUNDED), Ok(Some(refunded)));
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
            let refused = PaymentEvent::read(&envelope(event_type, 2, golden));
            assert_eq!(refused, Err(WireError::UnknownVersion { event_type: event_type.to_owned(), version: 2 }));
        }
    }

    #[test]
    fn a_payload_without_what_its_type_promises_is_refused() {
        for (event_type, _) in GOLDEN {
            for payload in ["", "{}", "[]", r#"{"payment_id": 7, "order_id": 8, "reason": 9}"#] {
                assert!(matches!(read(event_type, payload), Err(WireError::Payload { .. })), "{event_type}: {payload}");
            }
        }
    }

    #[test]
    fn a_type_that_means_nothing_here_is_passed_over_in_any_version() {
        assert_eq!(read("PaymentDisputed", "not even JSON"), Ok(None));
        assert_eq!(PaymentEvent::read(&envelope("PaymentDisputed", 7, "{}")), Ok(None));
    }
}
