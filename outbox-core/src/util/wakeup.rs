//! Wake-ups: how one task tells another task that there is work.

use std::sync::Arc;

use tokio::sync::Notify;

/// Wakes a task that polls, such as the relay.
///
/// A wake-up is only a hint, and may get lost, for example when the process dies right after a
/// commit. The task still finds the work, because the task also polls.
#[derive(Debug, Clone, Default)]
pub struct Wakeup(Arc<Notify>);

impl Wakeup {
    /// Signals that work is waiting. This never blocks, and many signals count as one.
    pub fn notify(&self) {
        self.0.notify_one();
    }

    pub(crate) async fn notified(&self) {
        self.0.notified().await;
    }
}
