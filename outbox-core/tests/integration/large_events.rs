//! A payload may have 8 MiB. A larger one is refused, and one that is stored already is never read.

use std::assert_matches;
use std::time::Duration;

use outbox_core::internal::WalReader;
use outbox_core::{Error, Outbox, timeouts};
use serde_json::{Value, json};
use sqlx::PgPool;
use test_support::sql::run;
use test_support::things::{TestOutbox, ThingHappened, WAIT_TIMEOUT, context, drain, replication};
use test_support::{await_rows, eventually};
use tokio::time::timeout;
use uuid::Uuid;

const LIMIT: usize = 8 * 1024 * 1024;

/// Returns a payload that PostgreSQL prints with exactly this many bytes.
fn payload_of(bytes: usize) -> Value {
    let overhead = r#"{"a": [1, "\",:"], "b": ""}"#.len();
    json!({"a": [1, "\",:"], "b": "x".repeat(bytes - overhead)})
}

/// Stores event 1 of `aggregate` without the check of an append.
async fn store_unchecked(db: &PgPool, aggregate: Uuid, bytes: usize) {
    let insert = "
        WITH event AS (
            INSERT INTO outbox_events
            VALUES (gen_random_uuid(), 'thing', $1::text, 1, 'ThingHappened', 1, to_jsonb(repeat('x', $2 - 2)))
            RETURNING event_id, aggregate_type, aggregate_id, aggregate_sequence, created_at
        )
        INSERT INTO outbox_deliveries TABLE event";
    let query = sqlx::query(insert).bind(aggregate).bind(bytes as i32);
    query.execute(db).await.unwrap();
}

#[tokio::test]
async fn rust_and_sql_refuse_a_payload_at_the_same_byte() {
    let fixture = TestOutbox::new().await;
    let outbox = Outbox::new(fixture.db.clone());
    let append_in_sql = |payload: &Value| {
        sqlx::query("SELECT outbox_append('thing', 'sql', NULL, 'ThingHappened', $1::jsonb)")
            .bind(payload.to_string())
            .execute(&fixture.db)
    };
    let fits = ThingHappened(payload_of(LIMIT));
    let too_large = ThingHappened(payload_of(LIMIT + 1));

    let refusal = append_in_sql(&too_large.0).await.unwrap_err();
    assert!(refusal.to_string().contains("limit of 8 MiB"), "{refusal}");
    append_in_sql(&fits.0).await.unwrap();

    let mut tx = outbox.begin(&context()).await.unwrap();
    let far_too_large = ThingHappened(payload_of(2 * LIMIT));
    for refusal in [
        tx.append("rust", 1, &too_large).map(drop),
        tx.append_next("rust", &far_too_large).await.map(drop),
        timeouts::schedule(&mut tx, "rust", Duration::ZERO, &far_too_large).await,
    ] {
        assert_matches!(refusal, Err(Error::TooLarge));
    }
    tx.append_next("rust", &fits).await.unwrap();
    tx.commit().await.unwrap();

    let claim = "SELECT aggregate_id, aggregate_sequence, octet_length(payload)
                 FROM outbox_claim('test', gen_random_uuid(), '0s', 10, '-infinity', '0s', true)";
    await_rows(&fixture.db, claim, &["rust,1,8388608", "sql,1,8388608"]).await;
}

#[tokio::test]
async fn a_stored_event_that_is_too_large_fails_unread_and_delays_no_other() {
    let outbox = TestOutbox::new().await;
    let [large, huge, healthy] = [(); 3].map(|()| Uuid::now_v7());
    store_unchecked(&outbox.db, large, LIMIT + 1).await;
    store_unchecked(&outbox.db, huge, 6 * LIMIT).await;
    outbox.append(huge, 2).await;
    outbox.append(healthy, 1).await;
    let claim = "SELECT count(*) FILTER (WHERE payload = ''), max(octet_length(payload)) < 100
                 FROM outbox_claim('test', gen_random_uuid(), '0s', 10, '-infinity', '0s', true)";
    await_rows(&outbox.db, claim, &["2,t"]).await;

    let total = drain(&outbox.relay()).await;

    assert_eq!((total.published, total.failed), (1, 2));
    assert_eq!(outbox.published_of(healthy).await, [1]);
    for aggregate in [large, huge] {
        let state = outbox.state(aggregate, 1).await;
        let error = state.last_error.unwrap();
        assert!(
            state.is_failed && error.contains("limit of 8 MiB"),
            "{error}"
        );
    }
}

#[tokio::test]
async fn cdc_does_not_read_an_event_that_is_too_large_and_goes_on_after_it() {
    let outbox = TestOutbox::new().await;
    let open = || {
        eventually(WAIT_TIMEOUT, "the WAL can be read", async || {
            WalReader::open(&outbox.db, &replication(&outbox.db), 10).await
        })
    };
    let mut reader = open().await;
    store_unchecked(&outbox.db, Uuid::now_v7(), 2 * LIMIT).await;

    let read = timeout(WAIT_TIMEOUT, reader.read(10)).await.unwrap();
    let error = read.map(|events| events.len()).unwrap_err();
    assert!(error.to_string().contains("more than 8 MiB"), "{error}");

    drop(reader);
    let mut reader = open().await;
    let next = outbox.append(Uuid::now_v7(), 1).await;
    let read = timeout(WAIT_TIMEOUT, reader.read(10)).await.unwrap();
    assert_eq!(read.unwrap()[0].event.id, next);
}

#[tokio::test]
async fn a_claim_that_times_out_makes_the_next_one_smaller() {
    let outbox = TestOutbox::new().await;
    for _ in 0..12 {
        outbox.append(Uuid::now_v7(), 1).await;
    }
    // This stands in for gigabytes of payloads, of which only a few can be read in time.
    let too_slow = "
        CREATE FUNCTION time_out() RETURNS trigger LANGUAGE plpgsql AS $$
        BEGIN
            IF (SELECT count(lease_id) FROM changed) > 4 THEN RAISE query_canceled; END IF;
            RETURN NULL;
        END $$;
        CREATE TRIGGER time_out AFTER UPDATE ON outbox_deliveries REFERENCING NEW TABLE AS changed
        FOR EACH STATEMENT EXECUTE FUNCTION time_out()";
    run(&outbox.db, too_slow).await;
    let relay = outbox.relay();
    relay.run_once().await.unwrap_err();

    eventually(WAIT_TIMEOUT, "all events are published", async || {
        let result = relay.run_once().await;
        let left = outbox.count("published_at IS NULL").await;
        (left == 0).ok_or((left, result))
    })
    .await;
}
