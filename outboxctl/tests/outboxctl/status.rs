//! outboxctl status exits with 1 whenever something waits and does not move.

use test_support::outboxctl::Ctl;
use test_support::sql::{run, run_with};
use test_support::things::TestOutbox;
use uuid::Uuid;

#[tokio::test]
async fn events_that_no_relay_publishes_are_a_problem_within_seconds() {
    let outbox = TestOutbox::new().await;
    let ctl = Ctl::of(&outbox).await;
    outbox.append(Uuid::now_v7(), 1).await;
    assert_eq!(
        ctl.run(&["status"]).await.code,
        0,
        "it has just been appended"
    );
    let age = "UPDATE outbox_deliveries SET created_at = created_at - interval '15 seconds'";
    run(&outbox.db, age).await;
    ctl.await_problem("no relay has published any").await;
}

#[tokio::test]
#[ignore = "long drill"]
async fn due_parked_events_that_no_consumer_takes_are_a_problem() {
    let outbox = TestOutbox::new().await;
    let ctl = Ctl::of(&outbox).await;
    let park = "INSERT INTO parked_events (consumer, event_id, source, aggregate_id, aggregate_sequence, event_type,
                                           subject, headers, payload, reason, next_attempt_at, aggregate_type)
                VALUES ('things', $1::uuid, '/others', $1, 1, 'Other', 'others.Other', '{}', '', 'retry',
                        now() - interval '15 seconds', 'other')";
    run_with(&outbox.db, park, Uuid::now_v7()).await;
    ctl.await_problem("1 event parked for things and due, but no consumer takes them")
        .await;
}
