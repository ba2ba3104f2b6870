//! When CDC fails, the relay still publishes every event, and PostgreSQL retains no WAL.

use std::assert_matches;

use outbox_core::append;
use outbox_core::cdc::WalConfig;
use outbox_core::config::RelayConfig;
use outbox_core::internal::{WalError, WalFollower, WalReader};
use serde_json::json;
use sqlx::postgres::{PgConnectOptions, PgPoolOptions};
use sqlx::{ConnectOptions, Connection, PgConnection, PgPool};
use test_support::sql::{query_value, run_with};
use test_support::things::{
    TestOutbox, TestRelay, ThingHappened, WAIT_TIMEOUT, context, replication, run,
};
use test_support::{Nats, Pooler, Postgres, Proxy, await_rows, eventually};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

/// An outbox, and a CDC relay whose role may only replicate.
struct Fixture {
    outbox: TestOutbox,
    stop: CancellationToken,
    task: JoinHandle<()>,
}

impl Fixture {
    async fn start(postgres: &Postgres, nats: &Nats) -> Self {
        Self::with_outbox(TestOutbox::at(postgres, nats).await).await
    }

    async fn with_outbox(outbox: TestOutbox) -> Self {
        outbox.stream().ensure().await.unwrap();
        let relay = follower(&outbox);
        let stop = CancellationToken::new();
        run(
            &outbox.db,
            "CREATE ROLE reader LOGIN REPLICATION PASSWORD 'secret'",
        )
        .await;
        let task = tokio::spawn(relay.run(stop.clone()));
        Self { outbox, stop, task }
    }

    async fn execute(&self, sql: &str) {
        run(&self.outbox.db, sql).await;
    }

    async fn await_cdc_active(&self, expected: bool) {
        await_rows(
            &self.outbox.db,
            CDC_IS_ACTIVE,
            &[if expected { "t" } else { "f" }],
        )
        .await;
    }

    async fn assert_publishes(&self) {
        let aggregate = Uuid::now_v7();
        for sequence in 1..=20 {
            self.outbox.append(aggregate, sequence).await;
        }
        self.outbox.await_all_published().await;
    }

    async fn stop_and_assert_order(self) {
        self.stop.cancel();
        self.task.await.unwrap();
        let late: i64 = query_value(&self.outbox.db, COUNT_OUT_OF_ORDER).await;
        assert_eq!(late, 0, "events published out of order");
    }
}

const CDC_IS_ACTIVE: &str = "
SELECT EXISTS (
    SELECT FROM pg_replication_slots
    WHERE active AND database = current_database() AND confirmed_flush_lsn IS NOT NULL
)";

const COUNT_OUT_OF_ORDER: &str = "
SELECT count(*) FROM (
    SELECT stream_sequence < lag(stream_sequence) OVER (PARTITION BY aggregate_id ORDER BY aggregate_sequence) AS is_late
    FROM outbox_deliveries
) delivery
WHERE is_late";

fn follower(outbox: &TestOutbox) -> TestRelay {
    outbox.quick_relay().with_wal(WalConfig::new(
        replication(&outbox.db)
            .username("reader")
            .password("secret"),
    ))
}

async fn open_transaction(db: &PgPool) -> PgConnection {
    let mut old = PgConnection::connect_with(db.connect_options().as_ref())
        .await
        .unwrap();
    run(&mut old, "BEGIN; SELECT pg_current_xact_id()").await;
    old
}

#[tokio::test]
#[ignore = "long drill"]
async fn the_relay_polls_whenever_it_cannot_read_the_wal() {
    let postgres = Postgres::start_with(&["max_replication_slots=1"])
        .await
        .unwrap();
    let taken = TestOutbox::at(&postgres, Nats::shared().await.unwrap()).await;
    let take = "SELECT pg_create_physical_replication_slot('taken')";
    run(&taken.db, take).await;

    let fixture = Fixture::start(&postgres, Nats::shared().await.unwrap()).await;
    fixture.assert_publishes().await;
    fixture.await_cdc_active(false).await;
    fixture
        .execute("SELECT pg_drop_replication_slot('taken')")
        .await;
    fixture.await_cdc_active(true).await;
    fixture.assert_publishes().await;

    // The privilege is revoked while the relay reads.
    let terminate_reader = "SELECT pg_terminate_backend(active_pid) FROM pg_replication_slots";
    fixture
        .execute(&format!(
            "ALTER ROLE reader NOREPLICATION; {terminate_reader}"
        ))
        .await;
    fixture.assert_publishes().await;
    fixture.await_cdc_active(false).await;
    fixture.execute("ALTER ROLE reader REPLICATION").await;
    fixture.await_cdc_active(true).await;

    // A new slot waits for every older transaction.
    let old = open_transaction(&fixture.outbox.db).await;
    fixture.execute(terminate_reader).await;
    fixture.assert_publishes().await;
    fixture.await_cdc_active(false).await;
    old.close().await.unwrap();
    fixture.await_cdc_active(true).await;

    postgres.kill().await.unwrap();
    postgres.restart().await.unwrap();
    fixture.await_cdc_active(true).await;
    fixture.assert_publishes().await;
    fixture.stop_and_assert_order().await;
}

#[tokio::test]
#[ignore = "long drill: large volumes"]
async fn an_outage_of_the_broker_retains_no_wal_and_loses_no_event() {
    // PostgreSQL ends a slot at the first checkpoint at which it needs more than this.
    let postgres = Postgres::start_with(&["max_slot_wal_keep_size=1MB"])
        .await
        .unwrap();
    let nats = Nats::start().await.unwrap();
    let fixture = Fixture::start(&postgres, &nats).await;
    fixture.await_cdc_active(true).await;
    // Each switch ends a segment of 16 MB.
    let write_segments = async || {
        for _ in 0..4 {
            fixture
                .outbox
                .insert(Uuid::now_v7(), 1..=1_000, "ThingHappened")
                .await;
            fixture.execute("SELECT pg_switch_wal()").await;
        }
    };

    nats.stop().await.unwrap();
    write_segments().await;
    eventually(
        WAIT_TIMEOUT,
        "PostgreSQL retains no WAL for the relay",
        async || {
            fixture.execute("CHECKPOINT").await;
            let retained: Option<i64> = sqlx::query_scalar(RETAINED_BYTES)
                .fetch_optional(&fixture.outbox.db)
                .await
                .unwrap();
            retained
                .is_some_and(|retained| retained < 16_000_000)
                .ok_or(retained)
        },
    )
    .await;
    nats.restart().await.unwrap();
    fixture.outbox.await_all_published().await;

    // PostgreSQL keeps the WAL from the beginning of the oldest transaction, until it ends the
    // slot.
    let old = open_transaction(&fixture.outbox.db).await;
    write_segments().await;
    fixture.execute("CHECKPOINT").await;
    fixture.await_cdc_active(false).await;
    fixture.outbox.await_all_published().await;
    old.close().await.unwrap();
    fixture.await_cdc_active(true).await;
    fixture.stop_and_assert_order().await;
}

/// PostgreSQL stops when its readers have confirmed all WAL, and PgBouncer queues a statement until
/// PostgreSQL is back. A follower that waits for such a statement reads and confirms nothing.
#[tokio::test]
#[ignore = "needs PgBouncer"]
async fn a_follower_that_waits_at_a_pooler_lets_postgresql_stop() {
    let postgres = Postgres::start().await.unwrap();
    let outbox = TestOutbox::at(&postgres, Nats::shared().await.unwrap()).await;
    outbox.stream().ensure().await.unwrap();
    let direct = replication(&outbox.db);
    let url = postgres.url(direct.get_database().unwrap());
    let pooler = Pooler::start_with(&url, "default_pool_size = 1")
        .await
        .unwrap();
    let options: PgConnectOptions = pooler.url_for(&url).unwrap().parse().unwrap();
    let pooled = PgPoolOptions::new().connect_lazy_with(options.extra_float_digits(None));
    let relay = TestRelay::new(pooled.clone(), outbox.stream(), RelayConfig::default());
    let wal = WalConfig::new(direct);
    let mut follower = WalFollower::open(&relay.inner, &wal).await.unwrap();

    // This takes the pooler's only session, so the statements for the first event queue.
    let _session = pooled.begin().await.unwrap();
    outbox.append(Uuid::now_v7(), 1).await;
    let follow = async move { while follower.run_once().await.is_ok() {} };
    let stop = async {
        outbox.append(Uuid::now_v7(), 1).await;
        postgres.stop().await.unwrap();
    };
    tokio::join!(follow, stop);
}

#[tokio::test]
#[ignore = "long drill"]
async fn a_relay_that_waits_for_its_slot_does_not_read_the_wal() {
    let postgres = Postgres::start().await.unwrap();
    let outbox = TestOutbox::at(&postgres, Nats::shared().await.unwrap()).await;
    let _old = open_transaction(&outbox.db).await;
    let db = outbox.db.clone();
    let options = replication(&outbox.db);
    let open = tokio::spawn(async move { WalReader::open(&db, &options, 1).await.map(drop) });
    await_rows(
        &outbox.db,
        "SELECT count(*) FROM pg_replication_slots",
        &["1"],
    )
    .await;
    let another = WalReader::open(&outbox.db, &replication(&outbox.db), 1).await;
    assert_matches!(another, Err(WalError::Replication { .. }));
    assert!(
        open.await.unwrap().is_err(),
        "the transaction is still open"
    );
}

#[tokio::test]
#[ignore = "long drill: large volumes"]
async fn a_reader_stops_at_the_wal_retention_limit() {
    let postgres = Postgres::start().await.unwrap();
    let outbox = TestOutbox::at(&postgres, Nats::shared().await.unwrap()).await;
    let relay = outbox.relay();
    let mut wal = WalConfig::new(replication(&outbox.db));
    wal.max_retained_bytes = 16_000_000;
    let mut follower = WalFollower::open(&relay.inner, &wal).await.unwrap();
    let _old = open_transaction(&outbox.db).await;
    for _ in 0..3 {
        outbox.insert(Uuid::now_v7(), 1..=10, "ThingHappened").await;
        run(&outbox.db, "SELECT pg_switch_wal()").await;
    }
    let first_error = async {
        loop {
            if let Err(error) = follower.run_once().await {
                return error;
            }
        }
    };
    let error = tokio::time::timeout(WAIT_TIMEOUT, first_error)
        .await
        .expect("the limit is checked periodically");
    assert_matches!(error, WalError::RetentionLimit { .. });
}

const RETAINED_BYTES: &str =
    "SELECT pg_wal_lsn_diff(pg_current_wal_lsn(), restart_lsn)::bigint FROM pg_replication_slots";

#[tokio::test]
async fn an_event_waits_while_its_commit_waits_for_a_standby() {
    let settings = [
        "synchronous_standby_names=nobody",
        "synchronous_commit=local",
    ];
    let postgres = Postgres::start_with(&settings).await.unwrap();
    let fixture = Fixture::start(&postgres, Nats::shared().await.unwrap()).await;
    fixture.await_cdc_active(true).await;

    let waiting = Uuid::now_v7();
    let free = Uuid::now_v7();
    let db = fixture.outbox.db.clone();
    let commit = tokio::spawn(async move {
        let mut tx = db.begin().await.unwrap();
        run(&mut *tx, "SET LOCAL synchronous_commit = on").await;

        append(&mut tx, waiting, 1, &ThingHappened(json!({})), &context())
            .await
            .unwrap();
        tx.commit().await.unwrap();
    });
    let pid = eventually(WAIT_TIMEOUT, "the commit waits", async || {
        let waiting = "SELECT pid FROM pg_stat_activity WHERE wait_event = 'SyncRep'";
        sqlx::query_scalar::<_, i32>(waiting)
            .fetch_one(&fixture.outbox.db)
            .await
    })
    .await;
    fixture.outbox.append(free, 1).await;
    fixture.outbox.await_all_published().await;
    assert_eq!(
        (
            fixture.outbox.published_of(waiting).await,
            fixture.outbox.published_of(free).await
        ),
        (vec![], vec![1])
    );

    // PostgreSQL then ends the wait, and the commit counts.
    run_with(&fixture.outbox.db, "SELECT pg_cancel_backend($1)", pid).await;
    commit.await.unwrap();
    fixture.outbox.await_all_published().await;
    fixture.stop_and_assert_order().await;
}

/// PostgreSQL would take the reader for the standby that confirms commits.
#[tokio::test]
#[ignore = "long drill"]
async fn the_wal_is_not_read_while_every_connection_counts_as_a_standby() {
    let postgres = Postgres::start().await.unwrap();
    let fixture = Fixture::start(&postgres, Nats::shared().await.unwrap()).await;
    fixture.await_cdc_active(true).await;
    for (names, is_active) in [("*", false), ("another_server", true)] {
        // Nothing else here waits for a standby.
        fixture
            .execute("ALTER SYSTEM SET synchronous_commit = local")
            .await;
        fixture
            .execute(&format!(
                "ALTER SYSTEM SET synchronous_standby_names = '{names}'"
            ))
            .await;
        fixture.execute("SELECT pg_reload_conf()").await;
        fixture.await_cdc_active(is_active).await;
        fixture.assert_publishes().await;
    }
    fixture.stop_and_assert_order().await;
}

#[tokio::test]
async fn an_open_bulk_transaction_delays_no_other_and_is_published_in_order() {
    let postgres = Postgres::start().await.unwrap();
    let fixture = Fixture::start(&postgres, Nats::shared().await.unwrap()).await;
    fixture.await_cdc_active(true).await;
    let mut tx = fixture.outbox.db.begin().await.unwrap();
    run(&mut *tx, BULK_INSERT).await;
    fixture.assert_publishes().await;
    tx.commit().await.unwrap();
    fixture.outbox.await_all_published().await;
    fixture.assert_publishes().await;
    fixture.stop_and_assert_order().await;
}

const BULK_INSERT: &str = "
WITH event AS (
    INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_sequence, event_type, event_version,
                               payload, headers)
    SELECT gen_random_uuid(), 'thing', md5(aggregate::text)::uuid, sequence, 'ThingHappened', 1, '{}', '{\"correlationid\": \"many\"}'
    FROM generate_series(1, 1000) AS aggregate, generate_series(1, 5) AS sequence
    RETURNING *
)
INSERT INTO outbox_deliveries (event_id, aggregate_type, aggregate_id, aggregate_sequence, created_at)
SELECT event_id, aggregate_type, aggregate_id, aggregate_sequence, created_at FROM event";

#[tokio::test]
#[ignore = "needs a local PostgreSQL binary"]
async fn after_a_failover_the_relay_reads_the_wal_of_the_new_primary() {
    let primary = Postgres::start_program().await.unwrap();
    let standby = primary.start_standby().await.unwrap();
    let mut outbox = TestOutbox::at(&primary, Nats::shared().await.unwrap()).await;
    let (address, proxy) = Proxy::of(outbox.db.connect_options().to_url_lossy().as_str())
        .await
        .unwrap();
    outbox.db = PgPool::connect(&address).await.unwrap();
    let fixture = Fixture::with_outbox(outbox).await;
    fixture.await_cdc_active(true).await;
    fixture.assert_publishes().await;

    let lagging =
        "SELECT count(*) FROM pg_stat_replication WHERE replay_lsn < pg_current_wal_lsn()";
    await_rows(&fixture.outbox.db, lagging, &["0"]).await;
    primary.kill().await.unwrap();
    standby.promote().await.unwrap();
    proxy.redirect(standby.port());
    fixture.await_cdc_active(true).await;
    fixture.assert_publishes().await;
    fixture.stop_and_assert_order().await;
}
