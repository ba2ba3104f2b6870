//! What the reconciler's checks have in common, above all the trait through which it runs them.

use sqlx::postgres::PgArguments;
use sqlx::query::Query;
use sqlx::{PgPool, Postgres};

use crate::consumer::ConsumerError;
use crate::db::with_db_timeout;
use crate::nats::broker::{Broker, BrokerError};
use crate::outbox::Outbox;

/// One comparison of the database with a stream.
pub trait Check: Send + 'static {
    /// The check's name in health reports.
    fn component(&self) -> String;

    /// Compares and repairs once. `database_epoch` is what [`read_database_epoch`] returns now.
    fn run_once(
        &mut self,
        database_epoch: &str,
    ) -> impl Future<Output = Result<(), ReconcileError>> + Send;

    /// Runs in place of [`run_once`](Self::run_once) while the process may write to its database,
    /// but cannot use the broker yet.
    fn run_without_broker(
        &mut self,
        _database_epoch: &str,
    ) -> impl Future<Output = sqlx::Result<()>> + Send {
        std::future::ready(Ok(()))
    }

    /// Completes when the check must run at once.
    fn requested(&self) -> impl Future<Output = ()> + Send {
        std::future::pending()
    }
}

/// Why a check did not finish. The reconciler runs the check again after a backoff.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "each variant wraps its source")]
pub enum ReconcileError {
    #[error(transparent)]
    Broker(#[from] BrokerError),
    #[error("the database cannot be compared with its stream")]
    Database(#[from] sqlx::Error),
    #[error(transparent)]
    Consumer(#[from] ConsumerError),
}

/// An opaque value that changes whenever the database may have been restored. Within an epoch,
/// every commit stays.
pub async fn read_database_epoch(db: &PgPool) -> sqlx::Result<String> {
    with_db_timeout(sqlx::query_scalar("SELECT database_epoch()").fetch_one(db)).await
}

/// Clears the failures of `components` if the query `pending` finds no row.
///
/// A failure normally ends with the component's next success. But if another instance or an operator
/// has finished the failing work, this process has nothing left at which it could succeed.
pub(super) async fn clear_stale_failures(
    outbox: &Outbox,
    components: &[impl AsRef<str>],
    pending: Query<'_, Postgres, PgArguments>,
) -> sqlx::Result<()> {
    let is_failing = components
        .iter()
        .any(|component| outbox.health.is_failing(component.as_ref()));
    if is_failing
        && with_db_timeout(pending.fetch_optional(&outbox.db))
            .await?
            .is_none()
    {
        components
            .iter()
            .for_each(|component| outbox.health.recover(component.as_ref()));
    }
    Ok(())
}

/// Runs `work`, but fails as soon as the broker is not connected. Otherwise each request in `work`
/// would wait for its timeout.
pub(super) async fn while_connected<T>(
    broker: &Broker,
    work: impl Future<Output = Result<T, ReconcileError>>,
) -> Result<T, ReconcileError> {
    tokio::select! {
        biased;
        () = broker.disconnected() => Err(BrokerError::request("not connected").into()),
        result = work => result,
    }
}
