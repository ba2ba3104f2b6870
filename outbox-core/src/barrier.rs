//! The write barrier: holds transactions back until a database that may have been restored is reconciled with its stream.
//!
//! The check is the SQL function `outbox_write_barrier`. It shares the round trip of `BEGIN`, and works with any pool.

use std::time::Duration;

use sqlx::{PgPool, PgTransaction};
use tokio::sync::watch;
use tokio::time::timeout;

use crate::database::with_db_timeout;
use crate::wakeup::Wakeup;

/// How long a transaction waits for the reconciler before it fails.
const RECONCILE_TIMEOUT: Duration = Duration::from_secs(3);

/// The SQLSTATE with which the barrier reports another database epoch.
const NEW_EPOCH: &str = "OB001";

#[derive(Debug, Clone, Copy)]
pub(crate) enum Writer {
    Application,
    /// May write while lost changes are unresolved, because it repeats them.
    Handler {
        /// How long one of its statements waits for a lock.
        lock_timeout: Duration,
    },
}

#[derive(Debug, Clone, Default)]
pub(crate) struct WriteBarrier {
    /// The reconciled database epoch; `None` if this process runs no reconciler.
    epoch: watch::Sender<Option<String>>,
    /// Tells the reconciler that a transaction waits.
    pub blocked: Wakeup,
}

impl WriteBarrier {
    pub fn close(&self) {
        self.open_for("");
    }

    pub fn open_for(&self, epoch: &str) {
        self.epoch.send_if_modified(|open| open.replace(epoch.to_owned()).as_deref() != Some(epoch));
    }

    pub async fn begin(&self, db: &PgPool, writer: Writer) -> sqlx::Result<PgTransaction<'static>> {
        let mut epoch = self.epoch.subscribe();
        loop {
            let sql = begin_sql(epoch.borrow_and_update().as_deref(), writer);
            match with_db_timeout(db.begin_with(sqlx::AssertSqlSafe(sql))).await {
                Err(sqlx::Error::Database(error)) if error.code().as_deref() == Some(NEW_EPOCH) => {
                    self.blocked.notify();
                    if timeout(RECONCILE_TIMEOUT, epoch.changed()).await.is_err() {
                        return Err(sqlx::Error::Database(error));
                    }
                }
                result => return result,
            }
        }
    }
}

/// `BEGIN` comes last, so that an error leaves no transaction open. It adopts the statements before it:
/// <https://www.postgresql.org/docs/current/protocol-flow.html#PROTOCOL-FLOW-MULTI-STATEMENT>
fn begin_sql(epoch: Option<&str>, writer: Writer) -> String {
    // An epoch consists of numbers.
    let epoch = epoch.map_or("NULL".to_owned(), |epoch| format!("'{epoch}'"));
    match writer {
        Writer::Application => format!("SELECT outbox_write_barrier({epoch}); BEGIN"),
        Writer::Handler { lock_timeout } => {
            let milliseconds = lock_timeout.as_millis();
            format!("SET LOCAL lock_timeout = {milliseconds}; SELECT outbox_write_barrier({epoch}, true); BEGIN")
        }
    }
}
