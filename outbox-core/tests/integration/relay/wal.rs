//! CDC reads only the outbox's events, and retains little WAL.

use std::assert_matches;

use futures::future::join_all;
use outbox_core::cdc::WalConfig;
use outbox_core::internal::{WalError, WalEvent, WalFollower, WalReader};
use serde_json::json;
use sqlx::PgPool;
use sqlx::postgres::{PgConnectOptions, PgSslMode};
use test_support::sql::query_value;
use test_support::things::{
    TestOutbox, TestRelay, WAIT_TIMEOUT, database, drain, replication, run,
};
use test_support::{Nats, Postgres, eventually};
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

const BATCH: usize = 500;

async fn reader(db: &PgPool) -> WalReader {
    reader_as(db, &replication(db)).await
}

/// Tries again, because a slot cannot be created while another test has an old transaction open.
async fn reader_as(db: &PgPool, options: &PgConnectOptions) -> WalReader {
    eventually(WAIT_TIMEOUT, "the WAL can be read", async || {
        WalReader::open(db, options, BATCH).await
    })
    .await
}

async fn read(reader: &mut WalReader, count: usize) -> Vec<WalEvent> {
    let mut events = Vec::new();
    while events.len() < count {
        let batch = tokio::time::timeout(WAIT_TIMEOUT, reader.read(BATCH))
            .await
            .expect("events arrive");
        events.extend(batch.expect("the WAL can be read"));
    }
    events
}

/// Follows the WAL until this number of events is published.
async fn follow(relay: &TestRelay, wal: &WalConfig, append: impl AsyncFnOnce(), count: usize) {
    let mut wal = wal.clone();
    wal.fallback_delay = WAIT_TIMEOUT; // no one polls here
    let mut follower = eventually(WAIT_TIMEOUT, "the WAL can be followed", async || {
        WalFollower::open(&relay.inner, &wal).await
    })
    .await;
    append().await;
    let publish = async {
        let mut published = 0;
        while published < count {
            published += follower.run_once().await.expect("the WAL can be followed");
        }
    };
    tokio::time::timeout(WAIT_TIMEOUT, publish)
        .await
        .expect("the follower publishes every event");
    follower.finish().await;
}

#[tokio::test]
async fn the_wal_shows_committed_events_and_no_other_table() {
    let outbox = TestOutbox::new().await;
    run(&outbox.db, "CREATE TABLE accounts (id int, secret text)").await;
    let mut reader = reader(&outbox.db).await;

    run(&outbox.db, "INSERT INTO accounts VALUES (1, 'secret')").await;
    run(
        &outbox.db,
        "ALTER TABLE accounts ADD COLUMN another text DEFAULT 'secret'",
    )
    .await;
    let rolled_back = sqlx::query(
        "INSERT INTO outbox_events SELECT gen_random_uuid(), 'thing', gen_random_uuid(), 1, 'x', 1, '{}'",
    );
    let mut tx = outbox.db.begin().await.unwrap();
    rolled_back.execute(&mut *tx).await.unwrap();
    tx.rollback().await.unwrap();
    let id = outbox
        .append_payload(
            Uuid::now_v7(),
            1,
            json!({"text": "naïve \u{1f642}", "number": 1.50}),
        )
        .await;

    let events = read(&mut reader, 1).await;
    assert_eq!(
        events
            .iter()
            .map(|decoded| decoded.event.id)
            .collect::<Vec<_>>(),
        [id]
    );
}

#[tokio::test]
async fn cdc_and_polling_produce_identical_messages() {
    let outbox = TestOutbox::new().await;
    let mut reader = reader(&outbox.db).await;
    // One of ten times ends with a zero, which PostgreSQL's text form leaves out.
    for _ in 0..30 {
        outbox
            .append_payload(
                Uuid::now_v7(),
                1,
                json!({"z": 1, "a": "naïve \"\u{1f642}\"", "number": 1.50}),
            )
            .await;
    }
    let mut decoded: Vec<_> = read(&mut reader, 30).await;
    decoded.sort_by_key(|decoded| decoded.event.id);
    drain(&outbox.relay()).await;
    let mut polled = outbox.messages().await;
    polled.sort_by(|a, b| a.headers["ce-id"].cmp(&b.headers["ce-id"]));
    let decoded: Vec<_> = decoded
        .iter()
        .map(|decoded| decoded.event.to_message(&outbox.name).unwrap())
        .collect();
    assert_eq!(decoded, polled);
}

#[tokio::test]
async fn a_large_transaction_is_read_in_bounded_batches() {
    let outbox = TestOutbox::new().await;
    let mut reader = reader(&outbox.db).await;
    outbox
        .insert(Uuid::now_v7(), 1..=50_000, "ThingHappened")
        .await;
    let mut sequence = 0;
    while sequence < 50_000 {
        let events = reader.read(BATCH).await.unwrap();
        assert!(events.len() <= BATCH);
        for decoded in events {
            sequence += 1;
            assert_eq!(decoded.event.sequence, sequence);
        }
    }
}

#[tokio::test]
async fn schema_changes_are_tolerated_and_a_missing_column_is_reported() {
    let outbox = TestOutbox::new().await;
    let mut reader = reader(&outbox.db).await;
    outbox.append(Uuid::now_v7(), 1).await;
    run(
        &outbox.db,
        "ALTER TABLE outbox_events ADD COLUMN aaa text DEFAULT 'x', ALTER event_type TYPE varchar(200),
                                   ALTER event_version TYPE bigint",
    )
    .await;
    outbox.append(Uuid::now_v7(), 1).await;
    assert_eq!(read(&mut reader, 2).await.len(), 2);

    run(
        &outbox.db,
        "ALTER TABLE outbox_events RENAME COLUMN event_version TO version",
    )
    .await;
    run(&outbox.db, "INSERT INTO outbox_events SELECT gen_random_uuid(), 'thing', gen_random_uuid(), 1, 'x', 1, '{}'")
        .await;
    let error = reader.read(BATCH).await.unwrap_err();
    assert_eq!(
        error.to_string(),
        "outbox_events has no column event_version of the expected type"
    );
}

#[tokio::test]
async fn one_relay_reads_the_wal_and_another_takes_over() {
    let outbox = TestOutbox::new().await;
    let first = reader(&outbox.db).await;
    let second = WalReader::open(&outbox.db, &replication(&outbox.db), BATCH).await;
    assert_matches!(second, Err(WalError::Taken));
    drop(first);
    eventually(WAIT_TIMEOUT, "another relay reads the WAL", async || {
        WalReader::open(&outbox.db, &replication(&outbox.db), BATCH)
            .await
            .map(drop)
    })
    .await;
}

#[tokio::test]
async fn an_existing_publication_is_used_or_refused_and_never_changed() {
    let outbox = TestOutbox::new().await;
    let db = &outbox.db;
    run(
        db,
        "CREATE SCHEMA legacy CREATE TABLE outbox_events (); CREATE PUBLICATION outbox_events",
    )
    .await;
    for (change, reason) in [
        (
            "TABLE outbox_events WHERE (event_version = 2)",
            "row filter",
        ),
        ("TABLE outbox_events (event_id)", "column list"),
        ("(publish = 'delete')", "include insert"),
        ("TABLE legacy.outbox_events", "include public.outbox_events"),
    ] {
        run(db, &format!("ALTER PUBLICATION outbox_events SET {change}")).await;
        let error = WalReader::open(db, &replication(db), BATCH)
            .await
            .unwrap_err()
            .to_string();
        assert!(error.contains(reason), "{error}");
    }
    run(
        db,
        r#"CREATE PUBLICATION "Theirs" FOR TABLE outbox_events, legacy.outbox_events"#,
    )
    .await;
    let mut reader = reader(db).await;
    run(db, "INSERT INTO legacy.outbox_events DEFAULT VALUES").await;
    outbox.append(Uuid::now_v7(), 1).await;
    assert_eq!(read(&mut reader, 1).await.len(), 1);
    // Fails unless the table is still a member.
    run(
        db,
        "ALTER PUBLICATION outbox_events DROP TABLE legacy.outbox_events",
    )
    .await;
}

#[tokio::test]
#[ignore = "long drill"]
async fn a_misconfiguration_is_reported_with_its_remedy() {
    let outbox = TestOutbox::new().await;
    let name: String = query_value(&outbox.db, "SELECT current_database()::text").await;
    let role = format!("reader_{}", Uuid::now_v7().simple());
    run(
        &outbox.db,
        &format!("CREATE ROLE {role} LOGIN PASSWORD 'secret'"),
    )
    .await;
    let assert_fails = async |options: PgConnectOptions, reason: &str| {
        eventually(WAIT_TIMEOUT, reason, async || {
            match WalReader::open(&outbox.db, &options, BATCH).await {
                Err(error) if error.to_string().contains(reason) => Ok(()),
                result => Err(result),
            }
        })
        .await;
    };
    assert_fails(
        replication(&outbox.db).username(&role).password("secret"),
        "ALTER ROLE",
    )
    .await;
    assert_fails(replication(&outbox.db).ssl_mode(PgSslMode::Require), "TLS").await;
    assert_fails(
        replication(&outbox.db).database("postgres"),
        "REPLICATION_URL does not lead to",
    )
    .await;

    // A role that may replicate, and nothing else, is enough.
    run(&outbox.db, &format!("ALTER ROLE {role} REPLICATION; REVOKE ALL ON DATABASE \"{name}\" FROM PUBLIC; GRANT CONNECT ON DATABASE \"{name}\" TO {role}")).await;
    reader_as(
        &outbox.db,
        &replication(&outbox.db).username(&role).password("secret"),
    )
    .await;

    let postgres = Postgres::start_with(&["wal_level=replica"]).await.unwrap();
    let db = database(&postgres).await;
    let version = sqlx::query_scalar("SELECT current_setting('server_version_num')::int");
    let version: i32 = version.fetch_one(&db).await.unwrap();
    match WalReader::open(&db, &replication(&db), BATCH).await {
        // From version 19 on, PostgreSQL turns logical decoding on by itself.
        Ok(_) => assert!(version >= 19_00_00, "{version}"),
        Err(error) => assert!(
            error.to_string().contains("set wal_level = logical"),
            "{error}"
        ),
    }
}

#[tokio::test]
#[ignore = "long drill: large volumes"]
async fn a_reader_retains_no_wal_that_it_has_read() {
    // A server of its own, because PostgreSQL also keeps the WAL for the open transactions of other
    // databases.
    let postgres = Postgres::start().await.unwrap();
    let outbox = TestOutbox::at(&postgres, Nats::shared().await.unwrap()).await;
    let mut reader = reader(&outbox.db).await;
    let before = reader
        .slot()
        .status(&outbox.db)
        .await
        .unwrap()
        .expect("the slot exists")
        .retained;
    outbox
        .insert(Uuid::now_v7(), 1..=50_000, "ThingHappened")
        .await;
    read(&mut reader, 50_000).await;
    eventually(
        WAIT_TIMEOUT,
        "PostgreSQL keeps less than it wrote",
        async || {
            // Writes the position from which the next decoding could start.
            run(&outbox.db, "CHECKPOINT").await;
            let _ = tokio::time::timeout(WAIT_TIMEOUT / 30, reader.read(BATCH)).await;
            let status = reader
                .slot()
                .status(&outbox.db)
                .await
                .unwrap()
                .expect("the slot exists");
            (status.lag_bytes < 1_000_000 && status.retained < before + 10_000_000).ok_or(status)
        },
    )
    .await;
}

#[tokio::test]
async fn the_wal_is_published_in_order_and_marked() {
    let outbox = TestOutbox::new().await;
    let relay = outbox.relay();
    let wal = WalConfig::new(replication(&outbox.db));
    drain(&relay).await;
    let aggregates: Vec<Uuid> = (0..20).map(|_| Uuid::now_v7()).collect();
    let append = async || {
        join_all(aggregates.iter().map(async |aggregate| {
            for sequence in 1..=10 {
                outbox.append(*aggregate, sequence).await;
            }
        }))
        .await;
    };
    follow(&relay, &wal, append, 200).await;
    assert_eq!(outbox.count("published_at IS NULL").await, 0);
    for aggregate in aggregates {
        assert_eq!(
            outbox.published_of(aggregate).await,
            (1..=10).collect::<Vec<i64>>()
        );
    }
}

#[tokio::test]
async fn an_event_behind_an_unpublished_one_is_left_to_polling() {
    let outbox = TestOutbox::new().await;
    let relay = outbox.relay();
    let wal = WalConfig::new(replication(&outbox.db));
    drain(&relay).await;
    let blocked = Uuid::now_v7();
    let free = Uuid::now_v7();
    outbox.append(blocked, 1).await;
    let append = async || {
        outbox.append(blocked, 2).await;
        outbox.append(free, 1).await;
    };
    follow(&relay, &wal, append, 1).await;
    assert_eq!(
        (
            outbox.published_of(blocked).await,
            outbox.published_of(free).await
        ),
        (vec![], vec![1])
    );

    drain(&relay).await;
    follow(
        &relay,
        &wal,
        async || _ = outbox.append(blocked, 3).await,
        1,
    )
    .await;
    assert_eq!(outbox.published_of(blocked).await, [1, 2, 3]);
}

#[tokio::test]
async fn polling_publishes_what_the_wal_did_not_report() {
    let outbox = TestOutbox::new().await;
    let before = Uuid::now_v7();
    outbox.append(before, 1).await;
    let stop = CancellationToken::new();
    let task = tokio::spawn(
        outbox
            .relay()
            .with_wal(WalConfig::new(replication(&outbox.db)))
            .run(stop.clone()),
    );
    outbox.await_all_published().await;
    for sequence in 2..=5 {
        outbox.append(before, sequence).await;
    }
    outbox.await_all_published().await;
    stop.cancel();
    task.await.unwrap();
    assert_eq!(outbox.published_of(before).await, [1, 2, 3, 4, 5]);
}
