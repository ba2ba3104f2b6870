//! Atomic batch publish, and its fallback to single publishes.

use async_nats::jetstream::stream;
use outbox_core::config::RelayConfig;
use outbox_core::relay::BatchReport;
use test_support::Nats;
use test_support::things::{TestOutbox, TestRelay, WAIT_TIMEOUT, drain, remove_stream_limits, run};
use uuid::Uuid;

/// A relay that has checked its stream, and so knows whether it takes batches.
async fn checked_relay(
    outbox: &TestOutbox,
    settings: impl FnOnce(&mut stream::Config),
) -> TestRelay {
    let mut config = outbox.broker_stream().await.cached_info().config.clone();
    settings(&mut config);
    outbox.jetstream.update_stream(config).await.unwrap();
    let stream = outbox.stream();
    stream.ensure().await.unwrap();
    TestRelay::new(outbox.db.clone(), stream, RelayConfig::default())
}

/// Like [`drain`], but Tokio's clock stands still meanwhile. The relay turns batches off if an ack
/// takes more than a second, so a slow disk would otherwise decide how the events are published.
async fn drain_without_timeouts(relay: &TestRelay) -> BatchReport {
    // A paused clock jumps to the next timer unless a blocking task runs. This task ends when the
    // sender is dropped, or after `WAIT_TIMEOUT` if the relay hangs.
    let (_sender, receiver) = std::sync::mpsc::channel::<()>();
    tokio::task::spawn_blocking(move || receiver.recv_timeout(WAIT_TIMEOUT));
    tokio::time::pause();
    let report = drain(relay).await;
    tokio::time::resume();
    report
}

/// Appends 20 events to each of two aggregates.
async fn two_aggregates(outbox: &TestOutbox) -> [Uuid; 2] {
    let ids = [Uuid::now_v7(), Uuid::now_v7()];
    for id in ids {
        outbox.insert(id, 1..=20, "ThingHappened").await;
    }
    ids
}

/// The stream has each of these events once and in order, at the sequence that the outbox has
/// recorded.
async fn assert_published(outbox: &TestOutbox, aggregates: [Uuid; 2]) {
    for id in aggregates {
        assert_eq!(outbox.published_of(id).await, Vec::from_iter(1..=20));
    }
    let sql = "SELECT event_id, stream_sequence FROM outbox_deliveries WHERE published_at IS NOT NULL ORDER BY 2";
    let marked: Vec<(Uuid, i64)> = sqlx::query_as(sql).fetch_all(&outbox.db).await.unwrap();
    assert_eq!(
        marked,
        Vec::from_iter(
            outbox
                .published()
                .await
                .iter()
                .map(|event| event.id)
                .zip(1..)
        )
    );
}

#[tokio::test]
async fn a_claim_is_one_batch_if_the_stream_allows_it() {
    for is_allowed in [true, false] {
        let outbox = TestOutbox::new().await;
        let aggregates = two_aggregates(&outbox).await;
        let relay =
            checked_relay(&outbox, |stream| stream.allow_atomic_publish &= is_allowed).await;
        drain_without_timeouts(&relay).await;
        assert_published(&outbox, aggregates).await;
        assert!(
            outbox
                .messages()
                .await
                .iter()
                .all(|message| message.headers.contains_key("Nats-Batch-Id") == is_allowed)
        );
    }
}

#[tokio::test]
async fn only_a_batch_with_a_known_message_id_is_published_singly() {
    let outbox = TestOutbox::new().await;
    let relay = checked_relay(&outbox, |_| ()).await;
    let unmarked = two_aggregates(&outbox).await;
    drain_without_timeouts(&relay).await;
    run(
        &outbox.db,
        "UPDATE outbox_deliveries SET published_at = NULL, stream_sequence = NULL",
    )
    .await;
    let new = two_aggregates(&outbox).await;
    assert_eq!(drain_without_timeouts(&relay).await.published, 80);
    assert_published(&outbox, unmarked).await;
    assert_published(&outbox, new).await;

    two_aggregates(&outbox).await;
    drain_without_timeouts(&relay).await;
    let last = outbox.messages().await.pop().unwrap();
    assert!(last.headers.contains_key("Nats-Batch-Id"));
}

#[tokio::test]
async fn an_oversized_event_in_a_batch_fails_alone() {
    let outbox = TestOutbox::new().await;
    let aggregates = two_aggregates(&outbox).await;
    outbox
        .append_payload(aggregates[0], 21, "x".repeat(3000).into())
        .await;
    outbox.append(aggregates[0], 22).await;
    let report =
        drain(&checked_relay(&outbox, |stream| stream.max_message_size = 2000).await).await;
    assert_eq!(report.failed, 1);
    assert_published(&outbox, aggregates).await;
}

#[tokio::test]
async fn a_batch_that_overflows_the_stream_marks_only_what_was_stored() {
    let outbox = TestOutbox::new().await;
    let aggregates = two_aggregates(&outbox).await;
    let relay = checked_relay(&outbox, |stream| stream.max_messages = 25).await;
    assert_eq!(relay.run_once().await.unwrap().published, 25);
    remove_stream_limits(&outbox.jetstream, &outbox.name.name).await;
    run(
        &outbox.db,
        "UPDATE outbox_deliveries SET next_attempt_at = now()",
    )
    .await;
    drain(&relay).await;
    assert_published(&outbox, aggregates).await;
}

#[tokio::test]
#[ignore = "long drill"]
async fn a_batch_that_gets_no_response_is_published_singly() {
    let user = r#"{user: test, password: test, permissions: {publish: {deny: "*.Forbidden"}}}"#;
    let nats = Nats::start_with(&format!(
        "no_auth_user: test\nauthorization {{ users: [{user}] }}"
    ))
    .await
    .unwrap();
    let outbox = TestOutbox::on(&nats).await;
    let aggregates = two_aggregates(&outbox).await;
    // The last message of a batch carries its commit.
    outbox.insert(Uuid::max(), 1..=1, "Forbidden").await;
    let report = checked_relay(&outbox, |_| ())
        .await
        .run_once()
        .await
        .unwrap();
    assert_eq!((report.published, report.rescheduled), (40, 1));
    assert_published(&outbox, aggregates).await;
}
