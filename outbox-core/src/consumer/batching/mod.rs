//! Speed for the handlers that share transactions. You can read the main path without this folder.

pub mod aggregate_batch;
pub mod distance;
