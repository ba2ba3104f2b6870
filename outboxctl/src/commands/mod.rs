//! One module for each command, with its arguments, logic and output.

mod args;
pub mod audit;
pub mod erase;
pub mod ignore;
pub mod inbox;
pub mod incidents;
pub mod list;
mod losses;
mod progress;
pub mod purge;
pub mod rebuild;
pub mod release;
pub mod replay;
pub mod republish;
pub mod requeue;
pub mod serve;
pub mod show;
pub mod status;
pub mod timeouts;
