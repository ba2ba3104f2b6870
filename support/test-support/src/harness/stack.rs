//! The tested service, and everything around it.
//!
//! ```text
//! requests ──▶ service ──proxy──▶ its database
//!                 └─────proxy──▶ broker ◀── one producer for each consumed stream
//! ```

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::ensure;
use outbox_core::admin::{self, Operator, Status};
use outbox_core::config::RetentionConfig;
use outbox_core::{Broker, Subscription};
use sqlx::PgPool;

use super::producer::Producer;
use super::{Harness, WAIT_TIMEOUT};
use crate::{Nats, Proxy, Service, new_database, wait_until};

/// With the defaults, the work of a crashed process would wait eight seconds for its successor.
const SHORT_TIMES: [(&str, &str); 8] = [
    ("RELAY_LEASE", "1s"),
    ("RELAY_PUBLISH_TIMEOUT", "500ms"),
    ("RELAY_POLL_MAX", "200ms"),
    ("RELAY_BACKOFF_BASE", "100ms"),
    ("RELAY_BACKOFF_MAX", "1s"),
    ("CONSUMER_ACK_WAIT", "2s"),
    ("CONSUMER_BACKOFF_BASE", "100ms"),
    ("CONSUMER_BACKOFF_MAX", "1s"),
];

const AUDIT_RECHECK_DELAY: Duration = Duration::from_millis(500);

/// A running service with a database and a broker of its own. Everything stops on drop.
pub struct Stack {
    // The first field, so that the service ends before its servers.
    /// The service's process.
    pub service: Service,
    /// The service's database.
    pub db: PgPool,
    /// By the name of their stream.
    pub(super) producers: BTreeMap<String, Producer>,
    pub(super) to_database: Proxy,
    pub(super) to_broker: Proxy,
    pub(super) nats: Nats,
    subscriptions: Vec<Subscription>,
    broker: Broker,
}

impl Stack {
    pub(super) async fn start(harness: &Harness) -> anyhow::Result<Self> {
        let nats = Nats::start().await?;
        let events = harness.events.iter();
        let subscriptions: Vec<_> = events.map(|event| event.subscription.clone()).collect();
        let mut producers = BTreeMap::new();
        for Subscription { stream, .. } in &subscriptions {
            if !producers.contains_key(&stream.name) {
                producers.insert(stream.name.clone(), Producer::start(stream, &nats).await?);
            }
        }

        let database = new_database("service").await?;
        let (database_url, to_database) = Proxy::of(&database).await?;
        let (nats_url, to_broker) = Proxy::of(nats.url()).await?;
        let mut settings = vec![
            ("DATABASE_URL", &*database_url),
            ("NATS_URL", &*nats_url),
            ("RELAY", "embedded"),
        ];
        settings.extend(SHORT_TIMES);
        for (variable, value) in &harness.settings {
            settings.push((variable, value));
        }
        let service = Service::start_program(&harness.program, &settings)?;
        service.wait_until_ready(WAIT_TIMEOUT).await?;
        let stack = Self {
            service,
            db: PgPool::connect(&database).await?,
            broker: Broker::connect(nats.url(), "harness").await?,
            producers,
            to_database,
            to_broker,
            nats,
            subscriptions,
        };
        // This also waits for the durable consumers. One that starts at `Now` would skip an event
        // from before its start.
        stack.wait_until_idle().await?;
        Ok(stack)
    }

    fn operator(&self) -> Operator {
        Operator::new(self.db.clone(), self.service.name(), "harness")
    }

    pub(super) async fn status(&self) -> anyhow::Result<Status> {
        Ok(admin::status(&self.operator()).await?)
    }

    /// Waits until no event is on its way, in the sequence in which an event travels.
    pub(super) async fn wait_until_idle(&self) -> anyhow::Result<()> {
        wait_until(WAIT_TIMEOUT, "all work is done", async || {
            for (stream, producer) in &self.producers {
                let unpublished = admin::status(&producer.operator).await?.states;
                ensure!(unpublished.is_empty(), "for {stream}: {unpublished:?}");
            }
            // A redelivery that is still to come could double an effect after the checks.
            for subscription in &self.subscriptions {
                let (undelivered, unacknowledged) = subscription.lag(&self.broker).await?;
                ensure!(
                    undelivered + unacknowledged == 0,
                    "{} has {undelivered} undelivered and {unacknowledged} unacknowledged messages",
                    subscription.durable
                );
            }
            let Status { parked, states, .. } = self.status().await?;
            ensure!(parked.is_empty(), "parked events: {parked:?}");
            ensure!(states.is_empty(), "unpublished events: {states:?}");
            Ok(())
        })
        .await
    }

    /// Compares each outbox with its stream, and each stream with the service's inbox.
    pub(super) async fn audit(&self) -> anyhow::Result<()> {
        let producers = self.producers.values();
        let mut operators: Vec<_> = producers.map(|it| it.operator.clone()).collect();
        operators.push(self.operator());
        let retention = RetentionConfig::default().outbox;
        let audit = admin::audit(&operators, retention, AUDIT_RECHECK_DELAY, &self.broker).await?;
        println!("the audit compared {:?}", audit.checked);
        ensure!(
            audit.findings.is_empty(),
            "the audit found {:#?}",
            audit.findings
        );
        Ok(())
    }
}
