// dev: if it publishes
//! The events that template-service publishes.
//!
//! Other services depend on the JSON of these structs, so each event has a contract in
//! `docs/contracts`. The test at the end of this file fails if a struct no longer matches its
//! contract.

use outbox_core::StreamSpec;

/// The stream to which the relay publishes the events of this service.
pub fn stream() -> StreamSpec {
    StreamSpec {
        name: "PARCELS".into(),
        subject_prefix: "parcels".into(),
        source: "/template-service".into(),
    }
}

// dev: for each published event
/// The event "parcel packed".
#[derive(Debug, Clone, PartialEq, serde::Serialize, serde::Deserialize, utoipa::ToSchema)]
#[allow(missing_docs)]
pub struct ParcelPacked {
    pub parcel_id: uuid::Uuid,
}

impl outbox_core::DomainEvent for ParcelPacked {
    const AGGREGATE: &'static str = "parcel";
    const TYPE: &'static str = "ParcelPacked";
}

// dev: end
// dev: only in the template
/// The event "parcel shipped".
#[derive(Debug, Clone, PartialEq, serde::Serialize, serde::Deserialize, utoipa::ToSchema)]
#[allow(missing_docs)]
pub struct ParcelShipped {
    pub parcel_id: uuid::Uuid,
}

impl outbox_core::DomainEvent for ParcelShipped {
    const AGGREGATE: &'static str = "parcel";
    const TYPE: &'static str = "ParcelShipped";
}

// dev: end
#[cfg(test)]
mod tests {
    use test_support::contracts::{Event, assert_document};

    use super::*;

    #[test]
    fn events_match_the_contract() {
        let parcel_id = uuid::uuid!("0199c0de-0000-7000-8000-000000000001");
        let events: &[Event] = &[
            Event::of(&ParcelPacked { parcel_id }),
            // dev: for each action
            Event::of(&ParcelShipped { parcel_id }),
            // dev: end
        ];
        assert_document(&stream(), events);
    }
}
// dev: end
