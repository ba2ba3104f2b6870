#![doc = include_str!("../README.md")]

// The main path, in the order of an event: it is appended, relayed, and consumed by a handler.
pub mod consumer;
mod event;
mod handler;
mod outbox;
pub mod relay;
mod runtime;

// What the main path is built on.
pub mod config;
pub mod db;
pub mod nats;
pub mod telemetry;
mod util;

// Beside the main path. `Runtime` starts recovery and retention.
#[cfg(feature = "admin")]
pub mod admin;
#[cfg(feature = "cdc")]
pub mod cdc;
#[doc(hidden)]
pub mod internal;
pub mod recovery;
mod retention;
pub mod testing;
pub mod timeouts;

pub use crate::consumer::epoch::EarlierCalls;
pub use crate::consumer::inbox::Outcome;
pub use crate::consumer::limits::CallLimits;
pub use crate::consumer::registry::Handlers;
pub use crate::consumer::subscription::{Progress, Start, Subscription};
pub use crate::db::migrate::migrate;
pub use crate::db::preflight::SetupError;
pub use crate::event::{AggregateId, DomainEvent, Envelope, EventContext, StreamSpec};
pub use crate::handler::{BoxError, ExternalHandler, Handler, HandlerError, Received};
pub use crate::nats::broker::Broker;
pub use crate::outbox::{AppendError, Outbox, Transaction, append, append_next};
pub use crate::recovery::repair::{LossScope, Repairer};
pub use crate::runtime::{Runtime, RuntimeConfig};
