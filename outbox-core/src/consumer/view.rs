//! What the contract tests need to know about the struct into which a handler reads its event.

mod probe;

use std::fmt;

use serde::de::DeserializeOwned;
use serde_json::Value;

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
    probe: probe::Run,
}

impl View {
    /// Describes the struct `E`.
    pub fn of<E: DomainEvent + DeserializeOwned>() -> Self {
        Self {
            aggregate_type: E::AGGREGATE,
            event_type: E::TYPE,
            version: E::VERSION,
            read: |payload| serde_json::from_slice::<E>(payload).map(drop),
            probe: |probe| drop(E::deserialize(probe)),
        }
    }

    /// The fields of the struct that reads the JSON object at `path`, each with all the names that
    /// it accepts. A step of the path is a field's name, a variant's name, a key that a map accepts,
    /// or any value for the items of a list.
    ///
    /// The result is empty if no struct reads that object. It is also empty for `#[serde(flatten)]`
    /// and for an enum with `tag` or `untagged`, because serde does not reveal their names.
    pub fn fields_at(&self, path: &[Value]) -> Vec<Vec<&'static str>> {
        probe::fields_at(self.probe, path)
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
