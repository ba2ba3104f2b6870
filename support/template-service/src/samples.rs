//! The events of sample-service that matter here, and their effect.

use outbox_core::{Envelope, EventHandler, HandlerError, StreamSpec, Subscription, WireError};
use serde::Deserialize;
use sqlx::PgTransaction;

use crate::{SERVICE, parcel};

/// What the service reads: the stream to which sample-service publishes its events.
pub fn subscription() -> Subscription {
    let (name, prefix, source) = ("SAMPLES", "samples", "/sample-service");
    let stream = StreamSpec { name: name.to_owned(), subject_prefix: prefix.to_owned(), source: source.to_owned() };
    Subscription::new(stream, SERVICE)
}

/// An event, with the fields that matter.
#[derive(Debug, Clone, PartialEq, Eq)]
#[allow(missing_docs)]
pub enum Event {
    // dev: for each consumed event
    Taken(Taken),
    // dev: end
}

// dev: for each consumed event
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[allow(missing_docs)]
pub struct Taken {
    // dev: for each field
    pub sample_id: uuid::Uuid,
    // dev: end
}

// dev: end
/// Creates a parcel for each of these events.
#[derive(Debug)]
pub struct Samples;

impl EventHandler for Samples {
    type Event = Event;

    fn decode(&self, envelope: &Envelope) -> Result<Option<Event>, WireError> {
        match envelope.event_type.as_str() {
            // dev: for each consumed event
            "SampleTaken" => envelope.payload(1).map(Event::Taken).map(Some),
            // dev: end
            _ => Ok(None),
        }
    }

    async fn handle(&self, tx: &mut PgTransaction<'_>, envelope: &Envelope, event: &Event) -> Result<(), HandlerError> {
        // Replace this. It makes one parcel for each aggregate, so a second event of the same aggregate changes nothing.
        //
        // The parcel has the id of that aggregate. Rows of a second table need other ids, because consumers know an aggregate by
        // its id alone. Compute them from the event, as in Uuid::new_v5(&envelope.id, b"label"): after a restored backup this code
        // runs again, and with a random id the event would have a second effect.
        match event {
            // dev: for each consumed event
            Event::Taken(_) => parcel::create(tx, envelope.aggregate.id, &envelope.context).await?,
            // dev: end
        };
        Ok(())
    }
}
