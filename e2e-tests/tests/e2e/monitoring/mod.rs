//! Metrics, traces, alerts and dashboards.

mod alerts;
mod dashboards;
mod metrics;
mod tracing;
