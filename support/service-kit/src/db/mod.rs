//! PostgreSQL connections, pools and migrations.

pub mod connection;
pub mod migrate;
pub mod pool;
pub mod shrink;
