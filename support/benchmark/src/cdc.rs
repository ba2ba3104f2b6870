//! A relay that reads the write-ahead log, versus one that polls.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use futures::StreamExt;
use futures::future::try_join_all;
use outbox_core::Wakeup;
use outbox_core::cdc::WalConfig;
use outbox_core::internal::{follow, forward_wakeups, notify_relays};
use outbox_core::relay::receive_wakeups;
use sqlx::{PgPool, query_scalar};
use test_support::wait_until;
use tokio::task::JoinHandle;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use super::Bench;
use super::load::Percentiles;
use super::relay::Outbox;

const EVENTS: u64 = 100_000;
const WRITERS: usize = 8;
const READY_TIMEOUT: Duration = Duration::from_secs(30);

/// How the relay learns of events.
#[derive(Clone, Copy, PartialEq)]
enum Mode {
    /// The service wakes the relay in its own process.
    Embedded,
    /// The service wakes the relay of another process, through the database.
    Separate,
    /// PostgreSQL sends the write-ahead log to the relay. The relay may run in any process.
    Wal,
}

pub async fn cdc(bench: &mut Bench) -> anyhow::Result<()> {
    let embedded = latency(bench, Mode::Embedded).await?;
    let separate = latency(bench, Mode::Separate).await?;
    let wal = latency(bench, Mode::Wal).await?;
    bench.row("commit → broker p50, WAL", "ms", wal.p50);
    bench.row("commit → broker p99, WAL", "ms", wal.p99);
    bench
        .row("p50, versus embedded polling", "ms", wal.p50)
        .baseline(embedded.p50);
    bench
        .row("p50, versus separate polling", "ms", wal.p50)
        .baseline(separate.p50);

    for per_commit in [1, 20] {
        let mut polling = Load::default();
        let mut wal = Load::default();
        for _ in 0..bench.rounds {
            polling += load(bench, Mode::Embedded, per_commit).await?;
            wal += load(bench, Mode::Wal, per_commit).await?;
        }
        let events = |load: &Load| load.events / load.seconds;
        bench
            .row(&format!("{per_commit} a commit"), "events/s", events(&wal))
            .baseline(events(&polling));
        // The appends are included. To subtract their cost from another run would leave mostly
        // noise.
        let microseconds = |load: &Load| load.postgres_seconds * 1e6 / load.events;
        let metric = format!("PostgreSQL CPU, {per_commit} a commit");
        bench
            .row(&metric, "µs/event", microseconds(&wal))
            .baseline(microseconds(&polling));
        bench
            .row(
                &format!("WAL retained, {per_commit} a commit"),
                "MB",
                wal.retained_bytes / 1e6,
            )
            .at_most(100.0);
    }

    Ok(())
}

/// A backlog that was there before the relay, and one that a single transaction commits while it
/// runs.
pub async fn backlog(bench: &mut Bench) -> anyhow::Result<()> {
    for (metric, is_running) in [
        ("drain after a start", false),
        ("drain of one large commit", true),
    ] {
        let (wal, polling) = bench
            .alternate(
                async || drain(bench, Mode::Wal, is_running).await,
                async || drain(bench, Mode::Embedded, is_running).await,
            )
            .await?;
        bench
            .row(metric, "events/s", wal)
            .baseline(polling)
            .at_least(0.7);
    }
    Ok(())
}

/// Returns events a second.
async fn drain(bench: &Bench, mode: Mode, is_running: bool) -> anyhow::Result<f64> {
    let outbox = Outbox::new(bench).await?;
    let events = 3 * EVENTS / bench.smaller;
    let running = if is_running {
        Some(Running::start(&outbox, mode).await?)
    } else {
        None
    };
    write(&outbox.clients().await?, events as usize).await?;
    let started_at = Instant::now();
    let running = match running {
        Some(running) => running,
        None => Running::start(&outbox, mode).await?,
    };
    running.wakeup.notify();
    outbox.wait_until_drained().await?;
    let elapsed = started_at.elapsed();
    running.stop().await?;
    Ok(events as f64 / elapsed.as_secs_f64())
}

struct Running {
    wakeup: Wakeup,
    stop: CancellationToken,
    tasks: Vec<JoinHandle<()>>,
}

impl Running {
    async fn start(outbox: &Outbox, mode: Mode) -> anyhow::Result<Self> {
        let relay = outbox.relay().await?;
        let stop = CancellationToken::new();
        let mut wakeup = relay.outbox().wakeup();
        let mut tasks = Vec::new();
        match mode {
            Mode::Embedded => {}
            Mode::Wal => {
                let wal = WalConfig::new(outbox.db.connect_options().as_ref().clone());
                let relay = relay.clone();
                let stop = stop.clone();
                tasks.push(tokio::spawn(
                    async move { follow(&relay, &wal, &stop).await },
                ));
            }
            Mode::Separate => {
                tasks.push(tokio::spawn(receive_wakeups(
                    outbox.db.clone(),
                    wakeup,
                    stop.clone(),
                )));
                wakeup = Wakeup::default();
                tasks.push(tokio::spawn(forward_wakeups(
                    outbox.db.clone(),
                    wakeup.clone(),
                    stop.clone(),
                )));
                notify_relays(&outbox.db).await?;
            }
        }
        tasks.push(tokio::spawn(relay.run(stop.clone())));
        if mode == Mode::Wal {
            wait_until(READY_TIMEOUT, "the relay reads the WAL", async || {
                retained_bytes(&outbox.db)
                    .await?
                    .ok_or_else(|| anyhow::anyhow!("not yet"))
            })
            .await?;
        }
        Ok(Self {
            wakeup,
            stop,
            tasks,
        })
    }

    async fn stop(self) -> anyhow::Result<()> {
        self.stop.cancel();
        try_join_all(self.tasks).await?;
        Ok(())
    }
}

/// From the return of each commit until a subscriber of the stream's subjects has the event, at a
/// steady rate.
async fn latency(bench: &Bench, mode: Mode) -> anyhow::Result<Percentiles> {
    let outbox = Outbox::new(bench).await?;
    let running = Running::start(&outbox, mode).await?;
    let mut subscriber = outbox.nats.client().await?.subscribe("bench.*").await?;
    let events = (bench.rate * bench.p99_duration(bench.rate).as_secs()) as usize;
    let arrivals = tokio::spawn(async move {
        let mut arrivals = HashMap::new();
        while arrivals.len() < events
            && let Ok(Some(message)) = tokio::time::timeout(READY_TIMEOUT, subscriber.next()).await
        {
            let id = message
                .headers
                .as_ref()
                .and_then(|headers| headers.get("ce-id")?.as_str().parse::<Uuid>().ok());
            arrivals.extend(id.map(|id| (id, Instant::now())));
        }
        arrivals
    });
    let db = outbox.clients().await?;
    let mut commits = Vec::new();
    let started_at = Instant::now();
    while commits.len() < events {
        let ids = write(&db, 1).await?;
        commits.push((ids[0], Instant::now()));
        running.wakeup.notify();
        let next = started_at + Duration::from_secs(1) * commits.len() as u32 / bench.rate as u32;
        sleep(next.saturating_duration_since(Instant::now())).await;
    }
    let arrivals = arrivals.await?;
    running.stop().await?;
    anyhow::ensure!(arrivals.len() == commits.len(), "events did not arrive");
    // An event may arrive before its client has the response to the commit.
    let elapsed = |(id, at): &(Uuid, Instant)| {
        Some(
            arrivals
                .get(id)?
                .saturating_duration_since(*at)
                .as_secs_f64()
                * 1e3,
        )
    };
    Ok(Percentiles::of(
        commits.iter().filter_map(elapsed).collect(),
    ))
}

/// The result of a saturating write load.
#[derive(Default)]
struct Load {
    events: f64,
    /// Until the last event was published.
    seconds: f64,
    /// CPU time of PostgreSQL.
    postgres_seconds: f64,
    /// Peak retained WAL in bytes.
    retained_bytes: f64,
}

impl std::ops::AddAssign for Load {
    fn add_assign(&mut self, other: Self) {
        self.events += other.events;
        self.seconds += other.seconds;
        self.postgres_seconds += other.postgres_seconds;
        self.retained_bytes = self.retained_bytes.max(other.retained_bytes);
    }
}

/// Clients write events, `per_commit` in each transaction, while a relay publishes them.
async fn load(bench: &Bench, mode: Mode, per_commit: usize) -> anyhow::Result<Load> {
    let outbox = Outbox::new(bench).await?;
    let running = Running::start(&outbox, mode).await?;
    let commits = EVENTS as usize / bench.smaller as usize / per_commit / WRITERS;
    let db = outbox.clients().await?;
    let postgres = postgres_seconds(&outbox.db).await?;
    let started_at = Instant::now();
    let writers = try_join_all((0..WRITERS).map(async |_| {
        for _ in 0..commits {
            write(&db, per_commit).await?;
            running.wakeup.notify();
        }
        anyhow::Ok(())
    }));
    let mut peak_retained = 0;
    let monitor = async {
        loop {
            peak_retained = retained_bytes(&outbox.db)
                .await
                .ok()
                .flatten()
                .unwrap_or_default()
                .max(peak_retained);
            sleep(Duration::from_millis(200)).await;
        }
    };
    tokio::select! {
        written = writers => drop(written?),
        () = monitor => {}
    }
    outbox.wait_until_drained().await?;
    let seconds = started_at.elapsed().as_secs_f64();
    let postgres_seconds = postgres_seconds(&outbox.db).await? - postgres;
    running.stop().await?;
    Ok(Load {
        events: (commits * per_commit * WRITERS) as f64,
        seconds,
        postgres_seconds,
        retained_bytes: peak_retained as f64,
    })
}

/// Writes events of new aggregates in one transaction, and returns their ids.
async fn write(db: &PgPool, events: usize) -> anyhow::Result<Vec<Uuid>> {
    let ids: Vec<Uuid> = (0..events).map(|_| Uuid::now_v7()).collect();
    sqlx::query(WRITE).bind(&ids).execute(db).await?;
    Ok(ids)
}

const WRITE: &str = "
WITH event AS (
    INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_sequence, event_type, event_version,
                               payload, headers)
    SELECT id, 'order', id, 1, 'OrderCreated', 1,
           jsonb_build_object('order_id', id, 'customer_id', id,
                              'total', jsonb_build_object('amount', 12500, 'currency', 'EUR')),
           jsonb_build_object('correlationid', id)
    FROM unnest($1::uuid[]) AS id
    RETURNING event_id, aggregate_type, aggregate_id, aggregate_sequence, created_at
)
INSERT INTO outbox_deliveries (event_id, aggregate_type, aggregate_id, aggregate_sequence, created_at)
SELECT event_id, aggregate_type, aggregate_id, aggregate_sequence, created_at FROM event";

/// The WAL retained by this database's slot, in bytes.
async fn retained_bytes(db: &PgPool) -> anyhow::Result<Option<i64>> {
    let retained_bytes = "SELECT pg_wal_lsn_diff(pg_current_wal_lsn(), restart_lsn)::bigint FROM pg_replication_slots
                WHERE database = current_database() AND confirmed_flush_lsn IS NOT NULL";
    Ok(query_scalar(retained_bytes).fetch_optional(db).await?)
}

/// CPU time that the server has used, with that of ended sessions. The kernel counts it in
/// hundredths of a second.
async fn postgres_seconds(db: &PgPool) -> anyhow::Result<f64> {
    let pid = "SELECT split_part(pg_read_file('postmaster.pid'), E'\\n', 1)";
    let postmaster: String = query_scalar(pid).fetch_one(db).await?;
    let mut ticks = 0;
    for process in std::fs::read_dir("/proc")?.flatten() {
        let Ok(stat) = std::fs::read_to_string(process.path().join("stat")) else {
            continue;
        };
        // The name of a process may have spaces. Behind it are its state, its parent and eleven
        // other fields.
        let fields: Vec<&str> = stat
            .rsplit(')')
            .next()
            .unwrap_or_default()
            .split_whitespace()
            .collect();
        let is_server = process.file_name().to_string_lossy() == postmaster;
        let times = match fields.get(1) {
            _ if is_server => 11..15,
            Some(parent) if *parent == postmaster => 11..13,
            _ => continue,
        };
        ticks += fields[times]
            .iter()
            .filter_map(|time| time.parse::<u64>().ok())
            .sum::<u64>();
    }
    Ok(ticks as f64 / 100.0)
}
