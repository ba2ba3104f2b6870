//! The HTTP APIs of both services.

mod auth;
mod bodies;
mod idempotency;
mod openapi;
mod orders;
mod outages;
mod payments;
mod readme;
