//! Guarantee 3: an event takes effect once, however often it is delivered.

use outbox_core::Outcome::{Applied, Dead, Duplicate};
use outbox_core::nats::{MESSAGE_ID, WireMessage};
use serde_json::json;
use test_support::eventually;
use test_support::sql::{query_value, run};
use test_support::things::{TestOutbox, WAIT_TIMEOUT, drain};
use uuid::Uuid;

use crate::support::{
    Inbox, Transactions, deliver, message, message_with, test_with_both_choices, with_header,
};

test_with_both_choices!(a_second_delivery_has_no_second_effect);
async fn a_second_delivery_has_no_second_effect(transactions: Transactions) {
    let inbox = Inbox::new().await.with(transactions);
    let consumer = inbox.consumer();
    let id = Uuid::now_v7();
    let event = message(id, 1, "apply");
    assert_eq!(
        deliver(&consumer, std::slice::from_ref(&event)).await,
        [Applied]
    );
    assert_eq!(
        deliver(&consumer, &[event.clone(), event.clone()]).await,
        [Duplicate, Duplicate]
    );
    // By an operator's replay it comes under another message id.
    let replayed = with_header(event, MESSAGE_ID, Some("fresh"));
    assert_eq!(deliver(&consumer, &[replayed]).await, [Duplicate]);
    assert_eq!(inbox.effects(id).await, [1]);
}

test_with_both_choices!(the_same_event_twice_in_one_batch_has_one_effect);
async fn the_same_event_twice_in_one_batch_has_one_effect(transactions: Transactions) {
    let inbox = Inbox::new().await.with(transactions);
    let id = Uuid::now_v7();
    let first = message(id, 1, "apply");
    let second = message(id, 2, "apply");
    let batch = [first.clone(), first.clone(), second.clone(), first, second];
    assert_eq!(
        deliver(&inbox.consumer(), &batch).await,
        [Applied, Duplicate, Applied, Duplicate, Duplicate]
    );
    assert_eq!(inbox.effects(id).await, [1, 2]);
}

#[tokio::test]
async fn an_event_without_its_processed_id_is_still_known_by_its_sequence() {
    let inbox = Inbox::new().await;
    let consumer = inbox.consumer();
    let id = Uuid::now_v7();
    let events = [message(id, 1, "apply"), message(id, 2, "apply")];
    deliver(&consumer, &events).await;
    run(&inbox.db, "DELETE FROM processed_events").await;
    assert_eq!(deliver(&consumer, &events).await, [Duplicate, Duplicate]);
    assert_eq!(inbox.effects(id).await, [1, 2]);
}

test_with_both_choices!(another_event_under_a_known_sequence_is_a_dead_letter);
async fn another_event_under_a_known_sequence_is_a_dead_letter(transactions: Transactions) {
    let inbox = Inbox::new().await.with(transactions);
    let consumer = inbox.consumer();
    let aggregate = Uuid::now_v7();
    let events: Vec<(Uuid, WireMessage)> = (1..=3)
        .map(|sequence| (Uuid::now_v7(), sequence))
        .map(|(id, sequence)| (id, message_with(id, aggregate, sequence, json!("apply"))))
        .collect();
    let stream: Vec<WireMessage> = events.iter().map(|(_, message)| message.clone()).collect();
    deliver(&consumer, &stream).await;

    // A restored producer reuses sequences. The timestamp is that of the first event.
    for sequence in [3, 1] {
        let other = Uuid::now_v7();
        let event = message_with(other, aggregate, sequence, json!("apply"));

        assert_eq!(
            deliver(&consumer, &[event.clone(), event]).await,
            [Dead, Dead]
        );
        let (reason, _) = inbox.dead_letters().await.pop().unwrap();
        for id in [other, events[sequence as usize - 1].0, aggregate] {
            assert!(reason.contains(&id.to_string()), "{reason}");
        }
    }
    assert_eq!(inbox.dead_letters().await.len(), 2);

    run(&inbox.db, "DELETE FROM processed_events").await;
    assert_eq!(
        deliver(&consumer, &stream).await,
        [Duplicate; 3],
        "without its ids, the inbox raises no alarm"
    );
    let newer = with_header(
        message(aggregate, 1, "apply"),
        "ce-time",
        Some("2026-01-02T03:04:06Z"),
    );
    assert_eq!(
        deliver(&consumer, &[newer, message(aggregate, 3, "apply")]).await,
        [Dead, Dead]
    );
    assert_eq!(inbox.effects(aggregate).await, [1, 2, 3]);
}

#[tokio::test]
async fn a_deleted_durable_consumer_is_recreated_without_a_second_effect() {
    let outbox = TestOutbox::new().await;
    let inbox = Inbox::subscribed_to(&outbox).await;
    let id = Uuid::now_v7();
    let running = inbox.run(|_| ()).await;
    let mut expected = Vec::new();
    for sequence in 1..=3 {
        outbox.append_payload(id, sequence, json!("apply")).await;
        drain(&outbox.relay()).await;
        expected.push(sequence);
        inbox.await_effects_of(id, &expected).await;
        outbox
            .jetstream
            .delete_consumer_from_stream("test-service", &*outbox.name.name)
            .await
            .unwrap();
    }
    running.stop().await;
}

test_with_both_choices!(a_consumer_replays_events_that_a_restore_lost);
async fn a_consumer_replays_events_that_a_restore_lost(transactions: Transactions) {
    let outbox = TestOutbox::new().await;
    let inbox = Inbox::subscribed_to(&outbox).await.with(transactions);
    let id = Uuid::now_v7();
    for sequence in 1..=5 {
        outbox.append_payload(id, sequence, json!("apply")).await;
    }
    drain(&outbox.relay()).await;
    // The durable consumer is at the end of the stream each time, and delivers nothing a second
    // time by itself.
    for _ in 0..2 {
        let running = inbox.run(|_| ()).await;
        eventually(
            WAIT_TIMEOUT,
            "all took effect, and no loss is open",
            async || {
                // The effects first, because no loss is open before the repair either.
                let effects = inbox.effects(id).await;
                let open = "SELECT count(*) FROM data_loss_incidents WHERE resolved_at IS NULL";
                let open: i64 = query_value(&inbox.db, open).await;
                (effects == [1, 2, 3, 4, 5] && open == 0).ok_or((effects, open))
            },
        )
        .await;
        running.stop().await;
        for table in [
            "effects",
            "processed_events",
            "inbox_sequences",
            "stream_checkpoints",
        ] {
            run(&inbox.db, &format!("DELETE FROM {table}")).await;
        }
    }
    let incidents = "SELECT kind, events, resolved_at IS NOT NULL FROM data_loss_incidents";
    let incidents: Vec<(String, i64, bool)> = sqlx::query_as(incidents)
        .fetch_all(&inbox.db)
        .await
        .unwrap();
    assert_eq!(incidents, [("inbox_rolled_back".to_owned(), 5, true)]);
}
