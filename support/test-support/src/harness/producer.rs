//! Plays the service whose stream the tested service consumes.

use std::time::Duration;

use outbox_core::{
    Broker, DomainEvent, EventContext, Outbox, Runtime, RuntimeConfig, SetupError, StreamSpec,
};
use outboxctl::admin::Operator;
use serde::Serialize;
use sqlx::PgPool;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::WAIT_TIMEOUT;
use crate::{Nats, new_migrated_database, wait_until};

/// A real outbox with its relay, so that the audit can compare it with the tested service's inbox.
#[derive(Debug)]
pub(super) struct Producer {
    db: PgPool,
    outbox: Outbox,
    pub operator: Operator,
    _runtime: AbortOnDropHandle<Result<(), SetupError>>,
}

impl Producer {
    pub async fn start(stream: &StreamSpec, nats: &Nats) -> anyhow::Result<Self> {
        let migrate = async |db| Ok(outbox_core::migrate(&db).await?);
        let db = PgPool::connect(&new_migrated_database("producer", migrate).await?).await?;
        let outbox = Outbox::new(db.clone());
        let broker = Broker::connect(nats.url(), stream.service()).await?;
        // Short times, so that the relay publishes again soon after a crash of the broker.
        let mut config = RuntimeConfig::default();
        config.relay.lease = Duration::from_secs(2);
        config.relay.publish_timeout = Duration::from_secs(1);
        config.relay.backoff.base = Duration::from_millis(100);
        config.relay.backoff.max = Duration::from_secs(1);
        let runtime = Runtime::new(outbox.clone(), broker, config).with_stream(stream.clone());
        let runtime = tokio::spawn(runtime.run(CancellationToken::new()));
        Ok(Self {
            operator: Operator::new(db.clone(), stream.service(), "harness"),
            db,
            outbox,
            _runtime: AbortOnDropHandle::new(runtime),
        })
    }

    /// Appends the next event of the aggregate `key`.
    pub async fn append<E: DomainEvent + Serialize>(
        &self,
        key: impl ToString,
        event: &E,
    ) -> anyhow::Result<()> {
        let context = EventContext::new("harness");
        // A new outbox refuses writes until it has compared itself with its stream.
        let begin = async || self.outbox.begin(&context).await;
        let mut tx = wait_until(*WAIT_TIMEOUT, "the producer can write", begin).await?;
        tx.append_next(key, event).await?;
        Ok(tx.commit().await?)
    }

    pub async fn has_published_all(&self) -> sqlx::Result<bool> {
        let sql = "SELECT NOT EXISTS (SELECT FROM outbox_deliveries WHERE published_at IS NULL)";
        sqlx::query_scalar(sql).fetch_one(&self.db).await
    }
}
