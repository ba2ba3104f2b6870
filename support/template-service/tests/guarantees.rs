//! The guarantees of template-service, on real servers.

#![allow(clippy::unwrap_used)] // test helpers may panic

use std::error::Error;
use std::time::Duration;

use axum::http::StatusCode;
use outbox_core::{EventContext, Outbox};
use serde_json::{Value, json};
use sqlx::PgPool;
use template_service::parcel;
use test_support::{Nats, Service, eventually, http_client, new_database};
use uuid::Uuid;

const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

async fn migrated_database() -> PgPool {
    let db = PgPool::connect(&new_database("template").await.unwrap())
        .await
        .unwrap();
    service_kit::migrate(&db, &sqlx::migrate!("../../migrations/template-service"))
        .await
        .unwrap();
    db
}

/// A service process with its own database.
struct Fixture {
    db: PgPool,
    service: Service,
}

impl Fixture {
    async fn start(nats: &Nats) -> Self {
        let database = new_database("template").await.unwrap();
        let settings = [
            ("DATABASE_URL", database.as_str()),
            ("NATS_URL", nats.url()),
        ];
        let service =
            Service::start_program(env!("CARGO_BIN_EXE_template-service"), &settings).unwrap();
        Self {
            db: PgPool::connect(&database).await.unwrap(),
            service,
        }
    }

    fn url(&self, id: Uuid) -> String {
        self.service.url(&format!("/parcels/{id}"))
    }

    /// Retries, because the service may still be migrating.
    async fn put(&self, id: Uuid) -> StatusCode {
        eventually(WAIT_TIMEOUT, "the service creates the parcel", async || {
            let response = http_client().put(self.url(id)).send().await?;
            response
                .error_for_status()
                .map(|response| response.status())
        })
        .await
    }

    /// How many events the parcel has, once it exists and they are published.
    async fn events_of(&self, id: Uuid) -> i64 {
        eventually(
            WAIT_TIMEOUT,
            "the parcel exists and its events are published",
            async || -> Result<i64, Box<dyn Error>> {
                let parcel = http_client().get(self.url(id)).send().await?.error_for_status()?;
                let parcel: Value = parcel.json().await?;
                let published =
                    "SELECT count(*) FROM outbox_deliveries WHERE aggregate_id = $1::text AND published_at IS NOT NULL";
                let published: i64 = sqlx::query_scalar(published).bind(id).fetch_one(&self.db).await?;
                if parcel["version"] == published { Ok(published) } else { Err(parcel.to_string().into()) }
            },
        )
        .await
    }
}

#[tokio::test]
async fn a_repeated_request_creates_one_parcel() {
    let nats = Nats::start().await.unwrap();
    let service = Fixture::start(&nats).await;
    let [one, other] = [Uuid::now_v7(), Uuid::now_v7()];
    assert_eq!(
        [service.put(one).await, service.put(one).await],
        [StatusCode::CREATED, StatusCode::NO_CONTENT]
    );
    assert_eq!(service.put(other).await, StatusCode::CREATED);
    assert_eq!(service.events_of(one).await, service.events_of(other).await);
}

#[tokio::test]
async fn no_parcel_can_be_deleted() {
    let db = migrated_database().await;
    let mut tx = Outbox::new(db.clone())
        .begin(&EventContext::new("a-test"))
        .await
        .unwrap();
    parcel::create(&mut tx, Uuid::now_v7()).await.unwrap();
    let error = sqlx::query("DELETE FROM parcels")
        .execute(&mut *tx)
        .await
        .unwrap_err();
    assert_eq!(
        error.as_database_error().unwrap().code().as_deref(),
        Some("23001")
    );
}

#[tokio::test]
#[ignore = "needs schemathesis"]
async fn responses_match_the_openapi_document() {
    let nats = Nats::start().await.unwrap();
    let service = Fixture::start(&nats).await;
    service.put(Uuid::now_v7()).await;
    test_support::contracts::assert_api(&service.service, json!({})).await;
}

// dev: if it publishes
#[tokio::test]
async fn each_parcel_and_its_events_commit_together() {
    let db = migrated_database().await;

    let id = Uuid::now_v7();
    let mut tx = Outbox::new(db.clone())
        .begin(&EventContext::new("a-test"))
        .await
        .unwrap();
    assert!(parcel::create(&mut tx, id).await.unwrap());
    tx.dry_run().await.unwrap();
    let events: i64 = sqlx::query_scalar("SELECT count(*) FROM outbox_events")
        .fetch_one(&db)
        .await
        .unwrap();
    assert_eq!(
        (parcel::find(&db, id).await.unwrap().is_none(), events),
        (true, 0)
    );
}

// dev: end
// dev: if it consumes
mod consumed {
    use outbox_core::config::StreamConfig;
    use outbox_core::nats::{MESSAGE_ID, OutboxStream};
    use outbox_core::testing::TestInbox;
    use outbox_core::{AggregateId, Broker, Envelope, EventContext, Outcome, Subscription};

    use super::*;

    /// Each consumed event with its aggregate type, its version and its golden file.
    fn events() -> Vec<(Subscription, &'static str, &'static str, u32, &'static str)> {
        vec![
            // dev: for each consumed stream
            // dev: for each consumed event
            (
                template_service::samples::subscription(),
                "sample",
                "SampleTaken",
                <template_service::samples::SampleTaken as outbox_core::DomainEvent>::VERSION,
                include_str!("../../../docs/contracts/SampleTaken.v1.json"),
            ),
            // dev: end
            // dev: end
        ]
    }

    /// Publishes an event twice, bypassing the broker's deduplication.
    async fn publish_twice(
        stream: &OutboxStream,
        aggregate_type: &str,
        event_type: &str,
        version: u32,
        payload: &'static str,
    ) -> Uuid {
        let [id, key] = [Uuid::now_v7(), Uuid::now_v7()];
        let event = Envelope {
            id,
            source: stream.spec().source.clone(),
            event_type: event_type.to_owned(),
            version,
            aggregate: AggregateId::new(aggregate_type, key),
            sequence: 1,
            time: String::new(),
            context: EventContext::new("a-test"),
            attributes: Default::default(),
            payload: payload.into(),
        };
        for message_id in [Uuid::now_v7(), Uuid::now_v7()] {
            let mut message = event.to_message(&stream.spec().subject_prefix).unwrap();
            message
                .headers
                .insert(MESSAGE_ID.to_owned(), message_id.to_string());
            stream.publish(message).await.unwrap();
        }
        key
    }

    /// The quick way to test a handler: no broker and no running service.
    #[tokio::test]
    async fn each_handler_applies_its_event() {
        // dev: for each consumed stream
        // dev: for each consumed event
        let db = migrated_database().await;
        let golden = include_str!("../../../docs/contracts/SampleTaken.v1.json");
        let event: template_service::samples::SampleTaken = serde_json::from_str(golden).unwrap();
        let inbox = TestInbox::new(db.clone(), template_service::samples::handlers())
            .await
            .unwrap();
        assert_eq!(
            inbox.deliver(Uuid::nil(), 1, &event).await.unwrap(),
            Outcome::Applied,
            "{:?}",
            inbox.errors().await
        );
        assert!(parcel::find(&db, Uuid::nil()).await.unwrap().is_some());
        // dev: end
        // dev: end
    }

    /// Counts each attempt to create the parcel, also if the parcel exists and nothing changes.
    const COUNT_EFFECTS: &str = "
    CREATE TABLE effects (id uuid);
    CREATE FUNCTION count_effect() RETURNS trigger LANGUAGE plpgsql AS
        'BEGIN INSERT INTO effects VALUES (NEW.id); RETURN NEW; END';
    CREATE TRIGGER count_effect BEFORE INSERT ON parcels FOR EACH ROW EXECUTE FUNCTION count_effect()";

    #[tokio::test]
    async fn an_event_that_arrives_twice_has_one_effect() {
        let nats = Nats::start().await.unwrap();
        let service = Fixture::start(&nats).await;
        service.put(Uuid::now_v7()).await;
        sqlx::raw_sql(COUNT_EFFECTS)
            .execute(&service.db)
            .await
            .unwrap();
        for (subscription, aggregate_type, event_type, version, payload) in events() {
            let broker = Broker::connect(nats.url(), subscription.stream.service())
                .await
                .unwrap();
            broker.connected().await.unwrap();
            let name = subscription.stream.clone();
            let stream =
                OutboxStream::new(broker.clone(), name, StreamConfig::default(), WAIT_TIMEOUT);
            stream.ensure().await.unwrap();
            let one = publish_twice(&stream, aggregate_type, event_type, version, payload).await;
            eventually(
                WAIT_TIMEOUT,
                "both messages are acknowledged",
                async || match subscription.lag(&broker).await {
                    Ok((0, 0)) => Ok(()),
                    lag => Err(format!("{lag:?}")),
                },
            )
            .await;
            let effects = "SELECT count(*) FROM effects WHERE id = $1";
            let effects: i64 = sqlx::query_scalar(effects)
                .bind(one)
                .fetch_one(&service.db)
                .await
                .unwrap();
            assert_eq!(effects, 1, "{event_type}");
        }
    }
}
// dev: end
