//! Retention removes finished rows when they are old enough, and never unfinished ones.

use sqlx::{Connection, PgConnection, PgPool};
use test_support::processes::await_unhealthy;
use test_support::rows::{insert_events, insert_processed, insert_published, run};
use test_support::sql::query_value;
use test_support::{await_count, await_eq, http_client};
use uuid::Uuid;

use crate::support::http::{order_of, start_without_broker};

async fn count(db: &mut PgConnection, sql: &'static str) -> i64 {
    query_value(db, sql).await
}

#[tokio::test]
async fn retention_removes_old_finished_rows_and_never_unfinished_ones() {
    let (service, database) = start_without_broker("order-service", &[]).await;
    let mut db = PgConnection::connect(&database).await.unwrap();
    // Each state, thirty days old: published is the only one that may go, and only past its 14
    // days.
    insert_published(&mut db, 3, "30 days").await;
    insert_published(&mut db, 2, "13 days").await;
    insert_events(&mut db, 1, "30 days", "next_attempt_at", "now()").await;
    insert_events(
        &mut db,
        1,
        "30 days",
        "next_attempt_at, attempts, last_error",
        "now() + interval '1 hour', 9, 'x'",
    )
    .await;
    let lease = "'frozen', gen_random_uuid(), now() + interval '1 hour'";
    insert_events(
        &mut db,
        1,
        "30 days",
        "locked_by, lease_id, lock_until",
        lease,
    )
    .await;
    insert_events(
        &mut db,
        1,
        "30 days",
        "failed_at, last_error",
        "now() - interval '30 days', 'x'",
    )
    .await;
    let follower = "
        WITH event AS (
            INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_sequence, event_type,
                                       event_version, payload, headers, created_at)
            SELECT gen_random_uuid(), aggregate_type, aggregate_id, 2, 'ThingHappened', 1, '{}', '{}', created_at
            FROM outbox_deliveries WHERE failed_at IS NOT NULL
            RETURNING *
        )
        INSERT INTO outbox_deliveries (event_id, aggregate_type, aggregate_id, aggregate_sequence, created_at)
        SELECT event_id, aggregate_type, aggregate_id, aggregate_sequence, created_at FROM event";
    run(&mut db, follower).await;
    insert_processed(&mut db, 3, "23 days").await;
    insert_processed(&mut db, 2, "21 days").await;
    let sequence =
        "INSERT INTO inbox_sequences VALUES ('test', '/things', 'thing', gen_random_uuid(), 1)";
    run(&mut db, sequence).await;
    for key in ["old", "young"] {
        let order = http_client()
            .post(service.url("/orders"))
            .header("idempotency-key", key);
        assert_eq!(
            order
                .json(&order_of(Uuid::new_v4()))
                .send()
                .await
                .unwrap()
                .status(),
            201
        );
    }
    // An unresolved event closes the write barrier, so it comes after the orders.
    insert_published(&mut db, 1, "31 days").await;
    let undecided = "INSERT INTO recovered_events (event_id)
                     SELECT event_id FROM outbox_deliveries WHERE published_at < now() - interval '30.5 days'";
    run(&mut db, undecided).await;
    let age_key =
        "UPDATE idempotency_keys SET created_at = now() - interval '25 hours' WHERE key = 'old'";
    run(&mut db, age_key).await;

    // It cleans when it starts, and every minute.
    service.kill().await.unwrap();
    service.restart().await.unwrap();

    let remaining =
        "SELECT (SELECT count(*) FROM outbox_deliveries WHERE published_at < now() - interval '14 days') - 1
                     + (SELECT count(*) FROM processed_events WHERE processed_at < now() - interval '22 days')
                     + (SELECT count(*) FROM idempotency_keys WHERE created_at < now() - interval '1 day')";
    await_eq("what is old is gone", 0, async || {
        count(&mut db, remaining).await
    })
    .await;
    let unpublished = "SELECT count(*) FROM outbox_deliveries JOIN outbox_events USING (event_id)
                       WHERE published_at IS NULL AND outbox_events.aggregate_type = 'thing'";
    assert_eq!(
        count(&mut db, unpublished).await,
        5,
        "pending, scheduled, leased, failed, blocked"
    );
    assert_eq!(
        count(
            &mut db,
            "SELECT count(*) FROM outbox_deliveries WHERE published_at IS NOT NULL"
        )
        .await,
        3
    );
    assert_eq!(
        count(
            &mut db,
            "SELECT count(*) FROM outbox_events WHERE aggregate_type = 'thing'"
        )
        .await,
        8
    );
    assert_eq!(
        count(&mut db, "SELECT count(*) FROM processed_events").await,
        2
    );
    assert_eq!(
        count(&mut db, "SELECT count(*) FROM inbox_sequences").await,
        1,
        "it recognises late duplicates"
    );
    assert_eq!(
        count(
            &mut db,
            "SELECT count(*) FROM idempotency_keys WHERE key = 'young'"
        )
        .await,
        1
    );
    assert_eq!(
        count(&mut db, "SELECT count(*) FROM orders").await,
        2,
        "an order outlives its key"
    );
}

#[tokio::test]
async fn a_foreign_key_to_an_old_event_is_reported_and_stops_no_other_table() {
    let (service, database) = start_without_broker("order-service", &[]).await;
    service.kill().await.unwrap();
    let db = PgPool::connect(&database).await.unwrap();
    insert_published(&mut db.acquire().await.unwrap(), 1, "30 days").await;
    insert_processed(&mut db.acquire().await.unwrap(), 2_500, "23 days").await;
    let point = "CREATE TABLE notes (event_id uuid REFERENCES outbox_events);
                 INSERT INTO notes SELECT event_id FROM outbox_events";
    run(&db, point).await;

    service.restart().await.unwrap();

    await_count(&db, "SELECT count(*) FROM processed_events", 0).await;
    await_unhealthy(&service, "retention").await;
}
