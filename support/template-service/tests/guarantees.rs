//! Tests that template-service loses no event and applies no event twice, even when the service
//! crashes. The tests run against real PostgreSQL and NATS servers.

#![allow(clippy::unwrap_used)] // test helpers may panic

use sqlx::PgPool;
use test_support::harness::Harness;
use test_support::new_database;
use uuid::Uuid;

/// Describes the work that the service does while the tests inject crashes and faults. The tests
/// cover only what is listed here, so add each new route that writes with `with_request`, and each
/// new event that the service consumes with `with_event`.
fn harness() -> Harness {
    Harness::new(env!("CARGO_BIN_EXE_template-service"))
        // dev: if it publishes
        .with_request(api::create_parcel)
        // dev: end
        // dev: for each consumed stream
        // dev: for each consumed event
        .with_event(
            template_service::samples::subscription(),
            |_id| handlers::sample_taken(),
            "SELECT consumed_events FROM parcels WHERE id = $1",
        )
    // dev: end
    // dev: end
}

#[tokio::test]
async fn a_crash_at_any_point_loses_and_doubles_nothing() {
    harness().assert_survives_crash_points().await;
}

#[tokio::test]
async fn random_faults_lose_and_double_nothing() {
    harness().assert_survives_faults().await;
}

async fn migrated_database() -> PgPool {
    let url = new_database("template").await.unwrap();
    let db = PgPool::connect(&url).await.unwrap();
    let migrations = sqlx::migrate!("../../migrations/template-service");
    service_kit::migrate(&db, &migrations).await.unwrap();
    db
}

// dev: if it publishes
#[tokio::test]
async fn no_parcel_can_be_deleted() {
    let outbox = outbox_core::Outbox::new(migrated_database().await);
    let context = outbox_core::EventContext::new("a-test");
    let mut tx = outbox.begin(&context).await.unwrap();
    template_service::parcel::create(&mut tx, Uuid::now_v7(), None)
        .await
        .unwrap();
    let deleted = sqlx::query("DELETE FROM parcels").execute(&mut *tx).await;
    let error = deleted.unwrap_err().to_string();
    assert!(error.contains("must not be deleted"), "{error}");
}

mod api {
    use axum::http::StatusCode;
    use serde_json::json;
    use test_support::{RequestBuilder, Service, http_client};

    use super::*;

    fn put(service: &Service, id: Uuid, reference: &str) -> RequestBuilder {
        let url = service.url(&format!("/parcels/{id}"));
        http_client()
            .put(url)
            .json(&json!({"reference": reference}))
    }

    /// A request that creates the parcel `id`. The id also serves as the reference, because no two
    /// parcels may have the same reference.
    pub fn create_parcel(service: &Service, id: Uuid) -> RequestBuilder {
        put(service, id, &id.to_string())
    }

    #[tokio::test]
    async fn a_request_may_be_repeated_and_must_bring_a_valid_and_free_reference() {
        let stack = harness().start().await;
        let first = Uuid::now_v7();
        let second = Uuid::now_v7();
        for (id, reference, expected) in [
            (first, "A-1", StatusCode::CREATED),
            (first, "A-1", StatusCode::NO_CONTENT),
            (first, "A-2", StatusCode::CONFLICT),
            (second, "A-1", StatusCode::CONFLICT),
            (second, "", StatusCode::UNPROCESSABLE_ENTITY),
            (second, "A-2", StatusCode::CREATED),
        ] {
            let response = put(&stack.service, id, reference).send().await.unwrap();
            assert_eq!(response.status(), expected, "{id} {reference:?}");
        }
    }

    #[tokio::test]
    #[ignore = "needs schemathesis"]
    async fn responses_match_the_openapi_document() {
        let stack = harness().start().await;
        test_support::contracts::assert_api(&stack.service, json!({})).await;
    }
}

// dev: end
// dev: if it consumes
/// The quick way to test a handler. `TestInbox` delivers events straight to your handlers, so these
/// tests need a database, but no broker and no running service.
mod handlers {
    use outbox_core::Outcome;
    use outbox_core::testing::TestInbox;

    use super::*;

    // dev: for each consumed stream
    /// Fails if the producer's contract allows an event that this service cannot handle.
    // dev: only in the template
    #[cfg(false)] // sample-service has no contract
    // dev: end
    #[test]
    fn the_handlers_of_samples_fit_the_contract_of_their_producer() {
        use template_service::samples::{handlers, subscription};
        test_support::contracts::assert_handlers(&subscription().stream, &handlers());
    }

    // dev: for each consumed event
    /// Reads the example of this event that the producer provides with its contract.
    pub fn sample_taken() -> template_service::samples::SampleTaken {
        let example = include_str!("../../../docs/contracts/SampleTaken.v1.json");
        serde_json::from_str(example).unwrap()
    }

    #[tokio::test]
    async fn sample_taken_creates_one_parcel() {
        let db = migrated_database().await;
        let handlers = template_service::samples::handlers();
        let inbox = TestInbox::new(db.clone(), handlers).await.unwrap();
        let id = Uuid::now_v7();
        let outcome = inbox.deliver(id, 1, &sample_taken()).await.unwrap();
        assert_eq!(outcome, Outcome::Applied, "{:?}", inbox.errors().await);
        let ids = sqlx::query_scalar::<_, Uuid>("SELECT id FROM parcels");
        assert_eq!(ids.fetch_all(&db).await.unwrap(), [id]);
    }

    // dev: end
    // dev: end
}
// dev: end
