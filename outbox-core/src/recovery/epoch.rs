//! How far the reconciliation of the current database epoch has come, and when the write barrier
//! opens.
//!
//! ```text
//! new epoch ---> compared with the stream ---> each repair was tried ---> barrier open
//!     |                                                                       ^
//!     +------- after a plain restart, the broker stays away for 30 s ---------+
//! ```
//!
//! Until the barrier opens, only new aggregates may be written. If it opened before the repairs, a
//! client could ask to cancel a lost order, get 404, and find the order paid a moment later.
//!
//! After a restore or a failover, which change the database's *lineage*, the barrier waits for the
//! broker however long that takes. Otherwise:
//!
//! 1. A restore loses `OrderPaid`, which was event 2 of order 42, and the broker is down.
//! 2. The barrier opens. The customer cancels, and `OrderCancelled` becomes another event 2.
//! 3. payment-service refuses that event as a conflict, so the customer gets no refund.
//!
//! The state is the one row of `outbox_reconciled_epoch`, so all instances and relays agree on it,
//! and a process that starts later does not suspect a restore again. Each statement names the epoch
//! that its caller has worked in, and does nothing if the database is in another epoch by now.

use std::time::Duration;

use sqlx::postgres::PgArguments;
use sqlx::query::Query;
use sqlx::{FromRow, PgPool, Postgres};

use super::repair::LossScope;
use crate::db::{Timestamp, interval, with_db_timeout};

/// How long writes wait for a broker that does not respond, if the database seems to have only
/// restarted. Taking writes without the broker is what an outbox is for. But a restored snapshot of
/// the disk looks like a restart too, so the wait outlasts the election of a broker's leader.
const BROKER_TIMEOUT: Duration = Duration::from_secs(30);

/// One database epoch.
pub(super) struct Epoch<'a> {
    pub db: &'a PgPool,
    pub name: &'a str,
}

/// The first complete comparison in an epoch.
#[derive(Debug, FromRow)]
pub(super) struct FirstComparison {
    pub compared_at: Timestamp,
    /// A relay may still publish an event that it claimed before the restore, so the scan goes on
    /// until the relay's lease has expired.
    pub is_scanning: bool,
}

impl Epoch<'_> {
    /// Returns `None` until some process has compared the outbox with its stream in this epoch.
    pub async fn first_comparison(&self) -> sqlx::Result<Option<FirstComparison>> {
        let query = sqlx::query_as(FIRST_COMPARISON).bind(self.name);
        with_db_timeout(query.fetch_optional(self.db)).await
    }

    /// Starts the 30 seconds, unless another attempt has started them already.
    pub async fn start_waiting(&self) -> sqlx::Result<()> {
        self.execute(self.query(START_WAITING)).await.map(drop)
    }

    /// Starts the 30 seconds again, because the broker has responded. Otherwise one error late in a
    /// long comparison would open the barrier.
    pub async fn record_progress(&self) -> sqlx::Result<()> {
        self.execute(self.query(RECORD_PROGRESS)).await.map(drop)
    }

    /// Records the first comparison. Later passes scan for late events during `scan_period`.
    pub async fn record_comparison(&self, scan_period: Duration) -> sqlx::Result<()> {
        let query = self.query(RECORD_COMPARISON).bind(interval(scan_period));
        self.execute(query).await.map(drop)
    }

    /// Opens the barrier. Call this once the epoch is compared, and this process has then tried each
    /// repair. `has_repairers` is false in a separate relay, for example.
    pub async fn open_after_repairs(&self, has_repairers: bool) -> sqlx::Result<()> {
        let query = self.query(OPEN_AFTER_REPAIRS).bind(has_repairers);
        self.execute(query).await.map(drop)
    }

    /// Records the lineage if the barrier is open, so that the next epoch can be compared with it.
    /// Call this in each pass, because `VACUUM FULL` changes the lineage within an epoch.
    pub async fn record_lineage(&self) -> sqlx::Result<()> {
        self.execute(self.query(RECORD_LINEAGE)).await.map(drop)
    }

    /// Returns true if the barrier is closed, and will not open without the broker.
    pub async fn must_wait_for_broker(&self) -> sqlx::Result<bool> {
        let query = sqlx::query_scalar(MUST_WAIT_FOR_BROKER).bind(self.name);
        with_db_timeout(query.fetch_one(self.db)).await
    }

    /// Opens the barrier if the database has only restarted, and the comparison has waited long
    /// enough for the broker.
    pub async fn open_if_broker_stays_away(&self) -> sqlx::Result<()> {
        let query = self
            .query(OPEN_WITHOUT_BROKER)
            .bind(interval(BROKER_TIMEOUT));
        if self.execute(query).await? > 0 {
            tracing::warn!(
                "the broker does not respond, so the reconciler allows all writes, and compares the outbox with its stream later"
            );
        }
        Ok(())
    }

    /// Starts a query in which $1 is the epoch.
    fn query(&self, sql: &'static str) -> Query<'static, Postgres, PgArguments> {
        sqlx::query(sql).bind(self.name)
    }

    /// Returns the number of changed rows.
    async fn execute(&self, query: Query<'static, Postgres, PgArguments>) -> sqlx::Result<u64> {
        Ok(with_db_timeout(query.execute(self.db))
            .await?
            .rows_affected())
    }
}

/// Stores the service's choices, so that they also hold for separate relays and for programs that
/// append from SQL.
///
/// In a new database, this also closes the barrier for the first time, because the stream may have
/// the events of an earlier database.
pub(crate) async fn register(
    db: &PgPool,
    loss_scope: LossScope,
    has_repairers: bool,
) -> sqlx::Result<()> {
    sqlx::query(REGISTER)
        .bind(loss_scope == LossScope::AllWrites)
        .bind(has_repairers)
        .execute(db)
        .await?;
    Ok(())
}

const REGISTER: &str = "
    UPDATE outbox_reconciled_epoch SET loss_blocks_all_writes = $1, has_repairers = $2, epoch = coalesce(epoch, '')
    WHERE (loss_blocks_all_writes, has_repairers) <> ($1, $2) OR epoch IS NULL";

const FIRST_COMPARISON: &str = "
    SELECT compared_at, now() < scan_until AS is_scanning FROM outbox_reconciled_epoch WHERE compared_epoch = $1";

const START_WAITING: &str = "
    UPDATE outbox_reconciled_epoch SET waiting_epoch = $1, waiting_since = now()
    WHERE database_epoch() = $1 AND waiting_epoch IS DISTINCT FROM $1";

const RECORD_PROGRESS: &str =
    "UPDATE outbox_reconciled_epoch SET waiting_since = now() WHERE waiting_epoch = $1";

const RECORD_COMPARISON: &str = "
    UPDATE outbox_reconciled_epoch SET compared_epoch = $1, compared_at = now(), scan_until = now() + $2
    WHERE database_epoch() = $1 AND compared_epoch IS DISTINCT FROM $1";

/// A process that lacks the service's repairers ($2) has not tried the repairs, so it may open the
/// barrier only if nothing is lost.
const OPEN_AFTER_REPAIRS: &str = "
    UPDATE outbox_reconciled_epoch SET epoch = $1
    WHERE database_epoch() = $1 AND epoch IS DISTINCT FROM $1
      AND ($2 OR NOT has_repairers OR NOT EXISTS (SELECT FROM recovered_events WHERE resolved_at IS NULL))";

const RECORD_LINEAGE: &str = "
    UPDATE outbox_reconciled_epoch SET lineage = database_lineage()
    WHERE database_epoch() = $1 AND epoch = $1 AND lineage IS DISTINCT FROM database_lineage()";

/// True if the database is new, or has only restarted since the barrier was last open.
macro_rules! has_lost_nothing {
    () => {
        "coalesce(lineage = database_lineage(), lineage IS NULL AND compared_epoch IS NULL)"
    };
}

const MUST_WAIT_FOR_BROKER: &str = concat!(
    "SELECT EXISTS (SELECT FROM outbox_reconciled_epoch WHERE epoch <> $1 AND NOT ",
    has_lost_nothing!(),
    ")"
);

/// A database that has never been compared has never reached the broker, so it does not wait at all.
const OPEN_WITHOUT_BROKER: &str = concat!(
    "
    UPDATE outbox_reconciled_epoch SET epoch = $1, lineage = database_lineage()
    WHERE database_epoch() = $1 AND epoch IS DISTINCT FROM $1 AND compared_epoch IS DISTINCT FROM $1
      AND (compared_epoch IS NULL OR (waiting_epoch = $1 AND waiting_since < now() - $2))
      AND ",
    has_lost_nothing!()
);
