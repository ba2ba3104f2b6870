#![doc = include_str!("../README.md")]

// The main path, which every event takes. The application appends an `event` to the `outbox`, the
// `relay` publishes the event, and the `consumer` of another service gives the event to a
// `handler`. `runtime` runs the relay and the consumers as background tasks.
pub mod consumer;
mod event;
mod handler;
mod outbox;
pub mod relay;
mod runtime;

// The foundations of the main path: settings, access to PostgreSQL and NATS, and telemetry.
pub mod config;
pub mod db;
pub mod nats;
pub mod telemetry;
mod util;

// You can read the main path without these modules. Two of them run in the background all the same,
// because `Runtime` starts them: `recovery` deals with data that the database or the broker has
// lost, and `retention` deletes old rows.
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

pub use crate::consumer::database_epoch::EarlierCalls;
pub use crate::consumer::handlers::Handlers;
pub use crate::consumer::limits::CallLimits;
pub use crate::consumer::step::Outcome;
pub use crate::consumer::subscription::{Progress, Start, Subscription};
pub use crate::db::WriteRefusal;
pub use crate::db::migrate::migrate;
pub use crate::db::preflight::SetupError;
pub use crate::event::{AggregateId, DomainEvent, Envelope, EventContext, StreamSpec};
pub use crate::handler::{BoxError, ExternalHandler, Handler, HandlerError, Received};
pub use crate::nats::broker::Broker;
pub use crate::outbox::{Error, Outbox, Transaction, append, append_next};
pub use crate::recovery::repair::{LossScope, Repairer};
pub use crate::runtime::{Runtime, RuntimeConfig};
pub use crate::util::wakeup::Wakeup;
