#![allow(
    dead_code,
    reason = "most of these structs only have a schema, or are only deserialised"
)]

mod changes;
mod consumer;
mod producer;

use outbox_core::{DomainEvent, StreamSpec};
use serde::{Deserialize, Serialize};
use serde_json::json;
use utoipa::ToSchema;

use super::{Event, document};
use crate::catalog::Contract;

/// Makes each struct an event of a parcel, with this `TYPE` and `VERSION`.
macro_rules! events {
    ($kind:literal $version:literal: $($event:ty),*) => {$(
        impl outbox_core::DomainEvent for $event {
            const AGGREGATE: &'static str = "parcel";
            const TYPE: &'static str = $kind;
            const VERSION: u32 = $version;
        }
    )*};
}
use events;

fn stream() -> StreamSpec {
    StreamSpec {
        name: "PARCELS".into(),
        subject_prefix: "parcels".into(),
        source: "/test".into(),
    }
}

#[derive(Serialize, Deserialize, ToSchema)]
struct Address {
    lines: Vec<String>,
}

#[derive(Serialize, Deserialize, ToSchema)]
enum Speed {
    Standard,
    Express,
}

/// Version 2 of the template's event, whose version 1 has a golden file.
#[derive(Serialize, Deserialize, ToSchema)]
struct Packed {
    is_gift: bool,
    kilograms: f64,
    speed: Speed,
    address: Option<Address>,
}

events!("ParcelPacked" 2: Packed);

fn packed() -> Packed {
    Packed {
        is_gift: true,
        kilograms: 0.5,
        speed: Speed::Standard,
        address: Some(Address {
            lines: vec!["1 Main Street".to_owned()],
        }),
    }
}

/// An event whose golden file has the same values as its example.
fn event<E: Serialize + DomainEvent + ToSchema>(example: &E) -> Event {
    Event::with_golden(example, json!(example))
}

fn contract_of(events: &[Event]) -> Contract {
    Contract::parse(document::of(&stream(), events)).unwrap()
}
