//! The relay's second way to learn of events: PostgreSQL's write-ahead log, through logical decoding.
//!
//! The log is the fast way, and the table is the truth. The relay publishes an event as soon as the log reports its
//! commit. Polling takes every event that is older than a grace time and has no mark, and it takes all events at once
//! while no relay reads the log.

mod decode;
mod error;
mod follow;
mod follower;
mod handover;
mod logged;
mod marks;
mod order;
mod reader;
mod slot;

pub use self::decode::DecodeError;
pub use self::error::WalError;
pub(crate) use self::follow::follow;
pub use self::follower::{WalConfig, WalFollower};
pub(crate) use self::handover::Handover;
pub use self::logged::WalEvent;
pub use self::reader::WalReader;
pub use self::slot::{Slot, SlotStatus};
