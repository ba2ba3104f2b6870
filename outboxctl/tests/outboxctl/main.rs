//! outboxctl and its web UI, on real servers. These tests need no service.

#![allow(clippy::unwrap_used, clippy::expect_used)] // a helper of tests fails its test

mod audit;
mod bulk;
mod commands;
mod erase;
mod errors;
mod input;
mod json;
mod large_tables;
mod losses;
mod repair;
mod replay;
mod status;
mod subscriptions;
mod support;
mod timeline;
mod timeouts;
mod ui_backlog;
mod ui_changes;
mod ui_escaping;
mod ui_flow;
mod ui_live;
mod ui_outages;
mod ui_repairs;
mod ui_support;
mod unhandled;
