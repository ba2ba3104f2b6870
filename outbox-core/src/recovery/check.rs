//! What the reconciler's checks have in common: the trait through which the reconciler runs them,
//! and a way to read a stream without a consumer.

use std::iter::Peekable;

use futures::future::try_join_all;
use futures::{Stream, StreamExt, TryStreamExt};
use sqlx::postgres::PgArguments;
use sqlx::query::Query;
use sqlx::{PgPool, Postgres};

use crate::consumer::ConsumerError;
use crate::db::with_db_timeout;
use crate::event::WireMessage;
use crate::nats::broker::{Broker, BrokerError};
use crate::nats::message::StoredMessage;
use crate::outbox::Outbox;

/// How many messages a scan requests at once. The number is small because each message may have a
/// megabyte, which we learn only when it arrives.
const SCAN_CONCURRENCY: usize = 8;

/// A chunk of a scan ends when it has this many messages or bytes.
const CHUNK_MESSAGES: usize = 128;
const CHUNK_BYTES: usize = 2 * 1024 * 1024;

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

/// Reads the messages at these stream sequences, in order and in chunks, and leaves out those that
/// the stream no longer has. The scan needs no consumer, so it changes nothing at the broker.
pub(crate) fn scan<'a>(
    broker: &'a Broker,
    stream: &'a str,
    sequences: impl Iterator<Item = u64> + Send + 'a,
) -> impl Stream<Item = Result<Vec<WireMessage>, BrokerError>> + Send + Unpin + 'a {
    scan_stored(broker, stream, sequences)
        .map_ok(|chunk| chunk.into_iter().map(|stored| stored.message).collect())
}

/// Does the same as [`scan`], and keeps what else is known about each message.
pub(super) fn scan_stored<'a>(
    broker: &'a Broker,
    stream: &'a str,
    sequences: impl Iterator<Item = u64> + Send + 'a,
) -> impl Stream<Item = Result<Vec<StoredMessage>, BrokerError>> + Send + Unpin + 'a {
    futures::stream::try_unfold(sequences.peekable(), move |mut sequences| async move {
        if sequences.peek().is_none() {
            return Ok(None);
        }
        let chunk = read_chunk(broker, stream, &mut sequences).await?;
        Ok(Some((chunk, sequences)))
    })
    .boxed()
}

/// Reads the messages of the next few `sequences`.
async fn read_chunk(
    broker: &Broker,
    stream: &str,
    sequences: &mut Peekable<impl Iterator<Item = u64>>,
) -> Result<Vec<StoredMessage>, BrokerError> {
    let mut chunk = Vec::new();
    let mut bytes = 0;
    while sequences.peek().is_some() && chunk.len() < CHUNK_MESSAGES && bytes < CHUNK_BYTES {
        let requests = sequences
            .take(SCAN_CONCURRENCY)
            .map(|sequence| broker.message_at(stream, sequence));
        for stored in try_join_all(requests).await?.into_iter().flatten() {
            bytes += stored.message.payload.len();
            chunk.push(stored);
        }
    }
    Ok(chunk)
}
