//! Derived event ids, which let a handler run again after a restore without publishing a change
//! twice.
//!
//! With random ids:
//!
//! 1. The handler of `PaymentCaptured` appends `OrderPaid`, and the relay publishes it.
//! 2. A restore loses that transaction. The reconciler delivers `PaymentCaptured` again.
//! 3. The handler appends a second `OrderPaid` with another id, and every consumer reports a
//!    conflict.
//!
//! So the id of an event that a handler appends is a function of the consumed event. In step 3 the
//! outbox already has that id, because the reconciler has backfilled it from the stream. The
//! handler repeats only the change of its row.

use uuid::{Builder, Uuid, Version};

use crate::event::AggregateId;

/// The bytes of a UUIDv7 that hold its timestamp.
const TIMESTAMP_BYTES: usize = 6;

/// A hash of `parent` and `name` with the timestamp of `parent`, so that inserts stay at the end of
/// their index.
pub(crate) fn derive_id(parent: Uuid, name: &str) -> Uuid {
    let mut id = Uuid::new_v5(&parent, name.as_bytes()).into_bytes();
    id[..TIMESTAMP_BYTES].copy_from_slice(&parent.as_bytes()[..TIMESTAMP_BYTES]);
    Builder::from_bytes(id)
        .with_version(Version::SortRand)
        .into_uuid()
}

pub(crate) fn event_id(
    seed: Uuid,
    event_type: &str,
    aggregate: &AggregateId,
    sequence: i64,
) -> Uuid {
    derive_id(
        seed,
        &format!(
            "{event_type}\n{}\n{}\n{sequence}",
            aggregate.kind, aggregate.key
        ),
    )
}

/// The lowest and the highest id that can be derived from `parent`.
pub fn derived_id_range(parent: Uuid) -> (Uuid, Uuid) {
    let padded = |fill| {
        std::array::from_fn(|n| {
            if n < TIMESTAMP_BYTES {
                parent.as_bytes()[n]
            } else {
                fill
            }
        })
    };
    (
        Uuid::from_bytes(padded(0)),
        Uuid::from_bytes(padded(u8::MAX)),
    )
}
