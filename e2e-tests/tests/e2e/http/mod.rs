//! The HTTP APIs of both services.

mod auth;
mod bodies;
mod idempotency;
mod locks;
#[cfg(target_os = "linux")] // reads the memory from procfs
mod memory;
mod openapi;
mod orders;
mod outages;
mod payments;
mod readme;
mod total;
