//! Plumbing for the other crates of this workspace and for tests. It is not covered by semantic
//! versioning.

#[cfg(feature = "cdc")]
pub use crate::cdc::follower::{WalFollower, follow};
#[cfg(feature = "cdc")]
pub use crate::cdc::{
    decode::DecodeError,
    error::WalError,
    event::WalEvent,
    reader::WalReader,
    slot::{Slot, SlotStatus},
};
pub use crate::db::pooler::IS_DIRECT_SESSION;
pub use crate::db::source::{source, write_source};
pub use crate::db::{interval, timeout_error};
pub use crate::nats::broker::{REQUEST_TIMEOUT, url_credentials};
pub use crate::recovery::check::{Check, ReconcileError, database_epoch};
pub use crate::recovery::inbox::InboxCheck;
pub use crate::recovery::outbox::OutboxCheck;
pub use crate::recovery::stream::StreamCheck;
pub use crate::relay::stored::StoredEvent;
pub use crate::relay::wakeup::{forward_wakeups, notify_relays, receive_wakeups};
pub use crate::retention::Retention;
pub use crate::runtime::Task;
pub use crate::telemetry::gauges::Gauges;
#[cfg(feature = "crash-points")]
pub use crate::util::crash::reached;
