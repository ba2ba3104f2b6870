//! Retention, gauges and claims on large tables: they block no writer and read few rows.

use futures::future::{join_all, try_join_all};
use outbox_core::Handlers;
use outbox_core::config::{RelayConfig, RetentionConfig};
use outbox_core::internal::{Gauges, Retention};
use outbox_core::testing::TestInbox;
use sqlx::PgPool;
use sqlx::postgres::PgPoolOptions;
use test_support::await_row;
use test_support::rows::{insert_events, insert_processed, insert_published};
use test_support::sql::{query_value, run};
use test_support::things::{TestOutbox, TestRelay, ThingHappened, WAIT_TIMEOUT, drain};
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

fn retention(db: &PgPool) -> Retention {
    Retention::new(db.clone(), &RetentionConfig::default())
}

#[tokio::test]
#[ignore = "long drill"]
async fn gauges_of_a_large_backlog_are_fast_however_many_events_failed() {
    let outbox = TestOutbox::new().await;
    let mut db = outbox.db.acquire().await.unwrap().detach();
    // As in an outage that has just begun: the planner knows nothing of the backlog.
    run(
        &mut db,
        "ALTER TABLE outbox_deliveries SET (autovacuum_enabled = off)",
    )
    .await;
    insert_published(&mut db, 1_000, "1 hour").await;
    run(&mut db, "ANALYZE outbox_deliveries").await;
    insert_events(
        &mut db,
        100_000,
        "1 minute",
        "failed_at",
        "CASE WHEN random() < 0.2 THEN now() END",
    )
    .await;
    let gauges = Gauges::new(outbox.db.clone());
    tokio::time::timeout(WAIT_TIMEOUT / 3, gauges.run_once())
        .await
        .expect("the gauges are fast")
        .unwrap();
}

#[tokio::test]
async fn concurrent_retention_deletes_each_row_once_under_load() {
    const EXPIRED_EVENTS: i64 = 20_000;
    let outbox = TestOutbox::new().await;
    let mut db = outbox.db.acquire().await.unwrap().detach();
    insert_published(&mut db, EXPIRED_EVENTS, "15 days").await;
    let clean = async || {
        let cleaner = retention(&outbox.db);
        let mut removed = 0;
        loop {
            match cleaner.run_once().await? {
                0 => return Ok::<_, sqlx::Error>(removed),
                batch => removed += batch as i64,
            }
        }
    };
    let stop = CancellationToken::new();
    let relay = tokio::spawn(outbox.quick_relay().run(stop.clone()));
    let writers = join_all((0..4).map(async |_| {
        let aggregate = Uuid::now_v7();
        for sequence in 1..=100 {
            outbox.append(aggregate, sequence).await;
        }
    }));
    let (removed, _) = tokio::join!(try_join_all((0..4).map(|_| clean())), writers);
    assert_eq!(
        removed
            .expect("no deadlock, no wait for a lock")
            .iter()
            .sum::<i64>(),
        EXPIRED_EVENTS
    );
    stop.cancel();
    relay.await.unwrap();
    drain(&outbox.relay()).await;
    assert_eq!(outbox.count("true").await, 400);
    assert_eq!(
        query_value::<i64>(&mut db, "SELECT count(*) FROM outbox_events").await,
        400,
        "an event goes with its delivery"
    );

    insert_processed(&mut db, EXPIRED_EVENTS, "23 days").await;
    let removed = try_join_all((0..4).map(|_| clean())).await;
    assert_eq!(
        removed
            .expect("no deadlock, no wait for a lock")
            .iter()
            .sum::<i64>(),
        EXPIRED_EVENTS
    );
    assert_eq!(
        query_value::<i64>(&mut db, "SELECT count(*) FROM processed_events").await,
        0
    );
}

#[tokio::test]
async fn writers_do_not_wait_while_many_events_are_removed() {
    let outbox = TestOutbox::new().await;
    let mut db = outbox.db.acquire().await.unwrap().detach();
    insert_published(&mut db, 20_000, "15 days").await;
    insert_events(&mut db, 100, "1 minute", "next_attempt_at", "now()").await;
    run(&mut db, "ANALYZE outbox_deliveries").await;
    assert_gauges_skip_retained_events(&outbox.db).await;

    // Retention stops at the end of its statement, with all its locks.
    let pause = "
        CREATE FUNCTION pause() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM pg_advisory_xact_lock(1); RETURN NULL; END';
        CREATE TRIGGER pause AFTER DELETE ON outbox_events EXECUTE FUNCTION pause();
        SELECT pg_advisory_lock(1)";
    run(&mut db, pause).await;
    let cleaner = retention(&outbox.db);
    let clean = async { while cleaner.run_once().await.unwrap() > 0 {} };
    let write = async {
        let paused = "SELECT FROM pg_stat_activity WHERE datname = current_database() AND wait_event = 'advisory'";
        await_row(&outbox.db, paused).await;
        tokio::time::timeout(WAIT_TIMEOUT, outbox.append(Uuid::now_v7(), 1))
            .await
            .expect("no lock of retention blocks an append");
        run(&mut db, "SELECT pg_advisory_unlock(1)").await;
    };
    tokio::join!(clean, write);
    assert_eq!(outbox.count("true").await, 101);
}

#[tokio::test]
async fn a_claim_does_not_read_the_whole_backlog_even_before_there_are_statistics() {
    assert_claim_reads_few_rows(None).await;
}

#[tokio::test]
async fn a_claim_does_not_read_a_backlog_that_the_statistics_do_not_know() {
    assert_claim_reads_few_rows(Some(2_000)).await;
}

/// One session without any setting, as an application may give it to the library.
fn plain_pool(outbox: &TestOutbox) -> PgPool {
    PgPoolOptions::new()
        .max_connections(1)
        .connect_lazy_with(outbox.db.connect_options().as_ref().clone())
}

#[tokio::test]
async fn a_claim_does_not_use_a_plan_for_an_empty_table() {
    assert_claim_reads_few_rows(Some(1)).await;
}

#[tokio::test]
async fn the_inbox_does_not_use_a_plan_for_an_empty_table() {
    let outbox = TestOutbox::new().await;
    let db = plain_pool(&outbox);
    let inbox = TestInbox::new(db.clone(), Handlers::new().ignoring_others())
        .await
        .unwrap();
    let deliver = async || {
        let aggregate = Uuid::now_v7();
        for sequence in [1, 2] {
            let event = ThingHappened(().into());
            inbox.deliver(aggregate, sequence, &event).await.unwrap();
        }
    };
    deliver().await;
    let quiet_time = "ALTER TABLE processed_events SET (autovacuum_enabled = off);
                      ALTER TABLE inbox_sequences SET (autovacuum_enabled = off);
                      ALTER TABLE parked_events SET (autovacuum_enabled = off);
                      ANALYZE";
    run(&db, quiet_time).await;
    // PostgreSQL caches a plan after five executions.
    for _ in 0..10 {
        deliver().await;
    }
    insert_processed(&mut db.acquire().await.unwrap(), 20_000, "1 minute").await;
    let burst = "
        INSERT INTO inbox_sequences (consumer, source, aggregate_type, aggregate_id, last_sequence)
        SELECT 'other', '/things', 'thing', key, 1 FROM generate_series(1, 20000) AS key;
        INSERT INTO parked_events (consumer, event_id, source, aggregate_type, aggregate_id, aggregate_sequence,
                                   event_type, subject, headers, payload, reason)
        SELECT 'other', gen_random_uuid(), '/things', 'thing', key, 3, 'ThingHappened', '', '{}', '', 'gap'
        FROM generate_series(1, 20000) AS key";
    run(&db, burst).await;
    let before = rows_read(&db).await;
    deliver().await;
    let read = rows_read(&db).await - before;
    assert!(read < 100, "it read {read} rows for two events");
}

/// `analysed_at` is the number of events, all published, that the outbox had at its last `ANALYZE`.
async fn assert_claim_reads_few_rows(analysed_at: Option<i64>) {
    let outbox = TestOutbox::new().await;
    let db = plain_pool(&outbox);
    let mut config = RelayConfig::default();
    config.batch = 100;
    let relay = TestRelay::new(db.clone(), outbox.stream(), config);
    outbox.append(Uuid::new_v4(), 1).await;
    assert_eq!(relay.run_once().await.unwrap().published, 1);

    let mut connection = outbox.db.acquire().await.unwrap();
    let unanalysed = "ALTER TABLE outbox_deliveries SET (autovacuum_enabled = off)";
    run(&mut *connection, unanalysed).await;
    if let Some(events) = analysed_at {
        insert_published(&mut connection, events, "1 hour").await;
        run(
            &mut *connection,
            "VACUUM ANALYZE outbox_deliveries, outbox_events",
        )
        .await;
        // PostgreSQL caches a plan after five executions.
        for _ in 0..6 {
            relay.run_once().await.unwrap();
        }
    }
    insert_events(&mut connection, 50_000, "0 s", "next_attempt_at", "now()").await;
    // Or the reads of that insert could be reported during the claim.
    run(&mut *connection, "SELECT pg_stat_force_next_flush()").await;
    let before = rows_read(&db).await;
    assert_eq!(relay.run_once().await.unwrap().published, 100);
    let read = rows_read(&db).await - before;
    assert!(read < 5_000, "it read {read} rows to publish 100 events");
}

/// The gauges read only the 100 unpublished events.
async fn assert_gauges_skip_retained_events(db: &PgPool) {
    let pool = PgPoolOptions::new()
        .max_connections(1)
        .connect_with(db.connect_options().as_ref().clone());
    let pool = pool.await.unwrap();
    let before = rows_read(&pool).await;
    Gauges::new(pool.clone()).run_once().await.unwrap();
    let read = rows_read(&pool).await - before;
    assert!(
        (100..1_000).contains(&read),
        "{read} rows read for the gauges"
    );

    // One entry of each index.
    retention(&pool).measure().await.unwrap();
    let read = rows_read(&pool).await - before - read;
    assert!(read < 100, "{read} rows read for retention's lag");
}

/// Rows read in this database, by sequential and index scans.
async fn rows_read(pool: &PgPool) -> i64 {
    let mut db = pool.acquire().await.unwrap();
    // Statistics are flushed lazily.
    run(&mut *db, "SELECT pg_stat_force_next_flush()").await;
    let read =
        "SELECT sum(seq_tup_read + coalesce(idx_tup_fetch, 0))::bigint FROM pg_stat_user_tables";
    query_value(&mut *db, read).await
}
