//! An outbox whose database came back from a backup, behind its own stream.

use outbox_core::tools::{OutboxRecall, generation};
use outbox_core::{AggregateSequence, AppendError, EventContext, append};
use serde_json::json;
use uuid::Uuid;

use test_support::things::{Outbox, ThingHappened, context, drain, replay};

#[tokio::test]
async fn two_events_with_one_sequence_are_an_error_in_a_handler_too() {
    let outbox = Outbox::new().await;
    let (aggregate, cause) = (AggregateSequence { id: Uuid::now_v7(), sequence: 1 }, Some(Uuid::now_v7()));
    let context = EventContext { cause, ..context() };
    let mut tx = outbox.db.begin().await.unwrap();
    append(&mut tx, aggregate, &ThingHappened(json!("one")), &context).await.unwrap();
    let second = append(&mut tx, aggregate, &ThingHappened(json!("two")), &context).await;
    assert!(matches!(second, Err(AppendError::Database(_))), "{second:?}");
}

/// Appends an event for another event, as a consumer does.
async fn append_for(outbox: &Outbox, cause: Uuid, aggregate: AggregateSequence) -> Uuid {
    let context = EventContext { cause: Some(cause), ..context() };
    let mut tx = outbox.db.begin().await.unwrap();
    let id = append(&mut tx, aggregate, &ThingHappened(json!({})), &context).await.unwrap();
    tx.commit().await.unwrap();
    id
}

/// Removes an event as a restored backup would.
async fn forget(outbox: &Outbox, event: Uuid) {
    for table in ["outbox_deliveries", "outbox_events"] {
        let forget = format!("DELETE FROM {table} WHERE event_id = $1");
        sqlx::query(sqlx::AssertSqlSafe(forget)).bind(event).execute(&outbox.db).await.unwrap();
    }
}

#[tokio::test]
async fn an_outbox_gets_back_the_events_that_its_database_forgot() {
    let outbox = Outbox::new().await;
    let recall = OutboxRecall::new(outbox.db.clone(), outbox.stream());
    let now = generation(&outbox.db).await.unwrap();
    recall.compare(&now).await.unwrap();

    let (client_s, thing) = (Uuid::now_v7(), Uuid::now_v7());
    let created = outbox.append(client_s, 1).await;
    let cause = Uuid::now_v7();
    let followed = append_for(&outbox, cause, AggregateSequence { id: thing, sequence: 1 }).await;
    outbox.append(Uuid::now_v7(), 1).await;
    drain(&outbox.relay()).await;
    for event in [created, followed] {
        forget(&outbox, event).await;
    }

    recall.compare(&now).await.unwrap();
    assert_eq!(recall.count_open().await.unwrap(), 2);
    assert_eq!(outbox.count("published_at IS NOT NULL").await, 3);
    // A consumer handles the cause again: the same event follows, and its change is there again.
    assert_eq!(append_for(&outbox, cause, AggregateSequence { id: thing, sequence: 1 }).await, followed);
    assert_eq!(recall.count_open().await.unwrap(), 1);
    // Another event cannot take the sequence of the client's forgotten one.
    let mut tx = outbox.db.begin().await.unwrap();
    let version = AggregateSequence { id: client_s, sequence: 1 };
    let taken = append(&mut tx, version, &ThingHappened(json!({})), &context()).await;
    assert!(taken.is_err(), "{taken:?}");
    drop(tx);

    assert_eq!(drain(&outbox.relay()).await.published, 0, "the stream has them all");
    recall.compare(&now).await.unwrap();
    assert_eq!(recall.count_open().await.unwrap(), 1, "nothing is found twice");
}

#[tokio::test]
async fn a_forgotten_event_comes_back_although_it_is_in_the_stream_twice() {
    let outbox = Outbox::new().await;
    let recall = OutboxRecall::new(outbox.db.clone(), outbox.stream());
    let now = generation(&outbox.db).await.unwrap();
    outbox.append(Uuid::now_v7(), 1).await;
    drain(&outbox.relay()).await;
    recall.compare(&now).await.unwrap();
    // Its payload is as hard to store as it can be.
    let aggregate = Uuid::now_v7();
    outbox.append_payload(aggregate, 1, json!(r"\u0000")).await;
    drain(&outbox.relay()).await;
    replay(&outbox, 2, 20).await;
    let event = sqlx::query_scalar("SELECT event_id FROM outbox_events WHERE aggregate_id = $1").bind(aggregate);
    forget(&outbox, event.fetch_one(&outbox.db).await.unwrap()).await;
    recall.compare(&now).await.unwrap();
    assert_eq!(recall.count_open().await.unwrap(), 1);
}

#[tokio::test]
async fn events_that_retention_removed_are_not_forgotten() {
    let outbox = Outbox::new().await;
    let now = generation(&outbox.db).await.unwrap();
    let recall = OutboxRecall::new(outbox.db.clone(), outbox.stream());
    recall.compare(&now).await.unwrap();
    let event = outbox.append(Uuid::now_v7(), 1).await;
    drain(&outbox.relay()).await;
    forget(&outbox, event).await;
    sqlx::query("UPDATE outbox_removed SET stream_sequence = 1").execute(&outbox.db).await.unwrap();
    recall.compare(&now).await.unwrap();
    assert_eq!(recall.count_open().await.unwrap(), 0);
}

/// Otherwise only the first instance would look for what a relay still publishes of the lost time.
#[tokio::test]
async fn every_instance_learns_that_the_database_may_have_gone_back() {
    let outbox = Outbox::new().await;
    let now = generation(&outbox.db).await.unwrap();
    let [one, other] = [(); 2].map(|()| OutboxRecall::new(outbox.db.clone(), outbox.stream()));
    for recall in [&one, &other] {
        outbox.append(Uuid::now_v7(), 1).await;
        drain(&outbox.relay()).await;
        assert!(!recall.compare(&now).await.unwrap());
    }
    sqlx::query("UPDATE stream_positions SET generation = 'before'").execute(&outbox.db).await.unwrap();
    for recall in [&one, &other] {
        outbox.append(Uuid::now_v7(), 1).await;
        drain(&outbox.relay()).await;
        assert!(recall.compare(&now).await.unwrap());
    }
}

/// What was read of the stream before the database went back says nothing about it now.
#[tokio::test]
async fn a_position_of_an_earlier_generation_is_not_recorded() {
    let outbox = Outbox::new().await;
    let recall = OutboxRecall::new(outbox.db.clone(), outbox.stream());
    outbox.append(Uuid::now_v7(), 1).await;
    drain(&outbox.relay()).await;
    let before = sqlx::query_scalar("SELECT 'before'").fetch_one(&outbox.db).await.unwrap();
    let now = generation(&outbox.db).await.unwrap();
    for (generation, expected) in [(before, 0), (now, 1)] {
        recall.record_position(&generation).await.unwrap();
        let recorded: i64 =
            sqlx::query_scalar("SELECT count(*) FROM stream_positions").fetch_one(&outbox.db).await.unwrap();
        assert_eq!(recorded, expected);
    }
}

/// A new stream counts from 1 again, so a place in the old one says nothing about it.
#[tokio::test]
async fn a_forgotten_event_of_a_new_stream_is_not_taken_for_a_removed_one() {
    let outbox = Outbox::new().await;
    for _ in 0..3 {
        let event = outbox.append(Uuid::now_v7(), 1).await;
        drain(&outbox.relay()).await;
        forget(&outbox, event).await;
    }
    sqlx::query("UPDATE outbox_removed SET stream_sequence = 3").execute(&outbox.db).await.unwrap();
    outbox.jetstream.delete_stream(&outbox.name.name).await.unwrap();
    outbox.stream().ensure().await.unwrap();
    let recall = OutboxRecall::new(outbox.db.clone(), outbox.stream());
    let now = generation(&outbox.db).await.unwrap();
    recall.compare(&now).await.unwrap();
    let event = outbox.append(Uuid::now_v7(), 1).await;
    drain(&outbox.relay()).await;
    forget(&outbox, event).await;
    recall.compare(&now).await.unwrap();
    assert_eq!(recall.count_open().await.unwrap(), 1);
}
