//! Parts of the library that its tests and benchmarks run one at a time. They are not covered by
//! semantic versioning, so a service must not use them.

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
pub use crate::consumer::handlers::Ignored;
pub use crate::consumer::view::View;
pub use crate::db::interval;
pub use crate::gauges::Gauges;
pub use crate::recovery::check::{Check, ReconcileError, read_database_epoch};
pub use crate::recovery::inbox::InboxCheck;
pub use crate::recovery::outbox::OutboxCheck;
pub use crate::recovery::stream::StreamCheck;
pub use crate::relay::notify::{forward_wakeups, notify_relays};
pub use crate::relay::outbox_row::OutboxRow;
pub use crate::retention::Retention;
pub use crate::runtime::Task;
#[cfg(feature = "crash-points")]
pub use crate::util::crash::reached;
