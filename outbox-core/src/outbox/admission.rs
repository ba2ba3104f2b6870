//! Whether this process may work on its database. `recovery::peers` decides that, and explains why.
//! This module is what the rest of the library sees of the decision.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::timeout;

use crate::db::WriteRefusal;

/// How long a transaction waits for the decision, in a process that has just started.
const DECISION_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Decision {
    /// The process is asking the other instances.
    Pending,
    /// The process cannot ask, because the broker is unavailable. It writes all the same, because
    /// taking orders without the broker is what an outbox is for.
    NoBroker,
    /// The running instances use another database.
    Refused,
    /// The process may write, publish and consume. This is final, because a process that serves
    /// may be production. It is also the state of an outbox that no runtime uses.
    #[default]
    Granted,
}

impl Decision {
    /// Returns true if the process may begin transactions, and run timeouts and parked events.
    pub fn allows_writes(self) -> bool {
        matches!(self, Self::NoBroker | Self::Granted)
    }
}

/// The current decision. All clones share it.
#[derive(Debug, Clone, Default)]
pub(crate) struct Admission(watch::Sender<Decision>);

impl Admission {
    pub fn get(&self) -> Decision {
        *self.0.borrow()
    }

    pub fn set(&self, decision: Decision) {
        self.0.send_replace(decision);
    }

    /// Waits until the decision meets `condition`, and returns that decision.
    pub async fn wait_for(&self, condition: impl Fn(Decision) -> bool) -> Decision {
        let mut decisions = self.0.subscribe();
        loop {
            let decision = *decisions.borrow_and_update();
            if condition(decision) {
                return decision;
            }
            // This cannot fail, because `self` keeps the channel open.
            let _ = decisions.changed().await;
        }
    }

    /// Fails unless the process may write.
    pub async fn ensure_writable(&self) -> Result<(), WriteRefusal> {
        let decided = self.wait_for(|decision| decision != Decision::Pending);
        match timeout(DECISION_TIMEOUT, decided).await {
            Ok(decision) if decision.allows_writes() => Ok(()),
            _ => Err(WriteRefusal::SecondDatabase),
        }
    }
}
