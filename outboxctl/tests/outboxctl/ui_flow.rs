//! The overview of the web UI.

use std::time::Duration;

use async_nats::jetstream::consumer::pull;
use test_support::assert_contains;
use test_support::outboxctl::{Ctl, fail, published_outbox};
use test_support::rows::run;
use test_support::things::TestOutbox;
use test_support::ui_server::UiServer;
use time::OffsetDateTime;
use uuid::Uuid;

use crate::support::load_page;
use crate::ui_support::{insert_dead_letters, insert_parked, ledger};

#[tokio::test]
async fn a_problem_that_two_services_see_is_listed_once() {
    let (producer, ctl) = published_outbox(1).await;
    let subscriber = TestOutbox::new().await;
    let subscriber_ctl = Ctl::of(&subscriber).await;
    let stream = &producer.name.name;
    let paused = pull::Config {
        durable_name: Some("ledger".into()),
        ..Default::default()
    };
    let broker = &producer.jetstream;
    broker
        .create_consumer_on_stream(paused, stream)
        .await
        .unwrap();
    let until = OffsetDateTime::now_utc() + Duration::from_hours(1);
    let on_the_broker = broker.get_stream(stream).await.unwrap();
    on_the_broker.pause_consumer("ledger", until).await.unwrap();
    let subscribe = format!(
        "UPDATE outbox_source SET source = '/ledger';
         INSERT INTO inbox_subscriptions (consumer, stream) VALUES ('ledger', '{stream}')"
    );
    run(&subscriber.db, &subscribe).await;
    // These two problems have the same text, but each service has its own.
    for outbox in [&producer, &subscriber] {
        let aggregate = Uuid::now_v7();
        outbox.append(aggregate, 1).await;
        fail(outbox, aggregate, 1).await;
    }
    for ctl in [&ctl, &subscriber_ctl] {
        ctl.await_problem("ledger is paused").await;
    }

    let ui = UiServer::start(&ctl.with_peer(&subscriber_ctl.url()), &[]).await;
    let page = load_page(&ui, "/flow").await;
    assert_eq!(page.matches("ledger is paused").count(), 1, "{page}");
    assert_eq!(page.matches("1 event failed").count(), 2, "{page}");
}

#[tokio::test]
async fn a_service_without_a_stream_shows_its_outbox_only_if_events_wait_there() {
    let outbox = TestOutbox::new().await;
    let ctl = Ctl::of(&outbox).await;
    let only_consume = "DELETE FROM outbox_source;
         INSERT INTO inbox_subscriptions (consumer, stream) VALUES ('ledger', 'THINGS')";
    run(&outbox.db, only_consume).await;

    let page = load_page(&UiServer::start(&ctl, &[]).await, "/flow").await;
    assert!(page.contains("No events yet"), "{page}");
    assert!(!page.contains("<h3>Outbox</h3>"), "{page}");
    assert!(!page.contains("Leases in"), "{page}");

    outbox.append(Uuid::now_v7(), 1).await;
    let page = load_page(&UiServer::start(&ctl, &[]).await, "/flow").await;
    assert!(page.contains("<h3>Outbox</h3>"), "{page}");
    assert!(page.contains("Leases in"), "{page}");
}

#[tokio::test]
async fn the_page_of_problems_says_that_the_status_has_cut_a_list() {
    let (outbox, ctl) = ledger().await;
    for key in 0..25 {
        insert_parked(&outbox.db, &key.to_string(), 1, 1).await;
    }
    let unhandled = "UPDATE parked_events
        SET event_type = 'Type' || aggregate_id, reason = 'ready', next_attempt_at = now() - interval '1 hour'";
    run(&outbox.db, unhandled).await;

    let page = load_page(&UiServer::start(&ctl, &[]).await, "/problems").await;
    assert_contains(&page, &["20 or more types without a handler"]);
}

#[tokio::test]
async fn many_problems_of_one_kind_are_a_count_the_first_few_and_a_link() {
    let (outbox, ctl) = ledger().await;
    insert_dead_letters(&outbox.db, 1, 147).await;
    let problems = "CREATE FUNCTION outboxctl_problems() RETURNS TABLE (problem text) LANGUAGE sql
                    AS $$ SELECT 'charge ' || aggregate_id || ' is not refunded' FROM dead_letters $$";
    run(&outbox.db, problems).await;
    let ui = UiServer::start(&ctl, &[]).await;

    let flow = load_page(&ui, "/flow").await;
    assert_contains(
        &flow,
        &[
            "147 problems",
            "href=\"/problems",
            "147 dead letters in ledger",
        ],
    );
    assert_eq!(flow.matches("is not refunded").count(), 3);
    let all = load_page(&ui, "/problems").await;
    assert_eq!(all.matches("is not refunded").count(), 147);
}

#[tokio::test]
async fn flow_shows_the_error_of_a_handler_before_its_events_are_a_problem() {
    let (outbox, ctl) = ledger().await;
    insert_parked(&outbox.db, "42", 1, 1).await;
    let fail = "UPDATE parked_events SET reason = 'retry', next_attempt_at = now(), last_error = 'it gets 401'";
    run(&outbox.db, fail).await;
    let ui = UiServer::start(&ctl, &[]).await;

    assert_contains(&load_page(&ui, "/flow").await, &["failed: it gets 401"]);
    let timeline = load_page(&ui, "/timeline?of=thing/42").await;
    assert_contains(&timeline, &[">Inspect<"]);
}

#[tokio::test]
async fn a_list_says_once_what_is_wrong_with_its_filter() {
    let ((_outbox, ctl), (_other, peer)) = (ledger().await, ledger().await);
    run(&peer.db, "UPDATE outbox_source SET source = '/others'").await;
    let ui = UiServer::start(&ctl.with_peer(&peer.url()), &[]).await;
    for list in ["/events", "/parked", "/dead-letters"] {
        for (filter, error) in [("since=x", "invalid age"), ("service=x", "no service")] {
            let page = load_page(&ui, &format!("{list}?{filter}")).await;
            assert_eq!(page.matches(error).count(), 1, "{page}");
        }
    }
}
