//! Change data capture (CDC): publishes events as PostgreSQL's write-ahead log (WAL) reports them.
//!
//! The WAL is only a faster way to learn of an event, and the outbox's tables remain the source of
//! truth. Polling goes on beside CDC, and takes each event that still has no mark after the
//! *fallback delay*, which is two seconds by default. So whenever this module is in doubt about an
//! event, it can simply leave the event to polling. While no relay reads the WAL, polling does not
//! wait for that delay.
//!
//! Begin with `follower`, which takes each batch through these steps:
//!
//! 1. `reader` receives the inserted rows, and `decode` and `event` turn them into events.
//! 2. `sequences` chooses the events that can be published without overtaking an earlier one.
//! 3. The relay's publisher sends those events to the stream.
//! 4. `marks` records in the outbox that they are published.

pub(crate) mod decode;
pub(crate) mod error;
pub(crate) mod event;
pub(crate) mod follower;
mod marks;
pub(crate) mod reader;
mod sequences;
pub(crate) mod slot;
mod timeout;

pub use crate::config::wal::WalConfig;
