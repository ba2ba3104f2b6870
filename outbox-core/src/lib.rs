#![doc = include_str!("../README.md")]

mod append;
mod broker;
mod config;
mod consumer;
#[doc(hidden)]
pub mod crash;
mod database;
mod event;
mod handler;
mod health;
mod losses;
pub mod measure;
mod recall;
mod relay;
mod stream;
mod trace;
mod wakeup;
mod wire;

pub use append::{AppendError, NewEvent, PendingEvents, append, append_pending};
pub use broker::{Broker, BrokerError, REQUEST_TIMEOUT, servers};
pub use config::{Backoff, ConfigError, ConsumerConfig, RelayConfig, RetentionConfig, StreamConfig};
pub use consumer::{Consumer, ConsumerError, Delivery, Subscription, write_subscriptions};
pub use database::{Fault, interval, migrations, timeout_error, with_db_timeout, with_second_try};
pub use event::{AggregateSequence, DomainEvent, Envelope, EventContext, StreamPosition, StreamSpec, WireMessage};
pub use handler::{BatchHandler, EventHandler, HandlerError, Incoming};
pub use health::{Health, error_chain};
pub use relay::Relay;
pub use relay::batch::BatchReport;
pub use relay::outbox::RelayError;
pub use relay::source::{SourceError, source, write_source};
pub use relay::wal::{DecodeError, WalConfig, WalError, WalFollower};
pub use stream::{Ack, FailureKind, OutboxStream, PublishFailure};
pub use trace::{TRACE, TraceLink};
pub use wakeup::{Wakeup, forward_wakeups, notify_relays, receive_wakeups};
pub use wire::{EVENT_ID, MESSAGE_ID, WireError};

/// What service-kit and outboxctl need, and a service does not. It may change with any release.
pub mod tools {
    pub use crate::broker::StoredMessage;
    pub use crate::consumer::{holds_earlier_event, subscriptions};
    pub use crate::database::{DatabaseClock, is_outgrown, renew_sessions};
    pub use crate::event::derived_id_range;
    pub use crate::losses::IncidentKind;
    pub use crate::recall::RecallError;
    pub use crate::recall::generation::{GENERATION, Generation, generation};
    pub use crate::recall::outbox::OutboxRecall;
    pub use crate::relay::compare::report_purge;
    pub use crate::relay::stored::StoredEvent;
    pub use crate::relay::stream_loss::publish_again;
    pub use crate::relay::wal::{Slot, SlotStatus, WalEvent, WalReader};
}
