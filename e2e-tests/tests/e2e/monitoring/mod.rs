//! Metrics, traces, alerts and dashboards.

mod adapted_rules;
mod alerts;
mod dashboards;
mod metrics;
mod tracing;
