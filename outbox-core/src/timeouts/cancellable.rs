//! Keeps a timeout from taking effect if it is cancelled, or if a repair may still cancel it.

use std::sync::Arc;

use sqlx::PgPool;
use uuid::Uuid;

use crate::consumer::handlers::{CallResult, ErasedHandler, HandlerFuture};
use crate::db::database_epoch::EpochSource;
use crate::db::with_db_timeout;
use crate::event::{CAUSED_BY_MESSAGE, Envelope};
use crate::handler::HandlerError;
use crate::outbox::Transaction;
use crate::recovery::lost_change;

pub const WAITING: &str =
    "timeouts wait for the repair that follows a restart or a restore of the database";
const LACKS_A_CHANGE: &str = "the timeout waits, because a change that its aggregate has lost may \
                              have cancelled it: see outboxctl incidents list";

/// Gives a statement the one-row table `repair`. Its column `must_wait` is true while no timeout may
/// start, because a repair may still cancel that timeout. Without this wait:
///
/// 1. A backup has the timeout that releases reservation 42.
/// 2. The customer confirms, which cancels the timeout.
/// 3. An operator restores the backup, in which the timeout is overdue by now.
/// 4. The timeout's call releases the stock, before the repairer has cancelled the timeout again.
///
/// The write barrier alone does not prevent step 4, because it holds back only the transaction that
/// follows the call. If a handler had cancelled the timeout, that handler's event comes again while
/// the incident `inbox_rolled_back` is open, so timeouts wait for that incident too.
macro_rules! with_repair {
    ($statement:literal) => {
        concat!(
            "
    WITH repair AS (
        SELECT EXISTS (SELECT FROM outbox_reconciled_epoch WHERE epoch <> database_epoch())
            OR EXISTS (SELECT FROM data_loss_incidents WHERE kind = 'inbox_rolled_back' AND resolved_at IS NULL) AS must_wait
    ) ",
            $statement
        )
    };
}
pub(super) use with_repair;

/// Wraps the handler of a timeout, and runs that handler only in the transaction that deletes the
/// timeout's row. A cancellation deletes the same row, so either the handler or the cancellation
/// wins, and never both.
pub struct UnlessCancelled {
    pub db: PgPool,
    pub inner: Box<dyn ErasedHandler>,
    /// Whether the handler calls another system. Such a call cannot be rolled back, so the timeout
    /// wins over a cancellation as soon as the call starts.
    pub is_external: bool,
}

impl UnlessCancelled {
    /// Returns false if the timeout is cancelled, and fails if it must wait for a repair.
    async fn start(&self, timeout: &Envelope) -> Result<bool, HandlerError> {
        let find = sqlx::query_as(FIND).bind(timeout.id);
        let found: Option<(bool, bool)> = with_db_timeout(find.fetch_optional(&self.db)).await?;
        let Some((must_wait, may_lack_change)) = found else {
            return Ok(false);
        };
        // `PARK_DUE` has not held this timeout back, because it was parked before the restore.
        if must_wait {
            return Err(HandlerError::Unavailable(WAITING.into()));
        }
        if may_lack_change && with_db_timeout(lost_change::holds_back(&self.db, timeout)).await? {
            return Err(HandlerError::Unavailable(LACKS_A_CHANGE.into()));
        }
        if !self.is_external {
            return Ok(true);
        }
        let start = sqlx::query_scalar(START).bind(timeout.id);
        match with_db_timeout(start.fetch_optional(&self.db)).await? {
            Some(true) => Err(HandlerError::Unavailable(WAITING.into())),
            Some(false) => Ok(true),
            None => Ok(false),
        }
    }
}

impl ErasedHandler for UnlessCancelled {
    fn call(
        &self,
        envelope: Arc<Envelope>,
        epochs: Option<EpochSource>,
    ) -> HandlerFuture<'_, CallResult> {
        Box::pin(async move {
            let id = envelope.id;
            let called = if self.start(&envelope).await? {
                Some(self.inner.call(with_cause(envelope), epochs).await?)
            } else {
                None
            };
            Ok(Arc::new((id, called)) as CallResult)
        })
    }

    fn handle<'a>(
        &'a self,
        tx: &'a mut Transaction,
        events: Vec<&'a CallResult>,
        is_shared: bool,
    ) -> HandlerFuture<'a, ()> {
        Box::pin(async move {
            for (id, called) in events
                .into_iter()
                .filter_map(|called| called.downcast_ref::<(Uuid, Option<CallResult>)>())
            {
                if sqlx::query(TAKE)
                    // No cached plan, for the same reason as in `cancel`.
                    .persistent(false)
                    .bind(id)
                    .fetch_optional(&mut **tx)
                    .await?
                    .is_none()
                {
                    continue;
                }
                // The row was missing in `call` and exists now, so the timeout has been scheduled
                // again after a restore: see `PARK_DUE`. Fail, so that a retry runs the `call` that
                // was skipped.
                let called = called
                    .as_ref()
                    .ok_or("the timeout was scheduled again after a restore")?;
                self.inner.handle(tx, vec![called], is_shared).await?;
            }
            Ok(())
        })
    }
}

/// Names the timeout as the cause of what its handler appends, unless the timeout itself goes back to
/// a message. After a restore, a message comes again and schedules its timeout again. But a timeout
/// that a request has scheduled comes again only if the backup has its row.
fn with_cause(mut timeout: Arc<Envelope>) -> Arc<Envelope> {
    let scheduled_for = timeout.attributes.get("outboxcause");
    if scheduled_for.is_none_or(|cause| cause != CAUSED_BY_MESSAGE) {
        let timeout = Arc::make_mut(&mut timeout);
        timeout.context.cause = Some(timeout.id.to_string());
    }
    timeout
}

/// Returns whether all timeouts must wait, and whether a lost change could have cancelled this one.
/// Returns no row if the timeout is cancelled.
const FIND: &str = with_repair!(
    "
    SELECT must_wait, NOT is_started AND EXISTS (SELECT FROM recovered_events WHERE resolved_at IS NULL)
    FROM inbox_timeouts, repair WHERE event_id = $1"
);

/// Marks a timeout as started before its external call, so that the timeout can no longer be
/// cancelled. Returns whether the timeout must wait instead, because the database may have been
/// restored since `FIND`, or no row if the timeout is cancelled.
///
/// A locked row belongs to a cancellation that has not committed yet. Waiting for the lock would
/// hold a connection for as long as that transaction lasts, so `NOWAIT` makes this attempt fail,
/// and the timeout is retried.
const START: &str = with_repair!(
    "
    UPDATE inbox_timeouts SET is_started = is_started OR NOT must_wait FROM repair
    WHERE event_id = (SELECT event_id FROM inbox_timeouts WHERE event_id = $1 FOR UPDATE NOWAIT)
    RETURNING must_wait"
);

const TAKE: &str = "DELETE FROM inbox_timeouts WHERE event_id = $1 RETURNING true";
