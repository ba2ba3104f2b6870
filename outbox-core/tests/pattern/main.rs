//! The pattern on real servers: outbox, relay and consumer.

#![allow(clippy::unwrap_used, clippy::expect_used)] // a helper of tests fails its test

mod aggregate_batch;
mod any_message;
mod atomic_publish;
mod clock;
mod cloudevents;
mod consumer;
mod data_loss;
mod interruptions;
mod outbox;
mod relay;
mod releases;
mod restore;
mod runtime;
mod subscriptions;
mod timeouts;
mod versions;
mod waiting;
mod wal;
mod wal_outages;
mod wire;
