//! What `process` hands to `commit`: an event, together with the result of its external call.

use std::sync::Arc;

use super::handlers::{CallResult, Route};
use super::inbox::InFlight;

/// An event that is ready to commit: its external call, if it has one, has returned.
#[derive(Clone)]
pub struct CalledEvent {
    pub in_flight: Arc<InFlight>,
    /// The event's handler and the result of the handler's call, or `None` if the event's type has
    /// no handler.
    pub(super) effect: Option<(Arc<Route>, CallResult)>,
    /// The database epoch that was read before the external call, or `None` if the event has no
    /// such call.
    pub epoch_of_call: Option<String>,
}

impl CalledEvent {
    /// Returns the result of the call if `route` is the event's handler.
    pub(super) fn called_for(&self, route: &Arc<Route>) -> Option<&CallResult> {
        let (own, called) = self.effect.as_ref()?;
        Arc::ptr_eq(own, route).then_some(called)
    }
}
