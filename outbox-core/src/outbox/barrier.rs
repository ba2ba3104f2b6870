//! The write barrier: holds transactions back until a database that may have been restored is
//! reconciled with its stream.
//!
//! Without it:
//!
//! 1. An order is cancelled. That is its event 3, and payment-service applies it.
//! 2. An operator restores a backup from before the cancellation.
//! 3. The order changes again, and gets another event 3. Consumers now have two histories of one
//!    order.
//!
//! A restore can look just like a restart, but both change the database's *epoch*. In a new epoch,
//! the SQL function `outbox_check_write` lets only new aggregates be written, until the reconciler
//! opens the barrier: see `recovery::epoch`. The function shares the round trip of `BEGIN`, and
//! works with any pool.

use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep};

use super::Error;
use crate::db::{STATEMENT_TIMEOUT, WriteRefusal, lower_timeouts_sql};
use crate::util::wakeup::Wakeup;

/// How long a transaction waits for the reconciler before it fails.
const RECONCILE_TIMEOUT: Duration = Duration::from_secs(3);

/// A waiting transaction polls, because the reconciler of any process may open the barrier.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How many of the application's transactions may wait at once in one process. A waiting
/// transaction holds no connection, but its request still counts towards the server's limit of
/// requests in flight. So 300 waiting cancellations would leave no room for a new order.
pub(crate) const MAX_WAITERS: usize = 8;

/// Who begins a transaction.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Writer {
    Application,
    /// The application, which only creates aggregates in this transaction.
    NewAggregates,
    /// May write even under [`LossScope::AllWrites`](crate::LossScope), because a handler repeats
    /// its lost changes.
    Handler {
        /// How long one of its statements waits for a lock.
        lock_timeout: Duration,
    },
    /// Parks an event or stores a dead letter. No statement of the application runs in this
    /// transaction, so the library may choose its planner settings.
    Inbox {
        lock_timeout: Duration,
    },
    /// Does not wait for the barrier, because the barrier waits for the repairs.
    Repairer,
}

impl Writer {
    /// Returns the statements that pass the barrier and begin the transaction.
    ///
    /// `BEGIN` comes last, so that an error leaves no transaction open. It adopts the statements
    /// before it:
    /// <https://www.postgresql.org/docs/current/protocol-flow.html#PROTOCOL-FLOW-MULTI-STATEMENT>
    pub fn begin_sql(self) -> String {
        let lock =
            |timeout: Duration| format!("SET LOCAL lock_timeout = {}; ", timeout.as_millis());
        let (settings, name) = match self {
            Self::Application => (String::new(), "application"),
            Self::NewAggregates => (String::new(), "new_aggregates"),
            Self::Handler { lock_timeout } => (
                lock(lock_timeout)
                    + &lower_timeouts_sql(&[("statement_timeout", STATEMENT_TIMEOUT)]),
                "handler",
            ),
            // See `begin_indexed` for the reason.
            Self::Inbox { lock_timeout } => (
                lock(lock_timeout) + "SET LOCAL enable_seqscan = off; SET LOCAL jit = off; ",
                "handler",
            ),
            // These timeouts keep a locked row or a frozen process from stopping the other repairs.
            Self::Repairer => (
                lock(Duration::from_secs(1))
                    + &lower_timeouts_sql(&[("statement_timeout", STATEMENT_TIMEOUT)])
                    + "SET LOCAL idle_in_transaction_session_timeout = '30s'; ",
                "repairer",
            ),
        };
        format!("{settings}SELECT outbox_check_write('{name}'); BEGIN")
    }
}

/// Calls `begin` until the barrier lets the transaction pass, for up to three seconds. A transaction
/// of the application waits only if it gets one of the `places`.
pub(crate) async fn wait_until_open<T, F: Future<Output = Result<T, Error>>>(
    writer: Writer,
    places: &Semaphore,
    wake_reconciler: &Wakeup,
    begin: impl Fn() -> F,
) -> Result<T, Error> {
    // The waiters have just found the barrier closed. Asking again for each refused request would
    // take connections from the new aggregates, and would fill PostgreSQL's log with errors.
    if matches!(writer, Writer::Application) && places.available_permits() == 0 {
        return Err(WriteRefusal::NotReconciled.into());
    }
    // The consumer has limits of its own, so its transactions need no place.
    let needs_place = matches!(writer, Writer::Application | Writer::NewAggregates);
    let mut place = None;
    let deadline = Instant::now() + RECONCILE_TIMEOUT;
    loop {
        match begin().await {
            Err(Error::Refused(WriteRefusal::NotReconciled)) if Instant::now() < deadline => {}
            result => return result,
        }
        if needs_place && place.is_none() {
            let permit = places.try_acquire();
            place = Some(permit.map_err(|_| WriteRefusal::NotReconciled)?);
        }
        // The reconciler may not have noticed the new epoch yet.
        wake_reconciler.notify();
        sleep(POLL_INTERVAL).await;
    }
}
