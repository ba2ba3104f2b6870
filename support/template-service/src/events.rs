// dev: if it publishes
//! The events of template-service. Their contracts are in `docs/contracts`.

use outbox_core::StreamSpec;

/// The service's own stream.
pub fn stream() -> StreamSpec {
    StreamSpec::new("parcels", "/template-service")
}

// dev: for each published event
/// The event "parcel packed".
#[derive(Debug, Clone, serde::Serialize, utoipa::ToSchema)]
#[allow(missing_docs)]
pub struct ParcelPacked {
    pub parcel_id: uuid::Uuid,
}

impl outbox_core::DomainEvent for ParcelPacked {
    const AGGREGATE: &'static str = "parcel";
    const TYPE: &'static str = "ParcelPacked";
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
            // dev: for each published event
            Event::of(&ParcelPacked { parcel_id }),
            // dev: end
        ];
        assert_document(&stream(), events);
    }
}
// dev: end
