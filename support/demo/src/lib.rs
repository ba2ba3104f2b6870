//! The demo that `cargo dev` runs: the pair, sample orders, and a web UI that injects faults.

pub mod chaos;
mod orders;
mod stack;
mod tracker;
mod up;
mod web;

pub use up::{Options, up};
