//! Plays the service whose stream the tested service consumes.

use std::time::Duration;

use outbox_core::admin::Operator;
use outbox_core::{Broker, Outbox, Runtime, RuntimeConfig, SetupError, StreamSpec};
use sqlx::PgPool;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use crate::{Nats, new_database};

/// A real outbox with its relay, so that the audit can compare it with the tested service's inbox.
pub(super) struct Producer {
    pub outbox: Outbox,
    pub operator: Operator,
    _runtime: AbortOnDropHandle<Result<(), SetupError>>,
}

impl Producer {
    pub async fn start(stream: &StreamSpec, nats: &Nats) -> anyhow::Result<Self> {
        let db = PgPool::connect(&new_database("producer").await?).await?;
        outbox_core::migrate(&db).await?;
        let outbox = Outbox::new(db.clone());
        let broker = Broker::connect(nats.url(), stream.service()).await?;
        // Short times, so that the relay publishes again soon after a crash of the broker.
        let mut config = RuntimeConfig::default();
        config.relay.lease = Duration::from_secs(2);
        config.relay.publish_timeout = Duration::from_secs(1);
        config.relay.backoff.base = Duration::from_millis(100);
        config.relay.backoff.max = Duration::from_secs(1);
        let runtime = Runtime::new(outbox.clone(), broker, config).publish(stream.clone());
        let runtime = tokio::spawn(runtime.run(CancellationToken::new()));
        Ok(Self {
            outbox,
            operator: Operator::new(db, stream.service(), "harness"),
            _runtime: AbortOnDropHandle::new(runtime),
        })
    }
}
