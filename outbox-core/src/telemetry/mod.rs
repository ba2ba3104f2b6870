//! Health, metrics and traces. The library records them, and the application exports them.

pub(crate) mod gauges;
pub(crate) mod health;
#[doc(hidden)]
pub mod metric;
pub(crate) mod trace;

pub use self::health::{Health, error_chain};
#[doc(hidden)]
pub use self::trace::may_export_spans;
pub use self::trace::{TRACE, TraceLink};
