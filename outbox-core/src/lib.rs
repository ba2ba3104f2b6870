#![doc = include_str!("../README.md")]

// What is marked `doc(hidden)` is public only for the other crates of this repository. Semantic
// versioning does not cover it.

// The main path, which every event takes. The application appends an `event` to the `outbox`, the
// `relay` publishes the event, and the `consumer` of another service gives the event to a
// `handler`. `runtime` runs the relay and the consumers as background tasks.
#[doc(hidden)]
pub mod consumer;
mod event;
mod handler;
mod outbox;
#[doc(hidden)]
pub mod relay;
mod runtime;

// The foundations of the main path: settings, access to PostgreSQL and NATS, and telemetry.
pub mod config;
#[doc(hidden)]
pub mod db;
#[doc(hidden)]
pub mod nats;
pub mod telemetry;
mod util;

// You can read the main path without these modules, because it imports them only in `runtime`, which starts
// them in the background: `recovery` deals with data that the database or the broker has lost,
// `retention` deletes old rows, `gauges` measures the backlog, and `rebuild` fills a projection again.
#[cfg(feature = "cdc")]
pub mod cdc;
mod gauges;
#[doc(hidden)]
pub mod internal;
mod rebuild;
#[doc(hidden)]
pub mod recovery;
mod retention;
pub mod testing;
pub mod timeouts;

pub use crate::consumer::handlers::Handlers;
pub use crate::consumer::limits::CallLimits;
pub use crate::consumer::step::Outcome;
pub use crate::consumer::subscription::{Progress, Start, Subscription};
pub use crate::db::database_epoch::EarlierCalls;
pub use crate::db::migrate::migrate;
pub use crate::db::preflight::SetupError;
pub use crate::db::{WriteRefusal, acquire, column, with_db_timeout};
pub use crate::event::{AggregateId, DomainEvent, Envelope, EventContext, StreamSpec};
pub use crate::handler::{BoxError, ExternalHandler, Handler, HandlerError, Received};
pub use crate::nats::broker::{Broker, BrokerError, url_credentials};
pub use crate::nats::wire::WireError;
pub use crate::outbox::group_commit::GroupCommit;
pub use crate::outbox::{Error, Outbox, Transaction, append, append_next};
pub use crate::recovery::repair::{LossScope, Repairer};
pub use crate::runtime::{Runtime, RuntimeConfig};
pub use crate::util::wakeup::Wakeup;
