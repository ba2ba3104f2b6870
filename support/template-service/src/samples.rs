//! The handlers for the events of sample-service.
//!
//! The library reads the stream, drops duplicates, sorts the events of each aggregate by their
//! sequence, and calls your handler with a transaction. An *aggregate* is the thing that an event
//! is about, such as one customer. The library may roll the transaction back and call your handler
//! again, so change nothing outside the transaction.

use outbox_core::{
    DomainEvent, Handler, HandlerError, Handlers, Received, Start, StreamSpec, Subscription,
    Transaction,
};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::{SERVICE, parcel};

/// Says which stream to read, under which name, and where to begin when the service first runs.
pub fn subscription() -> Subscription {
    let stream = StreamSpec {
        name: "SAMPLES".into(),
        subject_prefix: "samples".into(),
        source: "/sample-service".into(),
    };
    Subscription::new(stream, SERVICE).starting_at(Start::Beginning)
}

/// Registers one handler for each event type. If a handler must call another system, such as a mail
/// server, implement `ExternalHandler` and register the handler with `on_external`, so that the
/// call runs outside the transaction.
///
/// `ignoring` lists the types that this service does not need. An event of any other type waits
/// until a release handles it, and so do the later events of its aggregate.
pub fn handlers() -> Handlers {
    Handlers::new()
        // dev: for each consumed event
        .on::<SampleTaken>(SamplesHandler)
        // dev: end
        .ignoring(&[])
}

struct SamplesHandler;

// dev: for each consumed event
/// This service's own view of the event. Delete the fields that you do not read, so that a change
/// to those fields cannot break this service.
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
        // Replace these lines with your own logic. As an example, they create one parcel for each
        // aggregate of the producer, and count the events of that aggregate.
        let id = id_for(&event.envelope.aggregate.key);
        // If the event names a user, pass that user's id as the owner, who can then use the API.
        let owner_id = None;
        parcel::create(tx, id, owner_id, None).await?;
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
/// Derives an id from the key of the event's aggregate. A key that is a UUID is used unchanged, and
/// any other key, such as `ABC-1`, is hashed.
///
/// Never give a new row a random id in a handler. After a restore of the database, the handler runs
/// again and must repeat the same change, because other services may already know the first id.
fn id_for(key: &str) -> Uuid {
    key.parse()
        .unwrap_or_else(|_| Uuid::new_v5(&Uuid::NAMESPACE_OID, key.as_bytes()))
}
