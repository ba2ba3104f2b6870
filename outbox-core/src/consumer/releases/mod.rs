//! Registers what each running release of a service consumes, in the table `inbox_subscriptions`. A
//! *release* is one version of the service's code.
//!
//! During a deploy or a rollback, the instances of two releases share each durable consumer.
//! So a release registers its filter and its handlers before it consumes, and an instance leaves an
//! event to another release that can handle it. Heartbeats keep a registration alive, and the
//! registration expires a minute after the last instance of its release has stopped. `event_types`
//! remembers the handled types beyond that minute. `outboxctl` reads the table too.

pub mod event_types;
pub mod new_name;
pub mod other_filters;

use std::time::Duration;

use sqlx::PgPool;

use super::Handlers;
use super::Subscription;
use super::handlers::handler_key;
use crate::db::{Timestamp, with_db_timeout};
use crate::telemetry::health::Health;

const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(10);

/// Keeps the subscriptions of this process registered.
pub(crate) struct Registrations {
    db: PgPool,
    declarations: Vec<Declaration>,
}

struct Declaration {
    subscription: Subscription,
    handlers: Vec<String>,
    has_external_calls: bool,
}

impl Registrations {
    pub fn new(db: PgPool, subscriptions: &[(Subscription, Handlers)]) -> Self {
        let declarations = subscriptions
            .iter()
            .map(|(subscription, handlers)| Declaration {
                subscription: subscription.clone(),
                handlers: handler_keys(subscription, handlers),
                has_external_calls: handlers.has_external_calls(),
            });
        Self {
            db,
            declarations: declarations.collect(),
        }
    }

    /// Sends one heartbeat for each subscription, and deletes the registrations of releases that
    /// have stopped.
    pub async fn run_once(&self) -> sqlx::Result<()> {
        let mut may_expire_others = false;
        for Declaration {
            subscription,
            handlers,
            has_external_calls,
        } in &self.declarations
        {
            may_expire_others = sqlx::query_scalar(HEARTBEAT)
                .bind(&subscription.durable)
                .bind(&subscription.stream.name)
                .bind(&subscription.filter)
                .bind(subscription.is_ordered)
                .bind(subscription.start_time(&self.db).await?.map(Timestamp))
                .bind(has_external_calls)
                .bind(&subscription.projection_tables)
                .bind(handlers)
                .fetch_one(&self.db)
                .await?;
        }
        let declared = self.declarations.iter();
        let consumers: Vec<_> = declared.map(|own| &*own.subscription.durable).collect();
        if !consumers.is_empty() {
            event_types::remember(&self.db, &consumers).await?;
        }
        if !may_expire_others {
            return Ok(());
        }
        let expired: Vec<(String, Vec<String>)> =
            sqlx::query_as(EXPIRE).fetch_all(&self.db).await?;
        for (subscription, handlers) in expired {
            tracing::info!(
                subscription,
                ?handlers,
                "another release has stopped, so its registration has ended"
            );
        }
        Ok(())
    }

    /// Sends heartbeats until this future is dropped, and reports failures to `health`.
    pub async fn run(self, health: Health) {
        let mut interval = HEARTBEAT_INTERVAL;
        loop {
            tokio::time::sleep(interval).await;
            let result = with_db_timeout(self.run_once()).await;
            health.report("registration", &result);
            interval = if result.is_ok() {
                HEARTBEAT_INTERVAL
            } else {
                Duration::from_secs(1)
            };
        }
    }
}

/// The keys of the handlers, and that of an unordered subscription's filter: see `other_filters`.
fn handler_keys(subscription: &Subscription, handlers: &Handlers) -> Vec<String> {
    let mut keys = handlers.keys();
    if !subscription.is_ordered {
        let filter = other_filters::type_of(&subscription.filter);
        keys.push(handler_key(&filter, other_filters::VERSION));
    }
    keys
}

/// Inserts or refreshes a registration. Returns true if this release has sent its heartbeats for a
/// minute without a break. Only then does the silence of another release prove that the other
/// release has stopped. After an outage of the database every heartbeat is old, and the first
/// release to reconnect would otherwise delete the registrations of releases that still run.
const HEARTBEAT: &str = "
    INSERT INTO inbox_subscriptions AS stored
        (consumer, stream, filter, is_ordered, start_time, has_external_calls, projection_tables, handlers, declaration)
    VALUES ($1, $2, $3, $4, $5, $6, $7, $8, md5(ROW($3, $4, extract(epoch FROM $5), $6, $7, $8)::text))
    ON CONFLICT (consumer, stream, declaration) DO UPDATE
    SET heartbeat_at = now(),
        running_since = CASE WHEN stored.heartbeat_at > now() - interval '30 seconds' THEN stored.running_since ELSE now() END
    RETURNING running_since < now() - interval '1 minute'";

const EXPIRE: &str = "DELETE FROM inbox_subscriptions WHERE heartbeat_at < now() - interval '1 minute' RETURNING consumer, handlers";
