//! If the write-ahead log or its reader fails, the relay still publishes every event, and PostgreSQL keeps no log for
//! it.

use outbox_core::append;
use outbox_core::cdc::WalReader;
use outbox_core::cdc::{WalConfig, WalError, WalFollower};
use serde_json::json;
use sqlx::{ConnectOptions, Connection, PgConnection, PgPool};
use test_support::things::Relay;
use test_support::{Nats, Postgres, Proxy, eventually};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use test_support::things::{Outbox, ThingHappened, WAIT_TIMEOUT, context, replication, run};

/// An outbox on servers of its own, and a relay that follows its log as a role that may do nothing else.
struct Scene {
    outbox: Outbox,
    stop: CancellationToken,
    running: JoinHandle<()>,
}

impl Scene {
    async fn set(postgres: &Postgres, nats: &Nats) -> Self {
        Self::of(Outbox::at(postgres, nats).await).await
    }

    async fn of(outbox: Outbox) -> Self {
        outbox.stream().ensure().await.unwrap();
        let (relay, stop) = (follower(&outbox), CancellationToken::new());
        run(&outbox.db, "CREATE ROLE reader LOGIN REPLICATION PASSWORD 'secret'").await;
        let running = tokio::spawn(relay.run(stop.clone()));
        Self { outbox, stop, running }
    }

    async fn execute(&self, sql: &str) {
        run(&self.outbox.db, sql).await;
    }

    /// The relay reads the log, or does not.
    async fn log_is_read(&self, expected: bool) {
        eventually(WAIT_TIMEOUT, &format!("the log is read: {expected}"), async || {
            let is_read: bool =
                sqlx::query_scalar(IS_READ).fetch_one(&self.outbox.db).await.map_err(|e| e.to_string())?;
            if is_read == expected { Ok(()) } else { Err(is_read.to_string()) }
        })
        .await;
    }

    /// A new aggregate's events are published, each in a transaction of its own.
    async fn events_pass(&self) {
        let aggregate = Uuid::now_v7();
        for sequence in 1..=20 {
            self.outbox.append(aggregate, sequence).await;
        }
        self.outbox.await_all_published().await;
    }

    async fn end(self) {
        self.stop.cancel();
        self.running.await.unwrap();
        let late: i64 = sqlx::query_scalar(LATE).fetch_one(&self.outbox.db).await.unwrap();
        assert_eq!(late, 0, "events that the stream has before an earlier one of their aggregate");
    }
}

const IS_READ: &str = "
SELECT EXISTS (
    SELECT FROM pg_replication_slots
    WHERE active AND database = current_database() AND confirmed_flush_lsn IS NOT NULL
)";

const LATE: &str = "
SELECT count(*) FROM (
    SELECT stream_sequence < lag(stream_sequence) OVER (PARTITION BY aggregate_id ORDER BY aggregate_sequence) AS is_late
    FROM outbox_deliveries
) delivery
WHERE is_late";

fn follower(outbox: &Outbox) -> Relay {
    outbox.quick_relay().with_wal(WalConfig::new(replication(&outbox.db).username("reader").password("secret")))
}

async fn open_transaction(db: &PgPool) -> PgConnection {
    let mut old = PgConnection::connect_with(db.connect_options().as_ref()).await.unwrap();
    sqlx::raw_sql("BEGIN; SELECT pg_current_xact_id()").execute(&mut old).await.unwrap();
    old
}

#[tokio::test]
async fn the_relay_polls_whenever_it_cannot_read_the_log() {
    let postgres = Postgres::start_with(&["max_replication_slots=1"]).await.unwrap();
    let taken = Outbox::at(&postgres, Nats::shared().await.unwrap()).await;
    let take = "SELECT pg_create_physical_replication_slot('taken')";
    sqlx::query(take).execute(&taken.db).await.unwrap();

    let scene = Scene::set(&postgres, Nats::shared().await.unwrap()).await;
    scene.events_pass().await;
    scene.log_is_read(false).await;
    scene.execute("SELECT pg_drop_replication_slot('taken')").await;
    scene.log_is_read(true).await;
    scene.events_pass().await;

    // The right is revoked while the relay reads.
    let end_reading = "SELECT pg_terminate_backend(active_pid) FROM pg_replication_slots";
    scene.execute(&format!("ALTER ROLE reader NOREPLICATION; {end_reading}")).await;
    scene.events_pass().await;
    scene.log_is_read(false).await;
    scene.execute("ALTER ROLE reader REPLICATION").await;
    scene.log_is_read(true).await;

    // A new slot waits for every older transaction.
    let old = open_transaction(&scene.outbox.db).await;
    scene.execute(end_reading).await;
    scene.events_pass().await;
    scene.log_is_read(false).await;
    old.close().await.unwrap();
    scene.log_is_read(true).await;

    postgres.kill().await.unwrap();
    postgres.restart().await.unwrap();
    scene.log_is_read(true).await;
    scene.events_pass().await;
    scene.end().await;
}

#[tokio::test]
#[ignore = "long drill: large volumes"]
async fn an_outage_of_the_broker_keeps_no_log_and_loses_no_event() {
    // PostgreSQL ends a slot at the first checkpoint at which it needs more than this.
    let postgres = Postgres::start_with(&["max_slot_wal_keep_size=1MB"]).await.unwrap();
    let nats = Nats::start().await.unwrap();
    let scene = Scene::set(&postgres, &nats).await;
    scene.log_is_read(true).await;
    // Each switch ends a segment of 16 MB.
    let write_much = async || {
        for _ in 0..4 {
            scene.outbox.insert(Uuid::now_v7(), 1..=1_000, "ThingHappened").await;
            scene.execute("SELECT pg_switch_wal()").await;
        }
    };

    nats.stop().await.unwrap();
    write_much().await;
    eventually(WAIT_TIMEOUT, "PostgreSQL keeps no log for the relay", async || {
        scene.execute("CHECKPOINT").await;
        let kept: Option<i64> = sqlx::query_scalar(KEPT).fetch_optional(&scene.outbox.db).await.unwrap();
        if kept.is_some_and(|kept| kept < 16_000_000) { Ok(()) } else { Err(kept) }
    })
    .await;
    nats.restart().await.unwrap();
    scene.outbox.await_all_published().await;

    // PostgreSQL keeps the log from the beginning of the oldest transaction, until it ends the slot.
    let old = open_transaction(&scene.outbox.db).await;
    write_much().await;
    scene.execute("CHECKPOINT").await;
    scene.log_is_read(false).await;
    scene.outbox.await_all_published().await;
    old.close().await.unwrap();
    scene.log_is_read(true).await;
    scene.end().await;
}

#[tokio::test]
async fn a_relay_that_waits_for_its_slot_does_not_read_the_log() {
    let postgres = Postgres::start().await.unwrap();
    let outbox = Outbox::at(&postgres, Nats::shared().await.unwrap()).await;
    let _old = open_transaction(&outbox.db).await;
    let (db, options) = (outbox.db.clone(), replication(&outbox.db));
    let waiting = tokio::spawn(async move { WalReader::open(&db, &options, 1).await.map(drop) });
    eventually(WAIT_TIMEOUT, "it has a slot", async || {
        let slots: i64 =
            sqlx::query_scalar("SELECT count(*) FROM pg_replication_slots").fetch_one(&outbox.db).await.unwrap();
        if slots == 1 { Ok(()) } else { Err(slots) }
    })
    .await;
    let another = WalReader::open(&outbox.db, &replication(&outbox.db), 1).await;
    assert!(matches!(another, Err(WalError::Replication { .. })), "{another:?}");
    assert!(waiting.await.unwrap().is_err(), "the transaction is still open");
}

#[tokio::test]
#[ignore = "long drill: large volumes"]
async fn a_reader_for_which_postgresql_keeps_too_much_log_ends() {
    let postgres = Postgres::start().await.unwrap();
    let outbox = Outbox::at(&postgres, Nats::shared().await.unwrap()).await;
    let (relay, mut wal) = (outbox.relay(), WalConfig::new(replication(&outbox.db)));
    wal.max_retained_bytes = 16_000_000;
    let mut follower = WalFollower::open(&relay.inner, &wal).await.unwrap();
    let _old = open_transaction(&outbox.db).await;
    for _ in 0..3 {
        outbox.insert(Uuid::now_v7(), 1..=10, "ThingHappened").await;
        run(&outbox.db, "SELECT pg_switch_wal()").await;
    }
    let ending = async {
        loop {
            if let Err(error) = follower.run_once().await {
                return error;
            }
        }
    };
    let error = tokio::time::timeout(WAIT_TIMEOUT, ending).await.expect("it looks every few seconds");
    assert!(matches!(error, WalError::RetentionLimit { .. }), "{error}");
}

const KEPT: &str = "SELECT pg_wal_lsn_diff(pg_current_wal_lsn(), restart_lsn)::bigint FROM pg_replication_slots";

#[tokio::test]
async fn an_event_waits_while_its_commit_waits_for_a_standby() {
    let settings = ["synchronous_standby_names=nobody", "synchronous_commit=local"];
    let postgres = Postgres::start_with(&settings).await.unwrap();
    let scene = Scene::set(&postgres, Nats::shared().await.unwrap()).await;
    scene.log_is_read(true).await;

    let (waiting, free, db) = (Uuid::now_v7(), Uuid::now_v7(), scene.outbox.db.clone());
    let committing = tokio::spawn(async move {
        let mut tx = db.begin().await.unwrap();
        sqlx::query("SET LOCAL synchronous_commit = on").execute(&mut *tx).await.unwrap();

        append(&mut tx, waiting, 1, &ThingHappened(json!({})), &context()).await.unwrap();
        tx.commit().await.unwrap();
    });
    let pid = eventually(WAIT_TIMEOUT, "the commit waits", async || {
        let waiting = "SELECT pid FROM pg_stat_activity WHERE wait_event = 'SyncRep'";
        sqlx::query_scalar::<_, i32>(waiting).fetch_one(&scene.outbox.db).await
    })
    .await;
    scene.outbox.append(free, 1).await;
    scene.outbox.await_all_published().await;
    assert_eq!((scene.outbox.published_of(waiting).await, scene.outbox.published_of(free).await), (vec![], vec![1]));

    // PostgreSQL then ends the wait, and the commit counts.
    sqlx::query("SELECT pg_cancel_backend($1)").bind(pid).execute(&scene.outbox.db).await.unwrap();
    committing.await.unwrap();
    scene.outbox.await_all_published().await;
    scene.end().await;
}

/// PostgreSQL would take the reader for the standby that confirms commits.
#[tokio::test]
async fn the_log_is_not_read_while_every_connection_counts_as_a_standby() {
    let postgres = Postgres::start().await.unwrap();
    let scene = Scene::set(&postgres, Nats::shared().await.unwrap()).await;
    scene.log_is_read(true).await;
    for (names, is_read) in [("*", false), ("another_server", true)] {
        // Nothing else here waits for a standby.
        scene.execute("ALTER SYSTEM SET synchronous_commit = local").await;
        scene.execute(&format!("ALTER SYSTEM SET synchronous_standby_names = '{names}'")).await;
        scene.execute("SELECT pg_reload_conf()").await;
        scene.log_is_read(is_read).await;
        scene.events_pass().await;
    }
    scene.end().await;
}

#[tokio::test]
async fn a_transaction_of_many_events_passes_in_order_and_delays_no_other_until_it_commits() {
    let postgres = Postgres::start().await.unwrap();
    let scene = Scene::set(&postgres, Nats::shared().await.unwrap()).await;
    scene.log_is_read(true).await;
    let mut tx = scene.outbox.db.begin().await.unwrap();
    sqlx::query(MANY).execute(&mut *tx).await.unwrap();
    scene.events_pass().await;
    tx.commit().await.unwrap();
    scene.outbox.await_all_published().await;
    scene.events_pass().await;
    scene.end().await;
}

const MANY: &str = "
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
async fn after_a_failover_the_relay_reads_the_log_of_the_new_primary() {
    let primary = Postgres::start_program().await.unwrap();
    let standby = primary.start_standby().await.unwrap();
    let mut outbox = Outbox::at(&primary, Nats::shared().await.unwrap()).await;
    let (address, way) = Proxy::of(outbox.db.connect_options().to_url_lossy().as_str()).await.unwrap();
    outbox.db = PgPool::connect(&address).await.unwrap();
    let scene = Scene::of(outbox).await;
    scene.log_is_read(true).await;
    scene.events_pass().await;

    eventually(WAIT_TIMEOUT, "the standby has everything", async || {
        let behind = "SELECT count(*) FROM pg_stat_replication WHERE replay_lsn < pg_current_wal_lsn()";
        match sqlx::query_scalar::<_, i64>(behind).fetch_one(&scene.outbox.db).await.unwrap() {
            0 => Ok(()),
            behind => Err(behind),
        }
    })
    .await;
    primary.kill().await.unwrap();
    standby.promote().await.unwrap();
    way.redirect(standby.port());
    scene.log_is_read(true).await;
    scene.events_pass().await;
    scene.end().await;
}
