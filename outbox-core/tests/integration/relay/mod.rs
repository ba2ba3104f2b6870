//! The relay: every committed event reaches the broker, in the order of its aggregate.

mod atomic_publish;
mod polling;
mod wal;
mod wal_outages;
