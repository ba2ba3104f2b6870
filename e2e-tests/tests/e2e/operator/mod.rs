//! outboxctl and its web UI, beside running services. The other tests are in outboxctl.

mod audit;
mod cancel;
mod erase;
mod inbox;
mod messages;
mod pairs;
mod replay;
mod scheduled_audit;
mod show;
mod status;
mod timeouts;
mod ui;
mod unhandled;
mod write_off;
