//! Tests that template-service loses no event and applies no event twice, even when the service
//! crashes. The tests run against real PostgreSQL and NATS servers.

#![allow(clippy::unwrap_used)] // test helpers may panic

use serde_json::json;
use sqlx::PgPool;
use template_service::follow_up::FollowUpDue;
use test_support::harness::{Harness, ThirdParty};
use test_support::new_database;
use uuid::Uuid;

fn harness() -> Harness {
    Harness::new(env!("CARGO_BIN_EXE_template-service"))
        // dev: for each consumed stream
        .with_subscription(template_service::samples::subscription())
    // dev: end
}

/// What the other system gets for the parcel `id`, which is also the payload of the timeout.
fn follow_up_body(id: Uuid) -> serde_json::Value {
    json!({"parcel_id": id})
}

/// A *scenario* gets a new id, sends requests and events, and asserts the result. `assert_survives`
/// runs the scenario with repeated requests, with a crash at each step, and under random faults.
///
/// Only what a scenario does is tested, and only what it asserts can fail. So let each route and
/// each handler appear in a scenario, and assert whatever a second run would double.
mod scenarios {
    use super::*;

    // dev: if it publishes
    #[tokio::test]
    async fn each_parcel_is_created_once() {
        let other_system = ThirdParty::start(|| json!({})).await;
        harness()
            .with_setting("FOLLOW_UP_URL", other_system.url())
            .assert_survives(async |stack, id| {
                stack.send(api::create(&stack.service, id)).await;
                let (status, _) = stack
                    .send_for_status(api::put(&stack.service, id, "other"))
                    .await;
                assert_eq!(status, 409, "the parcel keeps its first reference");
                stack.run_timeout::<FollowUpDue>(id).await;

                let events = outbox_core::testing::appended(&stack.db, id).await;
                let events: Vec<template_service::events::ParcelPacked> = events.unwrap();
                assert_eq!(events.len(), 1, "{events:?}");
                other_system.assert_effects(id, 1);
                let effect = &other_system.effects(id)[0];
                assert_eq!(effect.path, "/");
                assert_eq!(effect.body, follow_up_body(id));
            })
            .await;
    }

    #[tokio::test]
    async fn a_refused_follow_up_is_stored_and_not_retried() {
        let other_system = ThirdParty::start(|| json!({})).await;
        harness()
            .with_setting("FOLLOW_UP_URL", other_system.url())
            .assert_survives(async |stack, id| {
                let status = reqwest::StatusCode::PAYMENT_REQUIRED;
                other_system.refuse(id, status, json!({"code": "card_declined"}));
                stack.send(api::create(&stack.service, id)).await;
                stack.run_timeout::<FollowUpDue>(id).await;

                let stored = sqlx::query_scalar("SELECT follow_up FROM parcels WHERE id = $1");
                let stored: String = stored.bind(id).fetch_one(&stack.db).await.unwrap();
                assert_eq!(stored, "refused");
            })
            .await;
    }

    // dev: end
    // dev: for each action
    #[tokio::test]
    async fn each_parcel_is_marked_shipped_once() {
        use template_service::events::ParcelShipped;

        harness()
            .assert_survives(async |stack, id| {
                let url = stack.service.url(&format!("/parcels/{id}"));
                let http = test_support::http_client();
                stack.send(api::create(&stack.service, id)).await;
                stack.send(http.put(format!("{url}/shipped"))).await;

                let events = outbox_core::testing::appended::<ParcelShipped>(&stack.db, id).await;
                assert_eq!(events.unwrap(), [ParcelShipped { parcel_id: id }]);
                let found = stack.send(http.get(url)).await;
                assert_eq!(found["status"], "shipped");
                assert_eq!(found["version"], 2, "each request changes the parcel once");
                stack.assert_no_timeout::<FollowUpDue>(id).await;
            })
            .await;
    }

    // dev: end
    // dev: for each consumed stream
    // dev: for each consumed event
    #[tokio::test]
    async fn each_sample_taken_takes_effect_once() {
        let subscription = template_service::samples::subscription();
        let other_system = ThirdParty::start(|| json!({})).await;
        harness()
            .with_setting("FOLLOW_UP_URL", other_system.url())
            .assert_survives(async |stack, id| {
                // The example has the same ids in every run, but the assertions look for `id`. So put
                // `id` into each field that your handler uses as a key or sends to another system.
                let mut event = handlers::sample_taken();
                event.sample_id = id; // dev: if the event has its aggregate's id

                // These are the events 1 and 2 of one aggregate.
                stack.publish(&subscription, id, &event).await;
                stack.publish(&subscription, id, &event).await;
                stack.run_timeout::<FollowUpDue>(id).await;

                let sql = "SELECT consumed_events, follow_up FROM parcels WHERE id = $1";
                let stored = sqlx::query_as(sql).bind(id).fetch_one(&stack.db).await;
                let (count, follow_up): (i64, Option<String>) = stored.unwrap();
                assert_eq!(count, 2, "each event takes effect once");
                assert_eq!(follow_up.as_deref(), Some("accepted"));
                other_system.assert_effects(id, 1);
                let effect = &other_system.effects(id)[0];
                assert_eq!(effect.path, "/");
                assert_eq!(effect.body, follow_up_body(id));
            })
            .await;
    }

    // dev: end
    // dev: end
}

async fn migrated_database() -> PgPool {
    let url = new_database("template").await.unwrap();
    let db = PgPool::connect(&url).await.unwrap();
    let migrations = sqlx::migrate!("../../migrations/template-service");
    service_kit::migrate(&db, &migrations).await.unwrap();
    db
}

/// Begins a transaction, for a test that calls the service's functions itself.
async fn begin(db: &PgPool) -> outbox_core::Transaction {
    let outbox = outbox_core::Outbox::new(db.clone());
    let context = outbox_core::EventContext::new("a-test");
    outbox.begin(&context).await.unwrap()
}

/// Creates one parcel without an owner, as a handler does, and returns its id.
async fn create_parcel(db: &PgPool) -> Uuid {
    let id = Uuid::now_v7();
    let mut tx = begin(db).await;
    let created = template_service::parcel::create(&mut tx, id, None, None).await;
    assert!(created.unwrap());
    tx.commit().await.unwrap();
    id
}

/// The failures in a scenario are short, so test each call to another system like this too.
mod long_failures {
    use outbox_core::Outcome;
    use outbox_core::config::ConsumerConfig;
    use outbox_core::testing::TestInbox;
    use template_service::follow_up::{self, OtherSystem};

    use super::*;

    /// The inbox of a release whose `FOLLOW_UP_URL` is `url`.
    async fn inbox(db: &PgPool, url: Option<&str>) -> TestInbox {
        let other_system = OtherSystem::new(url.map(str::to_owned)).unwrap();
        let handlers = follow_up::handlers(db.clone(), other_system).ignoring(&[]);
        TestInbox::new(db.clone(), handlers).await.unwrap()
    }

    async fn deliver(inbox: &TestInbox, id: Uuid) -> Outcome {
        let timeout: FollowUpDue = serde_json::from_value(follow_up_body(id)).unwrap();
        inbox.deliver(id, 1, &timeout).await.unwrap()
    }

    /// Uses up all attempts of a follow-up. Returns what has become of it, and its errors.
    async fn follow_up(inbox: &TestInbox, id: Uuid) -> (Outcome, String) {
        deliver(inbox, id).await;
        for _ in 0..ConsumerConfig::default().max_attempts {
            inbox.retry_parked().await.unwrap();
        }
        // A second delivery tells us what has become of the first.
        let outcome = deliver(inbox, id).await;
        (outcome, inbox.errors().await.unwrap().join("; "))
    }

    async fn stored_follow_up(db: &PgPool, id: Uuid) -> Option<String> {
        let query = sqlx::query_scalar("SELECT follow_up FROM parcels WHERE id = $1");
        query.bind(id).fetch_one(db).await.unwrap()
    }

    /// Changes the status as a release does that knows no follow-up, and so cancels none.
    async fn change_status(db: &PgPool, id: Uuid) {
        let mut tx = begin(db).await;
        // dev: if it publishes
        let allow = sqlx::query("SET LOCAL parcels.allow_change_without_event = on");
        allow.execute(&mut *tx).await.unwrap();
        // dev: end
        let change = sqlx::query("UPDATE parcels SET status = 'other' WHERE id = $1");
        change.bind(id).execute(&mut *tx).await.unwrap();
        tx.commit().await.unwrap();
    }

    /// A plain `?` on a request gives `HandlerError::Retry`, which uses up the event's attempts.
    #[tokio::test]
    async fn a_follow_up_outlasts_a_long_outage_and_its_error_has_no_secret() {
        let unreachable = "http://user:secret@127.0.0.1:1/secret?token=secret";
        let db = migrated_database().await;
        let inbox = inbox(&db, Some(unreachable)).await;
        let (outcome, errors) = follow_up(&inbox, create_parcel(&db).await).await;
        assert_eq!(
            outcome,
            Outcome::Parked,
            "an outage must give HandlerError::Unavailable: {errors}"
        );
        assert!(!errors.contains("secret"), "the URL has leaked: {errors}");
    }

    #[tokio::test]
    async fn a_follow_up_waits_if_a_later_try_can_succeed() {
        let other_system = ThirdParty::start(|| json!({})).await;
        for (status, expected) in [
            (302_u16, Outcome::Parked), // the page behind the redirect answers 200
            (401, Outcome::Parked),
            (403, Outcome::Dead),
            (503, Outcome::Parked),
        ] {
            let db = migrated_database().await;
            let inbox = inbox(&db, Some(other_system.url())).await;
            let id = create_parcel(&db).await;
            other_system.refuse(id, status.try_into().unwrap(), json!({}));
            let (outcome, errors) = follow_up(&inbox, id).await;
            assert_eq!(outcome, expected, "after the status {status}: {errors}");
        }
    }

    #[tokio::test]
    async fn a_follow_up_waits_for_a_forgotten_url() {
        let db = migrated_database().await;
        let id = create_parcel(&db).await;
        let (outcome, errors) = follow_up(&inbox(&db, None).await, id).await;
        assert_eq!(outcome, Outcome::Parked, "the follow-up is dropped");
        assert!(errors.contains("FOLLOW_UP_URL is not set"), "{errors}");

        let other_system = ThirdParty::start(|| json!({})).await;
        let (_, errors) = follow_up(&inbox(&db, Some(other_system.url())).await, id).await;

        let stored = stored_follow_up(&db, id).await;
        assert_eq!(stored.as_deref(), Some("accepted"), "{errors}");
        other_system.assert_effects(id, 1);
    }

    #[tokio::test]
    async fn a_follow_up_that_nobody_has_cancelled_makes_no_needless_call() {
        let other_system = ThirdParty::start(|| json!({})).await;
        let db = migrated_database().await;
        let inbox = inbox(&db, Some(other_system.url())).await;
        let id = create_parcel(&db).await;
        change_status(&db, id).await;

        let (_, errors) = follow_up(&inbox, id).await;

        let stored = stored_follow_up(&db, id).await;
        assert_eq!(stored.as_deref(), Some("not needed"), "{errors}");
        other_system.assert_effects(id, 0);
    }

    #[tokio::test]
    async fn a_follow_up_whose_call_has_started_stores_its_decision() {
        let other_system = ThirdParty::start(|| json!({})).await;
        let db = migrated_database().await;
        let inbox = inbox(&db, Some(other_system.url())).await;
        let id = create_parcel(&db).await;
        // The fake fails its first request.
        assert_eq!(deliver(&inbox, id).await, Outcome::Parked);
        change_status(&db, id).await;

        let (_, errors) = follow_up(&inbox, id).await;

        let stored = stored_follow_up(&db, id).await;
        assert_eq!(stored.as_deref(), Some("accepted"), "{errors}");
        other_system.assert_effects(id, 1);
    }
}

// dev: if it publishes
#[tokio::test]
async fn no_parcel_can_be_deleted() {
    let db = migrated_database().await;
    create_parcel(&db).await;
    let deleted = sqlx::query("DELETE FROM parcels").execute(&db).await;
    let error = deleted.unwrap_err().to_string();
    assert!(error.contains("must not be deleted"), "{error}");
}

#[tokio::test]
async fn no_status_changes_without_an_event_unless_the_transaction_says_so() {
    let db = migrated_database().await;
    create_parcel(&db).await;
    let statuses = || sqlx::query_scalar::<_, String>("SELECT status FROM parcels").fetch_all(&db);

    for change in [
        "UPDATE parcels SET status = 'other'",
        "UPDATE parcels SET status = 'other', version = version + 1",
    ] {
        let error = sqlx::raw_sql(change).execute(&db).await.unwrap_err();
        assert!(error.to_string().contains("has no event"), "{error}");
    }
    assert_eq!(statuses().await.unwrap(), ["new"]);

    let change = "SET LOCAL parcels.allow_change_without_event = on;
                  UPDATE parcels SET status = 'other'";
    sqlx::raw_sql(change).execute(&db).await.unwrap();
    assert_eq!(statuses().await.unwrap(), ["other"]);
}

mod api {
    use std::collections::BTreeSet;

    use axum::http::StatusCode;
    use test_support::harness::Stack;
    use test_support::{RequestBuilder, Service, http_client};

    use super::*;

    pub fn put(service: &Service, id: Uuid, reference: &str) -> RequestBuilder {
        let url = service.url(&format!("/parcels/{id}"));
        http_client()
            .put(url)
            .json(&json!({"reference": reference}))
    }

    /// A request that creates the parcel `id`. The id also serves as the reference, because no two
    /// parcels may have the same reference.
    pub fn create(service: &Service, id: Uuid) -> RequestBuilder {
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
            let request = put(&stack.service, id, reference);
            let (status, _) = stack.send_for_status(request).await;
            assert_eq!(status, expected, "{id} {reference:?}");
        }
    }

    /// Starts the service with `OIDC_ISSUER`, and returns the tokens of two callers.
    async fn start_with_two_callers() -> (Stack, [String; 2]) {
        let claims = ["alice", "bob"].map(|name| json!({"sub": name}));
        harness().start_with_tokens(claims).await
    }

    async fn status_of(stack: &Stack, token: &str, request: RequestBuilder) -> StatusCode {
        stack.send_for_status(request.bearer_auth(token)).await.0
    }

    /// The scenarios send no tokens, so give each route that you add a test like this one.
    #[tokio::test]
    async fn only_its_owner_can_read_a_parcel() {
        let (stack, [alice, bob]) = start_with_two_callers().await;
        let id = Uuid::now_v7();
        let request = create(&stack.service, id);
        stack.send(request.bearer_auth(&alice)).await;
        let without_owner = create_parcel(&stack.db).await;

        for (token, id, expected, rule) in [
            (&alice, id, 200, "the owner may read"),
            (&bob, id, 404, "another caller must not read"),
            (&bob, without_owner, 404, "without an owner, nobody may"),
        ] {
            let request = http_client().get(stack.service.url(&format!("/parcels/{id}")));
            assert_eq!(status_of(&stack, token, request).await, expected, "{rule}");
        }
    }

    #[tokio::test]
    async fn no_caller_can_probe_or_take_the_reference_of_another() {
        let (stack, [alice, bob]) = start_with_two_callers().await;
        let id = Uuid::now_v7();
        for (token, id, expected) in [
            (&alice, id, StatusCode::CREATED),
            (&alice, id, StatusCode::NO_CONTENT),
            (&alice, Uuid::now_v7(), StatusCode::CONFLICT),
            (&bob, id, StatusCode::CONFLICT), // 204 would confirm the reference
            (&bob, Uuid::now_v7(), StatusCode::CREATED),
        ] {
            let request = put(&stack.service, id, "A-1");
            assert_eq!(status_of(&stack, token, request).await, expected);
        }
    }

    // dev: for each action
    #[tokio::test]
    async fn only_its_owner_can_mark_a_parcel_shipped() {
        let (stack, [alice, bob]) = start_with_two_callers().await;
        let id = Uuid::now_v7();
        let request = create(&stack.service, id);
        stack.send(request.bearer_auth(&alice)).await;
        let without_owner = create_parcel(&stack.db).await;

        for (token, id, expected, changed, rule) in [
            (&bob, id, 404, 0, "another caller must not change it"),
            (&bob, without_owner, 404, 0, "without an owner, nobody may"),
            (&alice, id, 204, 1, "the owner may change it"),
            (&bob, id, 404, 1, "another caller must not learn the status"),
        ] {
            let url = stack.service.url(&format!("/parcels/{id}/shipped"));
            let request = http_client().put(url);
            assert_eq!(status_of(&stack, token, request).await, expected, "{rule}");
            let count = sqlx::query_scalar("SELECT count(*) FROM parcels WHERE status <> 'new'");
            let count: i64 = count.fetch_one(&stack.db).await.unwrap();
            assert_eq!(count, changed, "{rule}");
        }
    }

    /// No route leads back to `new`, so this test calls the function behind the routes itself.
    #[tokio::test]
    async fn another_status_after_shipped_gets_409() {
        use axum::response::IntoResponse;
        use template_service::parcel::{self, ParcelStatus};

        let db = migrated_database().await;
        let id = create_parcel(&db).await;
        let caller = service_kit::http::Caller::new(None);
        let mut tx = begin(&db).await;
        let event = template_service::events::ParcelShipped { parcel_id: id };
        parcel::change_status(&mut tx, &caller, id, ParcelStatus::Shipped, &event)
            .await
            .unwrap();

        let error = parcel::change_status(&mut tx, &caller, id, ParcelStatus::New, &event)
            .await
            .expect_err("only a new parcel may change its status");

        assert_eq!(error.to_string(), "the parcel is already shipped");
        let response = service_kit::http::Problem::from(error).into_response();
        assert_eq!(response.status(), StatusCode::CONFLICT);
    }

    // dev: end
    /// The routes that anybody may call without a token, written as in "GET /parcels/{id}".
    const PUBLIC_ROUTES: &[&str] = &[];

    /// The other tests run without `OIDC_ISSUER`, so they would all pass if you gave a route to
    /// `with_public_routes` by mistake. This test sees each route that is in the OpenAPI document.
    #[tokio::test]
    async fn only_the_listed_routes_are_public() {
        let stack = harness().start().await;
        let url = stack.service.url("/openapi.json");
        let document = stack.send(http_client().get(url)).await;

        let mut public = BTreeSet::new();
        for (path, operations) in document["paths"].as_object().unwrap() {
            for (method, operation) in operations.as_object().unwrap() {
                // In OpenAPI, the empty requirement says that a request needs no token.
                let requirements = operation["security"].as_array();
                if requirements.is_some_and(|requirements| requirements.contains(&json!({}))) {
                    public.insert(format!("{} {path}", method.to_uppercase()));
                }
            }
        }
        let listed = PUBLIC_ROUTES.iter().map(ToString::to_string).collect();
        assert_eq!(
            public, listed,
            "the public routes differ from PUBLIC_ROUTES"
        );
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

    #[tokio::test]
    async fn an_event_cannot_be_counted_without_its_parcel() {
        let mut tx = begin(&migrated_database().await).await;
        let result = template_service::parcel::count_event(&mut tx, Uuid::now_v7()).await;
        assert!(
            matches!(result, Err(sqlx::Error::RowNotFound)),
            "{result:?}"
        );
    }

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
        let mut event = sample_taken();
        event.sample_id = id; // dev: if the event has its aggregate's id
        let outcome = inbox.deliver(id, 1, &event).await.unwrap();
        assert_eq!(outcome, Outcome::Applied, "{:?}", inbox.errors().await);
        let ids = sqlx::query_scalar::<_, Uuid>("SELECT id FROM parcels");
        assert_eq!(ids.fetch_all(&db).await.unwrap(), [id]);
        // dev: if it publishes
        let events = outbox_core::testing::appended(&db, id).await;
        let events: Vec<template_service::events::ParcelPacked> = events.unwrap();
        assert_eq!(events[0].parcel_id, id);
        // dev: end
    }

    // dev: end
    // dev: end
}
// dev: end
