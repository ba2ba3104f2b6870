//! Test helpers.

pub mod cluster;
pub mod health;
pub mod http;
pub mod load;
pub mod monitoring;
pub mod nats_users;
pub mod orders;
pub mod outboxctl;
pub mod pages;
pub mod role;
pub mod write_off;

pub use test_support::things::WAIT_TIMEOUT;
