//! Health, metrics and traces. The library records them, and the application exports them.

pub(crate) mod gauges;
pub(crate) mod health;
#[doc(hidden)]
pub mod metric;
pub(crate) mod trace;

pub use self::health::{Health, error_chain};
pub use self::trace::{TRACE, TraceLink};
#[doc(hidden)]
pub use self::trace::{mark_failed, may_export_spans};
