//! The relay: every committed event reaches the broker, in the order of its aggregate.

mod atomic_publish;
mod claims;
mod failures;
mod leases;
mod wakeups;
mod wal;
mod wal_outages;

const THING: &str = "ThingHappened";

/// Not one token of a subject, so that it can never be published.
const UNSENDABLE: &str = "Thing Happened";
