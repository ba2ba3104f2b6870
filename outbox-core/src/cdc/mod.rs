//! Change data capture: publishes events as PostgreSQL's write-ahead log (WAL) reports them.
//!
//! The WAL is the fast path, and the table is authoritative. The relay publishes an event as soon
//! as the WAL reports its commit. Polling takes every event that is older than the fallback delay
//! and has no mark, and it takes all events at once while no relay reads the WAL.

pub(crate) mod decode;
pub(crate) mod error;
pub(crate) mod event;
pub(crate) mod follower;
mod marks;
pub(crate) mod reader;
mod sequences;
pub(crate) mod slot;
mod timeout;

pub use self::follower::WalConfig;
