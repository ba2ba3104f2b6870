//! Real servers for tests: PostgreSQL, NATS with JetStream, PgBouncer, Prometheus, and a proxy that
//! breaks connections. [`Service`] runs the workspace's own programs beside them.
//!
//! ```no_run
//! # async fn example() -> anyhow::Result<()> {
//! let database_url = test_support::new_database("things").await?;
//! let nats = test_support::Nats::shared().await?;
//! println!("{database_url} {}", nats.url());
//! # Ok(())
//! # }
//! ```
//!
//! [`Postgres`] and [`Nats`] each try these sources in turn and use the first that works:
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
pub mod browser;
pub mod catalog;
#[cfg(feature = "fixtures")]
pub mod contracts;
pub mod foreground;
#[cfg(all(feature = "fixtures", feature = "crash-points"))]
pub mod harness;
#[cfg(feature = "fixtures")]
pub mod malformed;
#[cfg(feature = "fixtures")]
pub mod outboxctl;
#[cfg(feature = "fixtures")]
pub mod processes;
#[cfg(feature = "fixtures")]
pub mod requests;
#[cfg(feature = "fixtures")]
pub mod rows;
pub mod terminal;
#[cfg(feature = "fixtures")]
pub mod things;
#[cfg(feature = "fixtures")]
pub mod ui_server;

mod database_backup;
mod dev_env;
#[cfg(feature = "docker")]
mod docker;
mod download;
mod find;
mod host;
mod http;
mod kubernetes;
mod logs;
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
mod shutdown;
mod source;
mod standby;
mod wait;

#[doc(hidden)]
pub use anstream;
pub use database_backup::DatabaseBackup;
pub use host::{
    build_folder, cache_folder, free_port, is_free, private_folder, tail, target_folder,
};
pub use http::http_client;
pub use kubernetes::Kubernetes;
pub use logs::{new_log, short_path};
pub use nats::Nats;
pub use nats_store::StoreBackup;
pub use node::node_with;
pub use pooler::Pooler;
pub use postgres::{Postgres, new_database};
pub use programs::{TEMPLATE, build, cargo, program, service_folder, services, workspace};
pub use prometheus::{Prometheus, Target, promtool};
pub use proxy::Proxy;
pub use python::{install_python_packages, python_packages};
pub use reaper::{Folder, Program, reaped_command};
pub use reqwest::RequestBuilder;
pub use service::{Service, relay_is_cdc};
pub use shutdown::ShutdownSignal;
pub use terminal::print_progress;
pub use wait::{await_rows, eventually, wait_until};

#[cfg(doctest)]
#[doc = include_str!("../../../docs/handlers.md")]
struct HandlersPage;
