//! PostgreSQL connections, pools and migrations.

pub(crate) mod advice;
pub mod connection;
pub mod migrate;
pub mod pool;
pub mod shrink;
