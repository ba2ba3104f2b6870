//! How far one run of a `GroupCommit`'s function has come, which decides whether it may be repeated.
//!
//! The function's error cannot tell us that. A pooler may answer a successful `COMMIT` with an error,
//! and the function may wrap that error in a type that hides it, or may fail after its commit.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::sleep;

use crate::db::is_rollback;

/// Shared by a run and the transactions that it begins.
#[derive(Debug, Clone, Default)]
pub(super) struct RunProgress(watch::Sender<State>);

#[derive(Debug, Default)]
struct State {
    has_transaction: bool,
    /// The commits that were sent, without those that the database has certainly rolled back.
    commits: usize,
}

impl RunProgress {
    pub fn note_begin(&self) {
        self.0.send_modify(|state| state.has_transaction = true);
    }

    /// Counts `commit` before it is sent, because its answer may never arrive.
    pub async fn track(&self, commit: impl Future<Output = sqlx::Result<()>>) -> sqlx::Result<()> {
        self.0.send_modify(|state| state.commits += 1);
        let result = commit.await;
        if result.as_ref().is_err_and(is_rollback) {
            self.0.send_modify(|state| state.commits -= 1);
        }
        result
    }

    pub fn may_have_committed(&self) -> bool {
        self.0.borrow().commits > 0
    }

    /// Returns if the run has begun a transaction `limit` ago, and has sent no commit. To drop the run
    /// then rolls all of its work back.
    pub async fn overdue(&self, limit: Duration) {
        let mut states = self.0.subscribe();
        // This cannot fail, because `self` keeps the channel open.
        let _ = states.wait_for(|state| state.has_transaction).await;
        sleep(limit).await;
        if self.may_have_committed() {
            std::future::pending().await
        }
    }
}
