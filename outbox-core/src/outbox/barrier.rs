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
//! Nothing tells a restore from a restart, but both change the database's *epoch*. The SQL function
//! `outbox_write_barrier` refuses writes in an epoch that no reconciler has seen. The function
//! shares the round trip of `BEGIN`, and works with any pool.

use std::time::Duration;

use sqlx::{PgPool, PgTransaction};
use tokio::sync::watch;
use tokio::time::timeout;

use crate::db::begin::begin_with;
use crate::db::{on_live_connection, with_db_timeout};
use crate::util::wakeup::Wakeup;

/// How long a transaction waits for the reconciler before it fails.
const RECONCILE_TIMEOUT: Duration = Duration::from_secs(3);

/// The SQLSTATE with which the barrier reports another database epoch.
const NEW_EPOCH: &str = "OB001";

#[derive(Debug, Clone, Copy)]
pub(crate) enum Writer {
    Application,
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
}

/// Who may write in an epoch that is not compared with the stream yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OpenFor {
    Application,
    Everybody,
}

#[derive(Debug, Clone, Default)]
pub(crate) struct WriteBarrier {
    /// The database epoch in which the application may write; `None` if this process runs no
    /// reconciler.
    application_epoch: watch::Sender<Option<String>>,
    /// The same for handlers.
    handler_epoch: watch::Sender<Option<String>>,
    /// Tells the reconciler that a transaction waits.
    pub blocked: Wakeup,
}

impl WriteBarrier {
    pub fn close(&self) {
        self.set_epoch("", OpenFor::Everybody);
    }

    /// Lets these writers pass for as long as the database is in `database_epoch`. Processes without a
    /// reconciler pass too.
    pub async fn open(
        &self,
        db: &PgPool,
        database_epoch: &str,
        writers: OpenFor,
    ) -> sqlx::Result<()> {
        if self.handler_epoch.borrow().as_deref() != Some(database_epoch) {
            with_db_timeout(sqlx::query(OPEN).bind(database_epoch).execute(db)).await?;
            self.set_epoch(database_epoch, writers);
        }
        Ok(())
    }

    fn set_epoch(&self, database_epoch: &str, writers: OpenFor) {
        let replace = |open: &mut Option<String>| {
            open.replace(database_epoch.to_owned()).as_deref() != Some(database_epoch)
        };
        self.application_epoch.send_if_modified(replace);
        if writers == OpenFor::Everybody {
            self.handler_epoch.send_if_modified(replace);
        }
    }

    /// Begins a transaction with these `SET LOCAL` statements, once the barrier is open.
    pub async fn begin(
        &self,
        db: &PgPool,
        settings: &str,
        writer: Writer,
    ) -> sqlx::Result<PgTransaction<'static>> {
        let mut database_epoch = match writer {
            Writer::Application => self.application_epoch.subscribe(),
            Writer::Handler { .. } | Writer::Inbox { .. } => self.handler_epoch.subscribe(),
        };
        loop {
            let sql = begin_sql(
                settings,
                database_epoch.borrow_and_update().as_deref(),
                writer,
            );
            let begin = || with_db_timeout(begin_with(db, sql.clone()));
            match on_live_connection(db, begin).await {
                Err(sqlx::Error::Database(error)) if error.code().as_deref() == Some(NEW_EPOCH) => {
                    self.blocked.notify();
                    if timeout(RECONCILE_TIMEOUT, database_epoch.changed())
                        .await
                        .is_err()
                    {
                        return Err(sqlx::Error::Database(error));
                    }
                }
                result => return result,
            }
        }
    }
}

/// A slow instance must not replace the current epoch with an earlier one.
const OPEN: &str = "UPDATE outbox_reconciled_epoch SET epoch = $1 WHERE epoch IS DISTINCT FROM $1 AND database_epoch() = $1";

/// `BEGIN` comes last, so that an error leaves no transaction open. It adopts the statements before
/// it:
/// <https://www.postgresql.org/docs/current/protocol-flow.html#PROTOCOL-FLOW-MULTI-STATEMENT>
fn begin_sql(settings: &str, database_epoch: Option<&str>, writer: Writer) -> String {
    // An epoch consists of numbers.
    let database_epoch = database_epoch.map_or("NULL".to_owned(), |database_epoch| {
        format!("'{database_epoch}'")
    });
    match writer {
        Writer::Application => {
            format!("{settings}SELECT outbox_write_barrier({database_epoch}); BEGIN")
        }
        Writer::Handler { lock_timeout } => format!(
            "{settings}SET LOCAL lock_timeout = {}; SELECT outbox_write_barrier({database_epoch}, true); BEGIN",
            lock_timeout.as_millis()
        ),
        // See `begin_indexed` for the reason.
        Writer::Inbox { lock_timeout } => format!(
            "{settings}SET LOCAL lock_timeout = {}; SET LOCAL enable_seqscan = off; SET LOCAL jit = off; \
             SELECT outbox_write_barrier({database_epoch}, true); BEGIN",
            lock_timeout.as_millis()
        ),
    }
}
