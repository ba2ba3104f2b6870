//! The library on real servers: outbox, relay and consumer.

#![allow(clippy::unwrap_used, clippy::expect_used)] // a helper of tests fails its test

mod clock;
mod cloudevents;
mod cluster;
mod consumer;
mod existing_rows;
mod group_commit;
mod large_events;
mod large_tables;
mod migrations;
mod outbox;
mod own_schema;
mod pattern;
mod permissions;
mod readme;
mod recovery;
mod relay;
mod runtime;
mod support;
mod wire;
