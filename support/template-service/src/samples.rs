//! Handlers for the events of sample-service.

use outbox_core::{
    DomainEvent, Handler, HandlerError, Handlers, Received, Start, StreamSpec, Subscription,
    Transaction,
};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::{SERVICE, parcel};

/// Subscribes to the stream of sample-service.
pub fn subscription() -> Subscription {
    let stream = StreamSpec::new("samples", "/sample-service");
    Subscription::new(stream, SERVICE).starting_at(Start::Beginning)
}

/// One handler for each event type. A handler that calls another system is an `ExternalHandler`,
/// registered with `on_external`.
pub fn handlers() -> Handlers {
    Handlers::new()
        // dev: for each consumed event
        .on::<SampleTaken>(SamplesHandler)
    // dev: end
}

struct SamplesHandler;

// dev: for each consumed event
/// This service's view of the event: keep only the fields that it reads.
#[derive(Debug, Serialize, Deserialize)]
#[allow(missing_docs)]
pub struct SampleTaken {
    // dev: for each field
    pub sample_id: uuid::Uuid,
    // dev: end
}

impl DomainEvent for SampleTaken {
    const AGGREGATE: &'static str = "sample";
    const TYPE: &'static str = "SampleTaken";
    const VERSION: u32 = 1;
}

impl Handler<SampleTaken> for SamplesHandler {
    async fn handle(
        &self,
        tx: &mut Transaction,
        event: &Received<SampleTaken>,
    ) -> Result<(), HandlerError> {
        // Replace this. It creates one parcel for each aggregate, and counts the aggregate's events.
        let id = id_for(&event.envelope.aggregate.key);
        parcel::create(tx, id, None).await?;
        parcel::count_event(tx, id).await?;
        Ok(())
    }
}

// dev: end
// dev: for each nested type
/// A part of the events above.
#[derive(Debug, Serialize, Deserialize)]
#[allow(missing_docs)]
pub struct SamplePart {
    // dev: for each field
    pub sample_id: uuid::Uuid,
    // dev: end
}

// dev: end
/// Derive ids from the event, never at random: after a restore a handler runs again, and must
/// repeat the same change.
fn id_for(key: &str) -> Uuid {
    key.parse()
        .unwrap_or_else(|_| Uuid::new_v5(&Uuid::NAMESPACE_OID, key.as_bytes()))
}
