//! Small tools that know nothing of events.

pub(crate) mod bulkhead;
pub(crate) mod crash;
pub(crate) mod duration;
pub(crate) mod error;
pub(crate) mod sync;
pub(crate) mod wakeup;
