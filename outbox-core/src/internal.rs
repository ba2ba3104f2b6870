//! Parts of the library that its tests and benchmarks run one at a time, and that outboxctl needs.
//! They are not covered by semantic versioning, so a service must not use them.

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

/// What outboxctl shares with the running services, so that both follow the same rules.
pub mod shared {
    pub use crate::consumer::inbox::{InFlight, ParkedState, aggregate_query, lock};
    pub use crate::consumer::parking::store::{Wait, park};
    pub use crate::consumer::releases::other_filters::filter_of;
    pub use crate::consumer::subscription::TIMEOUTS;
    pub use crate::db::Timestamp;
    pub use crate::db::incidents::{IncidentKind, resolve as resolve_incident};
    pub use crate::db::pooler::{UNSUPPORTED_POOLER, is_supported as is_pooler_supported};
    pub use crate::gauges::{OldTransaction, oldest_transaction};
    pub use crate::nats::message::received;
    pub use crate::nats::scan::scan;
    pub use crate::nats::stream::max_age;
    pub use crate::nats::subject::{covers, of_event as subject_of, overlaps};
    pub use crate::nats::wire::UNORDERED_PREFIX;
    pub use crate::outbox::derived::derived_id_range;
    pub use crate::recovery::holes::{deleted_sequences, has_too_many_deleted, report_holes};
    pub use crate::recovery::repair::resolve_lost_changes;
    pub use crate::recovery::stream::{
        report_purge, republish as queue_again, retention_watermark,
    };
    pub use crate::retention::{BATCH_SIZE, DELETE_PUBLISHED};
    pub use crate::util::duration::format_duration;
}
