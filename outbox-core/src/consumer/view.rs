//! What the contract tests need to know about the struct into which a handler reads its event.

use std::fmt;

use serde::de::DeserializeOwned;

use crate::event::DomainEvent;

/// A handler's struct for its event, without the struct's type.
pub struct View {
    /// `DomainEvent::AGGREGATE`.
    pub aggregate_type: &'static str,
    /// `DomainEvent::TYPE`.
    pub event_type: &'static str,
    /// `DomainEvent::VERSION`.
    pub version: u32,
    /// Fails if the struct cannot be deserialised from this payload.
    pub read: Read,
}

impl View {
    /// Describes the struct `E`.
    pub fn of<E: DomainEvent + DeserializeOwned>() -> Self {
        Self {
            aggregate_type: E::AGGREGATE,
            event_type: E::TYPE,
            version: E::VERSION,
            read: |payload| serde_json::from_slice::<E>(payload).map(drop),
        }
    }
}

impl fmt::Debug for View {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("View")
            .field("event_type", &self.event_type)
            .field("version", &self.version)
            .finish_non_exhaustive()
    }
}

type Read = fn(&[u8]) -> serde_json::Result<()>;
