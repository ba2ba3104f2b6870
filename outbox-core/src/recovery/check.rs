//! The interface and helpers of the reconciler's checks.

use std::ops::RangeInclusive;

use futures::{Stream, StreamExt, TryStreamExt};
use sqlx::postgres::PgArguments;
use sqlx::query::Query;
use sqlx::{PgPool, Postgres};

use crate::broker::{Broker, BrokerError};
use crate::consumer::ConsumerError;
use crate::database::with_db_timeout;
use crate::event::WireMessage;
use crate::outbox::Outbox;

/// How many messages a scan requests at once.
const SCAN_CONCURRENCY: usize = 128;

/// One comparison of the database with a stream.
pub trait Check: Send + 'static {
    /// Its name in health reports.
    fn component(&self) -> String;

    /// Compares and repairs once. `epoch` is the current [`database_epoch`].
    fn run_once(&mut self, epoch: &str) -> impl Future<Output = Result<(), ReconcileError>> + Send;

    /// Completes when the check must run at once.
    fn requested(&self) -> impl Future<Output = ()> + Send {
        std::future::pending()
    }
}

/// Why a check did not finish. Run it again.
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

/// An opaque value that changes whenever the database may have been restored. Within an epoch, every commit stays.
pub async fn database_epoch(db: &PgPool) -> sqlx::Result<String> {
    with_db_timeout(sqlx::query_scalar("SELECT database_epoch()").fetch_one(db)).await
}

/// Clears the failures of `components` if `pending` finds no row: another instance or an operator has finished their work.
pub(super) async fn clear_stale_failures(
    outbox: &Outbox,
    components: &[impl AsRef<str>],
    pending: Query<'_, Postgres, PgArguments>,
) -> sqlx::Result<()> {
    let is_failing = components.iter().any(|component| outbox.health.is_failing(component.as_ref()));
    if is_failing && with_db_timeout(pending.fetch_optional(&outbox.db)).await?.is_none() {
        components.iter().for_each(|component| outbox.health.recover(component.as_ref()));
    }
    Ok(())
}

/// Runs `work`, but fails as soon as the broker is not connected.
pub(super) async fn while_connected(
    broker: &Broker,
    work: impl Future<Output = Result<(), ReconcileError>>,
) -> Result<(), ReconcileError> {
    tokio::select! {
        biased;
        () = broker.disconnected() => Err(BrokerError::request("not connected").into()),
        result = work => result,
    }
}

/// Reads the messages that the stream still has in this range, in order and in chunks, without a consumer.
pub(crate) fn scan<'a>(
    broker: &'a Broker,
    stream: &'a str,
    range: RangeInclusive<u64>,
) -> impl Stream<Item = Result<Vec<WireMessage>, BrokerError>> + Send + Unpin + 'a {
    futures::stream::iter(range)
        .chunks(SCAN_CONCURRENCY)
        .then(move |chunk| futures::future::try_join_all(chunk.into_iter().map(|at| broker.message_at(stream, at))))
        .map_ok(|chunk| chunk.into_iter().flatten().map(|stored| stored.message).collect())
        .boxed()
}
