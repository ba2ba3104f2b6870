#![doc = include_str!("../README.md")]

// The main path: append, relay, consume.
mod consumer;
mod event;
mod handler;
mod outbox;
mod relay;
mod runtime;

// Shared infrastructure.
mod barrier;
mod batcher;
mod broker;
mod bulkhead;
mod config;
#[doc(hidden)]
pub mod crash;
mod database;
mod derived;
mod health;
mod incidents;
pub mod metric;
mod migrate;
mod schema;
mod source;
mod stream;
mod subject;
mod sync;
mod trace;
mod wakeup;
mod wire;

// Optional features. Relay and consumer import none of these.
pub mod admin;
#[cfg(feature = "cdc")]
pub mod cdc;
mod gauges;
pub mod recovery;
mod registration;
mod retention;
mod states;
pub mod testing;
pub mod timeouts;

pub use batcher::Batcher;
pub use broker::{Broker, BrokerError, REQUEST_TIMEOUT, StoredMessage, url_credentials};
pub use config::{Backoff, ConfigError, ConsumerConfig, RelayConfig, RetentionConfig, StreamConfig};
pub use consumer::{CallLimits, Consumer, ConsumerError, Handlers, Outcome, Start, Subscription};
pub use database::pooler::IS_DIRECT_SESSION;
pub use database::{DbErrorClass, interval, timeout_error, with_db_timeout};
pub use event::{AggregateId, DomainEvent, Envelope, EventContext, StreamSpec, WireMessage};
pub use gauges::Gauges;
pub use handler::{BoxError, ExternalHandler, Handler, HandlerError, Received};
pub use health::{Health, error_chain};
pub use migrate::{check_migrations, ensure_migrated, migrate, migrations, run_migrations};
pub use outbox::{AppendError, Outbox, Transaction, append, append_next};
pub use relay::stored::StoredEvent;
pub use relay::{BatchReport, Relay};
pub use retention::{Retention, Table};
pub use runtime::{RelayMode, Runtime, RuntimeConfig, Task};
pub use schema::{SetupError, preflight};
pub use source::{source, write_source};
pub use stream::{Ack, FailureKind, OutboxStream, PublishFailure};
pub use trace::{TRACE, TraceLink};
pub use wakeup::{Wakeup, forward_wakeups, notify_relays, receive_wakeups};
pub use wire::{EVENT_ID, MESSAGE_ID, WireError};
