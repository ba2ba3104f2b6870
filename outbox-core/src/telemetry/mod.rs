//! Health, metrics and traces. The library records them, and the application exports them.
//!
//! To export the metrics with `metrics-exporter-prometheus`:
//!
//! 1. At the start of `main`, create a `PrometheusBuilder`. Give it buckets, as in
//!    `set_buckets(&[0.01, 0.1, 1.0, 10.0, 100.0])`, or it writes no histograms for the dashboards.
//! 2. Call the builder's `install_recorder`, which returns a handle.
//! 3. Let your route `/metrics` return the text from the handle's `render`.
//! 4. Call the handle's `run_upkeep` every few seconds, so that samples do not pile up while nobody
//!    reads them.
//!
//! To export spans, pass a `TraceLink` to `Outbox::with_telemetry`, and add the directive
//! `trace=trace` to your filter, because `trace` is the target of the spans. You then also get a span
//! for each publish, and the attributes of OpenTelemetry's messaging conventions.

pub(crate) mod health;
#[doc(hidden)]
pub mod metric;
pub(crate) mod trace;

pub use self::health::Health;
pub use self::trace::{TRACE, TraceLink};
#[doc(hidden)]
pub use self::trace::{mark_failed, may_export_spans};
pub use crate::util::error::error_chain;
