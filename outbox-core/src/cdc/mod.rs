//! Change data capture: publishes events as PostgreSQL's write-ahead log (WAL) reports them.
//!
//! The WAL is the fast path, and the table is authoritative. The relay publishes an event as soon as the WAL reports its
//! commit. Polling takes every event that is older than the fallback delay and has no mark, and it takes all events at once
//! while no relay reads the WAL.

mod decode;
mod error;
mod event;
mod follow;
mod follower;
mod marks;
mod reader;
mod sequences;
mod slot;

pub use self::decode::DecodeError;
pub use self::error::WalError;
pub use self::event::WalEvent;
pub use self::follow::follow;
pub use self::follower::{WalConfig, WalFollower};
pub use self::reader::WalReader;
pub use self::slot::{Slot, SlotStatus};
