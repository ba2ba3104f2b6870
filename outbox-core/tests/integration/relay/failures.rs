//! Failed publishes: a bad event holds back only its own aggregate, and an outage fails no event.

use std::time::Duration;

use async_nats::jetstream::stream;
use outbox_core::config::{RelayConfig, StreamConfig};
use outbox_core::nats::OutboxStream;
use outbox_core::{EventContext, append};
use serde_json::json;
use test_support::sql::run;
use test_support::things::{
    TestOutbox, TestRelay, ThingHappened, WAIT_TIMEOUT, drain, remove_stream_limits,
};
use test_support::{Nats, assert_contains, eventually};
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use super::{THING, UNSENDABLE};
use crate::support::await_count;

async fn outbox_with_stream(limits: stream::Config) -> TestOutbox {
    let outbox = TestOutbox::without_stream(Nats::shared().await.unwrap()).await;
    let config = stream::Config {
        name: outbox.name.name.clone(),
        subjects: vec![outbox.name.subjects()],
        discard: stream::DiscardPolicy::New,
        ..limits
    };
    outbox.jetstream.create_stream(config).await.unwrap();
    outbox
}

#[tokio::test]
async fn a_failed_event_blocks_its_own_aggregate_and_no_other() {
    let outbox = TestOutbox::new().await;
    let [broken, healthy] = [(); 2].map(|()| Uuid::now_v7());
    outbox.append(broken, 1).await;
    outbox.insert(broken, 2..=2, UNSENDABLE).await;
    outbox.append(broken, 3).await;
    outbox.append(healthy, 1).await;

    let total = drain(&outbox.relay()).await;

    assert_eq!((total.published, total.failed), (2, 1));
    assert_eq!(outbox.published_of(broken).await, [1]);
    assert_eq!(outbox.published_of(healthy).await, [1]);
    let failed = outbox.state(broken, 2).await;
    assert!(
        failed.is_failed && !failed.is_leased && failed.attempts == 1,
        "{failed:?}"
    );
    assert!(failed.last_error.unwrap().contains(UNSENDABLE));
    let blocked = outbox.state(broken, 3).await;
    assert!(
        !blocked.is_published && !blocked.is_failed && blocked.attempts == 0,
        "{blocked:?}"
    );
}

#[tokio::test]
async fn ten_thousand_followers_of_a_failed_event_delay_no_other_aggregate() {
    let outbox = TestOutbox::new().await;
    let [broken, healthy] = [(); 2].map(|()| Uuid::now_v7());
    outbox.insert(broken, 1..=1, UNSENDABLE).await;
    outbox.insert(broken, 2..=10_001, THING).await;
    outbox.append(healthy, 1).await;
    let relay = outbox.relay_with(|config| config.batch = 500);
    let mut batches = 0;
    while outbox.published_of(healthy).await.is_empty() {
        relay.run_once().await.unwrap();
        batches += 1;
        assert!(
            batches <= 25,
            "the followers must be postponed, not rescanned"
        );
    }
    assert_eq!(
        outbox
            .count("published_at IS NULL AND next_attempt_at <= now()")
            .await,
        1,
        "only the failed one is due"
    );
}

#[tokio::test]
async fn a_transient_error_is_retried_and_its_followers_wait() {
    // One message of each type: a second one of the same type is refused until there is room.
    let outbox = outbox_with_stream(stream::Config {
        max_messages_per_subject: 1,
        discard_new_per_subject: true,
        ..Default::default()
    })
    .await;
    let [first, second, other] = [(); 3].map(|()| Uuid::now_v7());
    outbox.insert(first, 1..=1, "Full").await;
    drain(&outbox.relay()).await;
    outbox.insert(second, 1..=1, "Full").await;
    outbox.insert(second, 2..=2, "Roomy").await;
    outbox.insert(other, 1..=1, "Wide").await;

    let relay = outbox.relay_with(|config| {
        config.backoff.base = Duration::from_hours(1);
        config.backoff.max = Duration::from_hours(1);
    });
    let batch = relay.run_once().await.unwrap();
    assert_eq!(
        (
            batch.published,
            batch.rescheduled,
            batch.failed,
            batch.outage
        ),
        (1, 1, 0, false)
    );
    // The jitter may have chosen a short wait.
    let later = "UPDATE outbox_deliveries SET next_attempt_at = now() + interval '1 hour' WHERE next_attempt_at > scheduled_at";
    run(&outbox.db, later).await;
    let refused = outbox.state(second, 1).await;
    assert!(
        refused.attempts == 0 && !refused.is_due && !refused.is_leased,
        "{refused:?}"
    );
    assert!(
        refused
            .last_error
            .unwrap()
            .contains("maximum messages per subject")
    );
    let follower = outbox.state(second, 2).await;
    assert!(
        follower.attempts == 0 && !follower.is_leased,
        "{follower:?}"
    );
    relay.run_once().await.unwrap();
    assert!(
        !outbox.state(second, 2).await.is_due,
        "it is postponed to when its head is tried again"
    );

    // Free the stream and end the backoff.
    outbox.broker_stream().await.purge().await.unwrap();
    run(
        &outbox.db,
        "UPDATE outbox_deliveries SET next_attempt_at = now()",
    )
    .await;
    assert_eq!(drain(&relay).await.published, 2);
    assert_eq!(outbox.published_of(second).await, [1, 2]);
}

#[tokio::test]
async fn an_oversized_event_fails_at_once_and_delays_no_other() {
    let outbox = outbox_with_stream(stream::Config {
        max_message_size: 2000,
        ..Default::default()
    })
    .await;
    let [for_stream, for_broker, healthy] = [(); 3].map(|()| Uuid::now_v7());
    outbox
        .append_payload(for_stream, 1, json!("x".repeat(3000)))
        .await;
    outbox
        .append_payload(for_broker, 1, json!("x".repeat(1_100_000)))
        .await;
    outbox.append(healthy, 1).await;
    let total = drain(&outbox.relay()).await;
    assert_eq!((total.published, total.failed), (1, 2));
    for (id, reason) in [(for_stream, "size exceeds"), (for_broker, "payload")] {
        let state = outbox.state(id, 1).await;
        let says_why = state
            .last_error
            .as_ref()
            .is_some_and(|error| error.contains(reason));
        assert!(
            state.is_failed && state.attempts == 1 && says_why,
            "{state:?}"
        );
    }
}

#[tokio::test]
async fn an_unsendable_row_fails_at_once_and_delays_no_other() {
    let outbox = TestOutbox::new().await;
    let [no_context, no_date, large_header, long_type, healthy] = [(); 5].map(|()| Uuid::now_v7());
    let mut tx = outbox.db.begin().await.unwrap();
    let context = EventContext::new("x".repeat(70_000));

    append(
        &mut tx,
        large_header,
        1,
        &ThingHappened(json!({})),
        &context,
    )
    .await
    .unwrap();
    tx.commit().await.unwrap();
    for id in [no_context, no_date] {
        outbox.insert(id, 1..=1, THING).await;
    }
    outbox.insert(long_type, 1..=1, &"x".repeat(5_000)).await;
    // Past the trigger, as only a superuser's mistake could.
    let damage = "SET session_replication_role = replica;
        UPDATE outbox_events SET headers = '{\"correlationid\": 7}' WHERE aggregate_id = '{no_context}';
        UPDATE outbox_events SET created_at = 'infinity' WHERE aggregate_id = '{no_date}';
        RESET session_replication_role";
    let damage = damage
        .replace("{no_context}", &no_context.to_string())
        .replace("{no_date}", &no_date.to_string());
    run(&outbox.db, &damage).await;
    outbox.append(healthy, 1).await;
    let total = drain(&outbox.relay()).await;
    assert_eq!((total.published, total.failed), (1, 4));
    assert!(outbox.state(long_type, 1).await.is_failed);
    let error = outbox.state(large_header, 1).await.last_error;
    assert_contains(&error.unwrap(), &["header size exceeds"]);
    let error = outbox.state(no_context, 1).await.last_error;
    assert_contains(&error.unwrap(), &["not an object of strings"]);
    let error = outbox.state(no_date, 1).await.last_error;
    assert_contains(&error.unwrap(), &["created_at"]);
}

#[tokio::test]
async fn an_unknown_error_counts_as_an_attempt() {
    let outbox = TestOutbox::without_stream(Nats::shared().await.unwrap()).await;
    let name = &outbox.name.name;
    let prefix = &outbox.name.subject_prefix;
    // The ack of another stream is no ack.
    for (name, event_type) in [
        (name.clone(), "ThingHappened"),
        (format!("{name}-2"), "OddHappened"),
    ] {
        let subjects = vec![format!("{prefix}.{event_type}")];
        outbox
            .jetstream
            .create_stream(stream::Config {
                name,
                subjects,
                ..Default::default()
            })
            .await
            .unwrap();
    }
    let odd = Uuid::now_v7();
    outbox.insert(odd, 1..=1, "OddHappened").await;
    let relay = outbox.relay_with(|config| {
        config.max_attempts = 3;
        config.backoff.base = Duration::from_millis(1);
        config.backoff.max = Duration::from_millis(1);
    });
    eventually(WAIT_TIMEOUT, "it is failed", async || {
        relay.run_once().await.unwrap();
        let state = outbox.state(odd, 1).await;
        if state.is_failed { Ok(()) } else { Err(state) }
    })
    .await;
    assert_eq!(outbox.state(odd, 1).await.attempts, 3);
}

#[tokio::test]
async fn an_outage_costs_no_attempt_and_all_events_follow_it() {
    let nats = Nats::start().await.unwrap();
    let outbox = TestOutbox::on(&nats).await;
    let [one, two] = [(); 2].map(|()| Uuid::now_v7());
    for sequence in 1..=3 {
        outbox.append(one, sequence).await;
        outbox.append(two, sequence).await;
    }
    nats.freeze().await.unwrap();
    let relay = outbox.relay_with(|config| {
        config.publish_timeout = Duration::from_millis(300);
        config.backoff.base = Duration::from_millis(10);
    });
    let batch = relay.run_once().await.unwrap();
    assert!(batch.rescheduled == 2 && batch.released == 4, "{batch:?}");
    assert_eq!(outbox.count("attempts = 0 AND lease_id IS NULL").await, 6);

    let stop = CancellationToken::new();
    let running = tokio::spawn(outbox.quick_relay().run(stop.clone()));
    nats.thaw().await.unwrap();
    outbox.await_all_published().await;
    stop.cancel();
    running.await.unwrap();
    assert_eq!(outbox.count("attempts > 0").await, 0);
    for id in [one, two] {
        let mut first_publications = outbox.published_of(id).await;
        let mut seen = std::collections::HashSet::new();
        first_publications.retain(|sequence| seen.insert(*sequence));
        assert_eq!(first_publications, [1, 2, 3]);
    }
}

#[tokio::test]
async fn a_missing_stream_is_recreated_and_no_waiting_event_fails() {
    let outbox = TestOutbox::without_stream(Nats::shared().await.unwrap()).await;
    let id = Uuid::now_v7();
    outbox.append(id, 1).await;
    let relay = outbox.relay_with(|config| config.backoff.base = Duration::from_millis(10));
    assert!(relay.run_once().await.unwrap().outage);
    let stop = CancellationToken::new();
    let running = tokio::spawn(relay.run(stop.clone()));
    outbox.await_all_published().await;
    stop.cancel();
    running.await.unwrap();
    assert_eq!(outbox.state(id, 1).await.attempts, 0);
}

#[tokio::test]
async fn in_a_full_stream_unsendable_events_fail_and_the_rest_wait() {
    let outbox = TestOutbox::on(Nats::shared().await.unwrap()).await;
    let stream = outbox.broker_stream().await;
    let config = stream.cached_info().config.clone();
    outbox
        .jetstream
        .update_stream(async_nats::jetstream::stream::Config {
            max_messages: 1,
            ..config
        })
        .await
        .unwrap();
    let [first, good, large, unsendable] = [(); 4].map(|()| Uuid::now_v7());
    let settings = |config: &mut RelayConfig| {
        config.max_attempts = 1;
        config.backoff.base = Duration::from_millis(1);
        config.backoff.max = Duration::from_millis(10);
    };
    let relay = outbox.relay_with(settings);
    outbox.append(first, 1).await;
    assert_eq!(relay.run_once().await.unwrap().published, 1);

    for sequence in 1..=3 {
        outbox.append(good, sequence).await;
        outbox.append(large, sequence).await;
    }
    outbox
        .append_payload(large, 4, json!("x".repeat(1_100_000)))
        .await;
    outbox.insert(unsendable, 1..=1, "Thing Happened").await;
    outbox.append(unsendable, 2).await;

    let stop = CancellationToken::new();
    let running = tokio::spawn(relay.run(stop.clone()));
    eventually(WAIT_TIMEOUT, "the unsendable one is failed", async || {
        let unsendable = outbox.state(unsendable, 1).await;
        unsendable.is_failed.ok_or(unsendable)
    })
    .await;
    assert_eq!(outbox.state(good, 1).await.attempts, 0);
    assert_eq!(outbox.published().await.len(), 1);
    remove_stream_limits(&outbox.jetstream, &outbox.name.name).await;
    await_count(&outbox, "published_at IS NULL", 3).await;
    stop.cancel();
    running.await.unwrap();

    assert_eq!(outbox.published_of(good).await, [1, 2, 3]);
    assert_eq!(outbox.published_of(large).await, [1, 2, 3]);
    let too_large = outbox.state(large, 4).await;
    assert!(
        too_large.is_failed && too_large.last_error.is_some(),
        "{too_large:?}"
    );
    let behind = outbox.state(unsendable, 2).await;
    assert!(
        !behind.is_published && !behind.is_failed && behind.attempts == 0,
        "{behind:?}"
    );
}

#[tokio::test]
#[ignore = "long drill"]
async fn events_on_a_forbidden_subject_back_off_and_delay_no_other() {
    let outbox = TestOutbox::new().await;
    let deny = format!("{}.Forbidden", outbox.name.subject_prefix);
    let nats = Nats::start_with(&format!("no_auth_user: test\nauthorization {{ users: [{{user: test, password: test, permissions: {{publish: {{deny: \"{deny}\"}}}}}}] }}")).await.unwrap();
    let stream = OutboxStream::new(
        test_support::things::broker(&nats, "things").await,
        outbox.name.clone(),
        StreamConfig::default(),
        Duration::from_secs(5),
    );
    let forbidden =
        "SELECT outbox_append('thing', n, 1, 'Forbidden', '{}') FROM generate_series(1, 2000) n";
    run(&outbox.db, forbidden).await;
    let stop = CancellationToken::new();
    let running = tokio::spawn(
        TestRelay::new(outbox.db.clone(), stream, RelayConfig::default()).run(stop.clone()),
    );

    let id = Uuid::now_v7();
    for sequence in 1..=3 {
        outbox.append(id, sequence).await;
        eventually(WAIT_TIMEOUT, "the other event is published", async || {
            outbox.state(id, sequence).await.is_published.ok_or(())
        })
        .await;
    }
    await_count(
        &outbox,
        "retries > 0 AND attempts = 0 AND last_error IS NOT NULL",
        2000,
    )
    .await;
    running.abort();
}
