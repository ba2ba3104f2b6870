//! The relay republishes events that the broker lost after their ack.

use std::collections::HashSet;

use test_support::sql::run;
use test_support::things::{TestOutbox, WAIT_TIMEOUT, drain, replay};
use test_support::{Nats, eventually};
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use crate::support::await_count;

const THING: &str = "ThingHappened";

/// Kind, first and last stream sequence, and event count of each incident.
async fn incidents(outbox: &TestOutbox) -> Vec<(String, i64, i64, i64)> {
    let query = "SELECT kind, first_sequence, last_sequence, events FROM data_loss_incidents ORDER BY incident_id";
    sqlx::query_as(query).fetch_all(&outbox.db).await.unwrap()
}

fn incident(kind: &str, first: i64, last: i64, events: i64) -> (String, i64, i64, i64) {
    (kind.to_owned(), first, last, events)
}

/// Runs a relay until the stream holds the events 1 to `last` of an aggregate. Each may be there
/// more than once.
async fn relay_until_published(outbox: &TestOutbox, aggregate: Uuid, last: i64) {
    let stop = CancellationToken::new();
    let running = tokio::spawn(outbox.quick_relay().run(stop.clone()));
    eventually(WAIT_TIMEOUT, "the stream holds every event", async || {
        if outbox
            .jetstream
            .get_stream(&outbox.name.name)
            .await
            .is_err()
        {
            return Err(Vec::new());
        }
        let mut held = outbox.published_of(aggregate).await;
        let mut seen = HashSet::new();
        held.retain(|sequence| seen.insert(*sequence));
        held.iter().copied().eq(1..=last).ok_or(held)
    })
    .await;
    outbox.await_all_published().await;
    stop.cancel();
    running.await.unwrap();
}

#[tokio::test]
async fn events_that_an_older_store_lacks_are_published_again() {
    let nats = Nats::start().await.unwrap();
    let outbox = TestOutbox::on(&nats).await;
    let id = Uuid::now_v7();
    outbox.insert(id, 1..=3, THING).await;
    drain(&outbox.relay()).await;
    let copy = nats.save_store().await.unwrap();
    outbox.insert(id, 4..=9, THING).await;
    relay_until_published(&outbox, id, 9).await;

    nats.restore_store(&copy).await.unwrap();
    // Other messages take the sequences, and more, so that the sequences look right.
    replay(&outbox, 1, 10).await;
    relay_until_published(&outbox, id, 9).await;
    assert_eq!(
        incidents(&outbox).await,
        [incident("stream_truncated", 4, 9, 6)]
    );
}

#[tokio::test]
async fn events_of_a_deleted_stream_are_published_again() {
    let outbox = TestOutbox::new().await;
    let id = Uuid::now_v7();
    outbox.insert(id, 1..=5, THING).await;
    drain(&outbox.relay()).await;
    // As retention does, but before the stream's own time.
    let removed = "WITH removed AS (DELETE FROM outbox_deliveries WHERE stream_sequence <= 2 RETURNING event_id)
                   DELETE FROM outbox_events USING removed WHERE outbox_events.event_id = removed.event_id";
    run(&outbox.db, removed).await;
    run(
        &outbox.db,
        "UPDATE outbox_retention_watermark SET stream_sequence = 2",
    )
    .await;
    outbox.delete_stream().await;

    let stop = CancellationToken::new();
    let running = tokio::spawn(outbox.quick_relay().run(stop.clone()));
    await_count(&outbox, "republished = 1 AND published_at IS NOT NULL", 3).await;
    stop.cancel();
    running.await.unwrap();
    assert_eq!(outbox.published_of(id).await, [3, 4, 5]);
    assert_eq!(
        incidents(&outbox).await,
        [
            incident("stream_truncated", 3, 5, 3),
            incident("stream_unrecoverable", 1, 2, 2)
        ]
    );
}

#[tokio::test]
async fn a_purge_is_recorded_once_and_is_not_undone() {
    let outbox = TestOutbox::new().await;
    outbox.insert(Uuid::now_v7(), 1..=5, THING).await;
    drain(&outbox.relay()).await;
    outbox.broker_stream().await.purge().await.unwrap();
    for _ in 0..2 {
        outbox.relay().verify().await;
        assert_eq!(
            incidents(&outbox).await,
            [incident("stream_purged", 1, 5, 5)]
        );
    }
    assert_eq!(outbox.count("published_at IS NULL").await, 0);
}

#[tokio::test]
async fn a_second_purge_is_recorded_too() {
    let outbox = TestOutbox::new().await;
    outbox.insert(Uuid::now_v7(), 1..=5, THING).await;
    drain(&outbox.relay()).await;
    let stream = outbox.broker_stream().await;
    for (up_to, last) in [(4, 3), (6, 5)] {
        stream.purge().sequence(up_to).await.unwrap();
        outbox.relay().verify().await;
        assert_eq!(
            incidents(&outbox).await,
            [incident("stream_purged", 1, last, last)]
        );
    }
    run(
        &outbox.db,
        "UPDATE data_loss_incidents SET resolved_at = now()",
    )
    .await;
    outbox.relay().verify().await;
    assert_eq!(
        incidents(&outbox).await.len(),
        1,
        "what an operator has accepted does not come back"
    );
}

#[tokio::test]
async fn a_purge_begins_at_its_lowest_sequence_although_that_was_marked_last() {
    let outbox = TestOutbox::new().await;
    outbox.insert(Uuid::now_v7(), 1..=5, THING).await;
    drain(&outbox.relay()).await;
    let late = "UPDATE outbox_deliveries SET published_at = now() WHERE stream_sequence <= 2";
    run(&outbox.db, late).await;
    let stream = outbox.jetstream.get_stream(&outbox.name.name).await;
    stream.unwrap().purge().await.unwrap();

    outbox.relay().verify().await;

    assert_eq!(
        incidents(&outbox).await,
        [incident("stream_purged", 1, 5, 5)]
    );
}

#[tokio::test]
async fn a_message_that_has_expired_is_no_loss() {
    let outbox = TestOutbox::new().await;
    outbox.insert(Uuid::now_v7(), 1..=5, THING).await;
    drain(&outbox.relay()).await;
    let age = "UPDATE outbox_deliveries SET published_at = published_at - interval '8 days'";
    run(&outbox.db, age).await;
    outbox.broker_stream().await.purge().await.unwrap();
    outbox.relay().verify().await;
    assert_eq!(incidents(&outbox).await, []);
}

#[tokio::test]
async fn lost_events_are_republished_after_the_database_clock_went_back() {
    let outbox = TestOutbox::new().await;
    let id = Uuid::now_v7();
    outbox.insert(id, 1..=5, THING).await;
    drain(&outbox.relay()).await;
    let ahead = "UPDATE outbox_deliveries SET published_at = published_at + interval '1 hour' WHERE aggregate_sequence > 3";
    run(&outbox.db, ahead).await;
    outbox.delete_stream().await;
    relay_until_published(&outbox, id, 5).await;
}

/// The stream loses its newest event while both relays stay connected.
#[tokio::test]
async fn a_lost_event_is_published_again_although_another_relay_has_published_past_it() {
    let outbox = TestOutbox::new().await;
    let id = Uuid::now_v7();
    let name = &*outbox.name.name;
    outbox.insert(id, 1..=3, THING).await;
    let relays = [outbox.relay(), outbox.relay()];
    for relay in &relays {
        relay.verify().await;
        drain(relay).await;
    }
    let mut stream = outbox.jetstream.get_stream(name).await.unwrap();
    let config = stream.info().await.unwrap().config.clone();
    let kept = [
        stream.get_raw_message(1).await.unwrap(),
        stream.get_raw_message(2).await.unwrap(),
    ];
    outbox.jetstream.delete_stream(name).await.unwrap();
    outbox.jetstream.create_stream(config).await.unwrap();
    for message in kept {
        let sent = outbox
            .jetstream
            .publish_with_headers(message.subject, message.headers, message.payload)
            .await;
        sent.unwrap().await.unwrap();
    }

    // One relay sees its event under a sequence that was assigned before. The other one publishes
    // past it.
    outbox.append(Uuid::now_v7(), 1).await;
    assert_eq!(relays[0].run_once().await.unwrap().published, 0);
    outbox.append(Uuid::now_v7(), 1).await;
    assert_eq!(relays[1].run_once().await.unwrap().published, 2);
    assert_eq!(outbox.published_of(id).await, [1, 2]);

    relays[0].verify().await;
    drain(&relays[0]).await;
    assert_eq!(outbox.published_of(id).await, [1, 2, 3]);
}

#[tokio::test]
async fn an_ack_from_an_earlier_stream_epoch_marks_nothing() {
    let nats = Nats::start().await.unwrap();
    let outbox = TestOutbox::on(&nats).await;
    let id = Uuid::now_v7();
    let relay = outbox.relay();
    relay.run_once().await.unwrap();
    outbox.append(id, 1).await;

    nats.freeze().await.unwrap();
    let batch = tokio::spawn(async move { relay.run_once().await.unwrap() });
    await_count(&outbox, "lease_id IS NOT NULL", 1).await;
    run(
        &outbox.db,
        "UPDATE outbox_stream_epoch SET epoch = epoch + 1",
    )
    .await;
    nats.thaw().await.unwrap();

    let batch = batch.await.unwrap();
    assert_eq!((batch.claimed, batch.published, batch.released), (1, 0, 1));
    assert_eq!(
        outbox.published_of(id).await,
        [1],
        "there was something to be marked"
    );
    drain(&outbox.relay()).await;
    assert_eq!(
        outbox.published_of(id).await,
        [1],
        "the broker recognised the second publish"
    );
}
