//! The demo that `cargo dev` runs: the pair, sample orders, and a web UI that injects faults.

pub mod chaos;
mod journey;
mod orders;
mod page;
mod stack;
mod up;

pub use up::{Options, up};
