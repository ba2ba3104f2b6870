//! Tests your service on real PostgreSQL and NATS servers.
//!
//! The module `harness` takes your service through crashes and outages, and `contracts` compares
//! its events and its API with their documents. To test a handler alone, you need only a database:
//!
//! ```no_run
//! # async fn example() -> anyhow::Result<()> {
//! let database_url = test_support::new_database("parcels").await?;
//! let db = sqlx::PgPool::connect(&database_url).await?;
//! # Ok(())
//! # }
//! ```
//!
//! For each server, the tests try these sources in turn and use the first that works:
//! 1. a running server, named by `E2E_DATABASE_URL` (with the right to create databases) or
//!    `E2E_NATS_URL`;
//! 2. Docker, through testcontainers;
//! 3. `postgres` (15 or newer) or `nats-server` (2.12 or newer) on this machine. A missing one is
//!    downloaded into `target/` once, by the scripts in the folder `download`.
//!
//! `E2E_SERVERS=given`, `docker` or `local` allows only one source. A server that this crate
//! starts listens on a free port of 127.0.0.1, does not run as root, and ends with the process that
//! started it, however that process ends.

#[cfg(feature = "browser")]
#[doc(hidden)]
pub mod browser;
#[doc(hidden)]
pub mod catalog;
#[cfg(feature = "collector")]
#[doc(hidden)]
pub mod collector;
#[cfg(feature = "fixtures")]
pub mod contracts;
#[doc(hidden)]
pub mod foreground;
#[cfg(all(feature = "fixtures", feature = "crash-points"))]
pub mod harness;
#[cfg(feature = "issuer")]
#[doc(hidden)]
pub mod issuer;
#[cfg(feature = "fixtures")]
#[doc(hidden)]
pub mod malformed;
#[cfg(feature = "fixtures")]
#[doc(hidden)]
pub mod outboxctl;
#[cfg(feature = "fixtures")]
#[doc(hidden)]
pub mod processes;
#[cfg(feature = "fixtures")]
#[doc(hidden)]
pub mod requests;
#[cfg(feature = "fixtures")]
#[doc(hidden)]
pub mod rows;
#[doc(hidden)]
pub mod sql;
#[doc(hidden)]
pub mod terminal;
#[cfg(feature = "fixtures")]
#[doc(hidden)]
pub mod things;
#[cfg(feature = "fixtures")]
#[doc(hidden)]
pub mod ui_server;

mod database_backup;
mod dev_env;
#[cfg(feature = "docker")]
mod docker;
mod download;
mod fake_server;
mod find;
mod grants;
mod host;
mod http;
mod kubernetes;
mod logs;
mod migrated;
mod nats;
mod nats_store;
mod neighbours;
mod node;
mod pooler;
mod postgres;
mod programs;
mod prometheus;
mod proxy;
mod python;
mod reaper;
mod server;
mod service;
mod shell;
mod shutdown;
mod source;
mod standby;
mod text;
mod wait;

pub use http::http_client;
pub use postgres::new_database;
pub use reqwest::RequestBuilder;
pub use service::Service;

// These, like the hidden modules above, are for this repository's own tests and tools. Semantic
// versioning does not cover them.
#[doc(hidden)]
pub use {
    anstream,
    database_backup::DatabaseBackup,
    fake_server::FakeServer,
    grants::run_grants,
    host::{build_folder, cache_folder, free_port, is_free, private_folder, tail, target_folder},
    kubernetes::Kubernetes,
    logs::{new_log, short_path},
    migrated::{new_database_of, new_migrated_database, seed},
    nats::Nats,
    nats_store::StoreBackup,
    node::node_with,
    pooler::Pooler,
    postgres::Postgres,
    programs::{TEMPLATE, build, cargo, program, service_folder, services, workspace},
    prometheus::{Prometheus, Target, promtool},
    proxy::Proxy,
    python::{install_python_packages, python_packages},
    reaper::{Folder, Program, reaped_command},
    service::relay_is_cdc,
    shell::isolated_command,
    shutdown::ShutdownSignal,
    terminal::print_progress,
    text::assert_contains,
    wait::{await_count, await_eq, await_row, await_rows, eventually, wait_until},
};
