//! Fills a projection again after [`admin::rebuild`](crate::admin::rebuild) has emptied its tables
//! and its inbox.
//!
//! It reads the stream without the durable consumer, which may belong to somebody else. New events
//! keep arriving, and the inbox parks them behind the old ones of their aggregates.

use std::sync::Arc;

use futures::TryStreamExt;
use sqlx::PgPool;
use uuid::Uuid;

use super::check::{Check, ReconcileError, scan};
use crate::consumer::Consumer;
use crate::consumer::database_epoch::EpochSource;
use crate::consumer::filter::MessageFilter;
use crate::consumer::handlers::{CallResult, ErasedHandler, HandlerFuture};
use crate::db::with_db_timeout;
use crate::event::Envelope;
use crate::handler::HandlerError;
use crate::nats::broker::Broker;
use crate::outbox::Transaction;
use crate::recovery::incidents::{self, IncidentKind, LostRange};

/// Progress is stored after this many messages.
const BATCH_SIZE: i64 = 256;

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

const PROGRESS: &str = "SELECT rebuild_id, next_sequence FROM inbox_rebuilds WHERE consumer = $1 AND database_epoch() = $2";
const ADVANCE: &str = "UPDATE inbox_rebuilds SET next_sequence = greatest(next_sequence, $3) WHERE rebuild_id = $1 AND database_epoch() = $2";
const FINISH: &str = "DELETE FROM inbox_rebuilds WHERE rebuild_id = $1 AND database_epoch() = $2";

/// Rejects the event if a projection's handler appends, because a rebuild would publish that again.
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
