//! The pattern on real servers: outbox, relay and consumer.

#![allow(clippy::unwrap_used, clippy::expect_used)] // a helper of tests fails its test

mod any_message;
mod clock;
mod consumer;
mod forgetting;
mod interruptions;
mod outbox;
mod recall;
mod relay;
mod subscriptions;
mod versions;
mod wal;
mod wal_outages;
mod wire;
