//! Fills a projection again after `outboxctl rebuild` has emptied its tables
//! and its inbox.
//!
//! That command leaves a row in `inbox_rebuilds`, which says where to go on in the stream. The
//! check reads the messages from there and hands them to the consumer, until it reaches the end of
//! the stream and deletes the row.
//!
//! The check does not rewind the durable consumer, because the durable may belong to an
//! administrator. So new events keep arriving during the rebuild. If event 5 of order 42 arrives
//! before the rebuild has reached events 1 to 4, the inbox parks it like any other early event.

use std::sync::Arc;

use futures::TryStreamExt;
use sqlx::PgPool;
use uuid::Uuid;

use crate::consumer::Consumer;
use crate::consumer::filter::MessageFilter;
use crate::consumer::handlers::{CallResult, ErasedHandler, HandlerFuture};
use crate::db::database_epoch::EpochSource;
use crate::db::incidents::{self, IncidentKind, LostRange};
use crate::db::with_db_timeout;
use crate::event::Envelope;
use crate::handler::HandlerError;
use crate::nats::broker::Broker;
use crate::nats::scan::scan;
use crate::outbox::Transaction;
use crate::recovery::check::{Check, ReconcileError};

/// The progress is stored after this many messages, so an interrupted rebuild repeats at most one
/// batch. The inbox drops the repeated events as duplicates.
const BATCH_SIZE: i64 = 256;

/// Carries out the rebuild of one projection, if an operator has started one.
pub(crate) struct RebuildCheck {
    pub db: PgPool,
    pub broker: Broker,
    pub consumer: Consumer,
}

impl Check for RebuildCheck {
    fn component(&self) -> String {
        format!("rebuild of {}", self.consumer.subscription().component())
    }

    async fn run_once(&mut self, database_epoch: &str) -> Result<(), ReconcileError> {
        let Self {
            db,
            broker,
            consumer,
        } = &*self;
        let subscription = consumer.subscription();
        let stream = &subscription.stream.name;
        let progress = || {
            sqlx::query_as::<_, (Uuid, i64)>(PROGRESS)
                .bind(&subscription.durable)
                .bind(database_epoch)
                .fetch_optional(db)
        };
        while let Some((id, first)) = with_db_timeout(progress()).await? {
            let end = broker
                .stream(stream)
                .await?
                .cached_info()
                .state
                .last_sequence as i64;
            let last = end.min(first + BATCH_SIZE - 1);
            let mut chunks = scan(broker, stream, first as u64..=last as u64);
            while let Some(messages) = chunks.try_next().await? {
                consumer
                    .deliver(
                        &MessageFilter::new(db, subscription, None)
                            .select(messages)
                            .await?,
                    )
                    .await?;
            }
            // `scan` silently skips a message that has expired, and the projection then lacks its
            // event. So read where the stream begins after the batch, when that includes the
            // messages that expired during the scan.
            let last_removed = last.min(
                broker
                    .stream(stream)
                    .await?
                    .cached_info()
                    .state
                    .first_sequence as i64
                    - 1,
            );
            if last_removed >= first {
                let lost = LostRange::new(first, last_removed);
                let name = Some(&*subscription.durable);
                with_db_timeout(incidents::open(
                    db,
                    IncidentKind::MessagesMissed,
                    stream,
                    name,
                    lost,
                ))
                .await?;
            }
            let query = sqlx::query(if last == end { FINISH } else { ADVANCE })
                .bind(id)
                .bind(database_epoch)
                .bind(last + 1);
            with_db_timeout(query.execute(db)).await?;
        }
        Ok(())
    }
}

/// Returns the running rebuild of the subscription $1, unless the database epoch is no longer $2.
const PROGRESS: &str = "SELECT rebuild_id, next_sequence FROM inbox_rebuilds WHERE consumer = $1 AND database_epoch() = $2";
/// Stores that the rebuild $1 goes on at the stream sequence $3. Every instance runs the rebuild,
/// so `greatest` keeps a slow one from taking the progress back.
///
/// The statement does nothing if an operator has started the rebuild anew, which changes its id, or
/// if the database epoch is no longer $2. In both cases the effects of the batch may be gone.
const ADVANCE: &str = "UPDATE inbox_rebuilds SET next_sequence = greatest(next_sequence, $3) WHERE rebuild_id = $1 AND database_epoch() = $2";
/// Ends the rebuild $1, under the same conditions as `ADVANCE`.
const FINISH: &str = "DELETE FROM inbox_rebuilds WHERE rebuild_id = $1 AND database_epoch() = $2";

/// Wraps a projection's handler, and rejects an event for which the handler appends events. A
/// rebuild runs every handler again, so it would publish those events a second time.
pub(crate) struct WithoutEvents(pub Box<dyn ErasedHandler>);

impl ErasedHandler for WithoutEvents {
    fn call(
        &self,
        envelope: Arc<Envelope>,
        epochs: Option<EpochSource>,
    ) -> HandlerFuture<'_, CallResult> {
        self.0.call(envelope, epochs)
    }

    fn handle<'a>(
        &'a self,
        tx: &'a mut Transaction,
        events: Vec<&'a CallResult>,
        is_shared: bool,
    ) -> HandlerFuture<'a, ()> {
        Box::pin(async move {
            self.0.handle(tx, events, is_shared).await?;
            if tx.events.is_empty() {
                Ok(())
            } else {
                Err(HandlerError::Reject(
                    "a projection cannot append events".to_owned(),
                ))
            }
        })
    }
}
