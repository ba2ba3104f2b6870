//! Tests handlers against a real database, without NATS.
//!
//! ```no_run
//! # use outbox_core::{DomainEvent, Handlers, Outcome, testing::TestInbox};
//! # async fn example(db: sqlx::PgPool, handlers: Handlers, event: impl DomainEvent + serde::Serialize) -> anyhow::Result<()> {
//! let inbox = TestInbox::new(db, handlers).await?;
//! assert_eq!(inbox.deliver("ABC-1", 1, &event).await?, Outcome::Applied);
//! assert_eq!(inbox.deliver("ABC-1", 1, &event).await?, Outcome::Duplicate);
//! # Ok(()) }
//! ```
//!
//! These are the cases that you will usually want. If an outcome surprises you, read
//! `inbox.errors().await`.
//!
//! | To test | Do this |
//! |---|---|
//! | a duplicate | Deliver the same sequence twice, as above. |
//! | a gap | Deliver sequence 2 before sequence 1. The inbox parks event 2. |
//! | a retry | Let the handler fail, and call `retry_parked`, which skips the backoff. You always need that with the fake `ThirdParty`, whose first request fails. |
//! | a long outage | Keep the other system down, call `retry_parked` 25 times, and deliver again. You get `Outcome::Parked` if the handler returns `Unavailable`, and `Outcome::Dead` if a plain `?` has used up the attempts. |
//!
//! # Share a database between tests
//!
//! Stop any runtime before you truncate the tables, and leave out `_outbox_migrations` and your own
//! table of migrations. Then call `migrate`, which puts back the few rows that the library always
//! needs. Give the next test a new stream, because the library would take an empty outbox beside the
//! old stream for a restored backup, and bring the old events back.

use serde::Serialize;
use serde::de::DeserializeOwned;
use sqlx::PgPool;
use uuid::Uuid;

use crate::config::ConsumerConfig;
use crate::consumer::{Consumer, Handlers, Outcome, Subscription};
use crate::event::{AggregateId, DomainEvent, Envelope, EventContext, StreamSpec};
use crate::outbox::Outbox;

/// A consumer to which a test delivers events itself.
#[derive(Debug)]
pub struct TestInbox {
    consumer: Consumer,
    db: PgPool,
}

impl TestInbox {
    /// Creates the library's tables in `db` if they are missing.
    pub async fn new(db: PgPool, handlers: Handlers) -> anyhow::Result<Self> {
        crate::db::migrate::run_library_migrations(&db).await?;
        let stream = StreamSpec {
            name: "TEST".into(),
            subject_prefix: "test".into(),
            source: "/test".into(),
        };
        let subscription = Subscription::new(stream, "test");
        Ok(Self {
            consumer: Consumer::new(
                Outbox::new(db.clone()),
                subscription,
                handlers,
                ConsumerConfig::default(),
            )?,
            db,
        })
    }

    /// Delivers `event` as number `sequence` of the aggregate `key`. The same type, key and
    /// sequence make a duplicate.
    pub async fn deliver<E: DomainEvent + Serialize>(
        &self,
        key: impl ToString,
        sequence: i64,
        event: &E,
    ) -> anyhow::Result<Outcome> {
        Ok(self
            .consumer
            .deliver(&[envelope(key, sequence, event)?.to_message("test")?])
            .await?[0])
    }

    /// Processes each parked event that waits for an attempt once, without waiting for its backoff.
    pub async fn retry_parked(&self) -> anyhow::Result<()> {
        sqlx::query("UPDATE parked_events SET next_attempt_at = now() WHERE consumer = 'test' AND reason <> 'gap'")
            .execute(&self.db)
            .await?;
        self.consumer.deliver_parked().await?;
        Ok(())
    }

    /// The errors of the parked events, and the reasons of the dead letters.
    pub async fn errors(&self) -> anyhow::Result<Vec<String>> {
        let sql = "SELECT last_error FROM parked_events WHERE last_error IS NOT NULL UNION ALL SELECT reason FROM dead_letters";
        Ok(sqlx::query_scalar(sql).fetch_all(&self.db).await?)
    }
}

/// Returns the events of type `E` that your routes and handlers have appended for the aggregate
/// `key`, by their sequence. The relay need not have published them yet.
///
/// Fails if a payload is not an `E`.
pub async fn appended<E: DomainEvent + DeserializeOwned>(
    db: &PgPool,
    key: impl ToString,
) -> anyhow::Result<Vec<E>> {
    let payloads: Vec<String> = sqlx::query_scalar(
        "SELECT payload::text FROM outbox_events
         WHERE (aggregate_type, aggregate_id, event_type) = ($1, $2, $3)
         ORDER BY aggregate_sequence",
    )
    .bind(E::AGGREGATE)
    .bind(key.to_string())
    .bind(E::TYPE)
    .fetch_all(db)
    .await?;
    payloads
        .iter()
        .map(|payload| Ok(serde_json::from_str(payload)?))
        .collect()
}

/// Makes the scheduled [timeout](crate::timeouts) of type `E` with this key due now, so that a test
/// need not wait for a reminder that is due in five months.
///
/// Then call [`Dispatcher::run_once`](crate::timeouts::Dispatcher::run_once) to run the handler. A
/// running service finds the timeout by itself within ten seconds.
///
/// Fails if no such timeout is scheduled, for example because it was cancelled.
pub async fn make_timeout_due<E: DomainEvent>(
    db: &PgPool,
    key: impl ToString,
) -> anyhow::Result<()> {
    let key = key.to_string();
    let updated = sqlx::query(
        "UPDATE inbox_timeouts SET due_at = now() WHERE event_type = $1 AND key = $2 AND payload IS NOT NULL",
    )
    .bind(E::TYPE)
    .bind(&key)
    .execute(db)
    .await?;
    anyhow::ensure!(
        updated.rows_affected() > 0,
        "no timeout {} is scheduled for the key {key}",
        E::TYPE
    );
    Ok(())
}

/// `event` as number `sequence` of the aggregate `key`, from the source `/test`. Its id follows
/// from type, key and sequence.
pub fn envelope<E: DomainEvent + Serialize>(
    key: impl ToString,
    sequence: i64,
    event: &E,
) -> anyhow::Result<Envelope> {
    let aggregate = AggregateId::new(E::AGGREGATE, key);
    Ok(Envelope {
        id: crate::outbox::derived::event_id(Uuid::nil(), E::TYPE, &aggregate, sequence),
        source: "/test".to_owned(),
        event_type: E::TYPE.to_owned(),
        version: E::VERSION,
        aggregate,
        sequence,
        time: time::OffsetDateTime::now_utc()
            .format(&time::format_description::well_known::Rfc3339)?,
        context: EventContext::new("test"),
        attributes: Default::default(),
        payload: serde_json::to_vec(event)?.into(),
    })
}
