//! From placed to paid with the sandbox gateway, and the cost of doing nothing.

use std::time::{Duration, Instant};

use sqlx::{Connection, PgConnection};
use test_support::{Nats, Pooler, Proxy};
use tokio::time::sleep;
use uuid::Uuid;

use crate::http::http_throughput;
use crate::load::Percentiles;
use crate::pair::Pair;
use crate::usage::cpu_seconds;
use crate::{Bench, shipped_sync};

const BACKLOG: u64 = 300_000;

/// In each direction. The timer adds about 1 ms.
const NETWORK_DELAY: Duration = Duration::from_millis(5);

/// Clients place orders as fast as they can. The time until the last one is paid counts too.
/// In the baseline, each request has a transaction of its own.
pub async fn end_to_end(bench: &mut Bench) -> anyhow::Result<()> {
    let pair = Pair::start(bench, &[]).await?;
    let ungrouped = Pair::start(bench, &[("GROUP_COMMIT", "off")]).await?;
    let (rate, baseline) = bench
        .alternate(
            async || sustained_rate(&pair, bench.load_duration).await,
            async || sustained_rate(&ungrouped, bench.load_duration).await,
        )
        .await?;
    bench
        .row("orders paid, sustained", "orders/s", rate)
        .baseline(baseline);
    Ok(())
}

/// The same with the database in another zone. The baseline is a database on the same machine.
pub async fn at_a_distance(bench: &mut Bench) -> anyhow::Result<()> {
    let mut distant = DistantPair::start(bench, Proxy::BETWEEN_ZONES).await?;
    let near = Pair::start(bench, &[]).await?;
    let duration = bench.load_duration;
    let (rate, baseline) = bench
        .alternate(
            async || sustained_rate(&distant.pair, duration).await,
            async || sustained_rate(&near, duration).await,
        )
        .await?;
    bench
        .row("orders paid, sustained", "orders/s", rate)
        .baseline(baseline);
    let (_, round_trip) = distant.beside_pings(10, duration / 4).await?;
    bench.row("one round trip", "ms", round_trip);
    Ok(())
}

/// A pair that reaches its databases through proxies with a delay.
struct DistantPair {
    pair: Pair,
    /// Takes the same way as the connections of order-service.
    connection: PgConnection,
    _proxies: Vec<(String, Proxy)>,
}

impl DistantPair {
    async fn start(bench: &Bench, delay: Duration) -> anyhow::Result<Self> {
        let mut proxies = Vec::new();
        let through_proxy = async |url: &str| {
            let (url, proxy) = Proxy::of(url).await?;
            proxy.delay(delay);
            proxies.push((url.clone(), proxy));
            Ok(url)
        };
        Ok(Self {
            pair: Pair::start_on(bench, bench.nats().await?, &[], through_proxy).await?,
            connection: PgConnection::connect(&proxies[0].0).await?,
            _proxies: proxies,
        })
    }

    /// Pays `rate` orders a second. Returns them, and the median round trip in milliseconds.
    async fn beside_pings(
        &mut self,
        rate: u64,
        duration: Duration,
    ) -> anyhow::Result<(Vec<Uuid>, f64)> {
        let mut round_trips = Vec::new();
        let ping = async {
            loop {
                let started_at = Instant::now();
                if let Err(error) = self.connection.ping().await {
                    break error;
                }
                round_trips.push(started_at.elapsed().as_secs_f64() * 1e3);
            }
        };
        let orders = tokio::select! {
            orders = self.pair.pay(rate, duration) => orders?,
            error = ping => return Err(error.into()),
        };
        Ok((orders, Percentiles::of(round_trips).p50))
    }
}

/// The same through PgBouncer in transaction mode. The baseline is a direct connection.
pub async fn through_pooler(bench: &mut Bench) -> anyhow::Result<()> {
    let pooler = Pooler::start(&bench.postgres.url("postgres")).await?;
    let pooled = Pair::start_on(bench, bench.nats().await?, &[], async |url| {
        pooler.url_for(url)
    })
    .await?;
    let direct = Pair::start(bench, &[]).await?;
    let duration = bench.load_duration / 2;
    let (rate, baseline) = bench
        .alternate(
            async || sustained_rate(&pooled, duration).await,
            async || sustained_rate(&direct, duration).await,
        )
        .await?;
    bench
        .row("orders paid, sustained", "orders/s", rate)
        .baseline(baseline)
        .at_least(0.7);
    Ok(())
}

async fn sustained_rate(pair: &Pair, duration: Duration) -> anyhow::Result<f64> {
    let started_at = Instant::now();
    let orders = http_throughput(&pair.orders, duration).await * started_at.elapsed().as_secs_f64();
    pair.wait_until_paid().await?;
    Ok(orders / started_at.elapsed().as_secs_f64())
}

pub async fn latency(bench: &mut Bench) -> anyhow::Result<()> {
    let pair = Pair::start(bench, &[]).await?;
    let rate = bench.rate;
    let latency = pair
        .placed_to_paid(&pair.pay(rate, bench.p99_duration(rate)).await?)
        .await?;
    bench.row(&format!("POST → paid p50 at {rate}/s"), "ms", latency.p50);
    bench.row(&format!("POST → paid p99 at {rate}/s"), "ms", latency.p99);
    Ok(())
}

/// The baseline is a broker with NATS's default, which syncs every two minutes. The ratio has no
/// target, because it depends on how fast the disk syncs.
pub async fn backlog(bench: &mut Bench) -> anyhow::Result<()> {
    let shipped = Pair::start(bench, &[]).await?;
    let unsynced = Pair::start_on(bench, Nats::start().await?, &[], async |url| {
        Ok(url.to_owned())
    })
    .await?;
    compare_backlogs(bench, &shipped, &unsynced).await
}

/// Reports how fast `measured` pays a backlog beside `reference`, and the memory of `measured`.
async fn compare_backlogs(
    bench: &mut Bench,
    measured: &Pair,
    reference: &Pair,
) -> anyhow::Result<()> {
    let orders = BACKLOG / bench.smaller;
    let (rate, baseline) = bench
        .alternate(
            async || measured.pay_backlog(orders).await,
            async || reference.pay_backlog(orders).await,
        )
        .await?;
    bench
        .row("orders of a backlog paid", "orders/s", rate)
        .baseline(baseline);
    bench.memory(measured.peak_megabytes().await);
    Ok(())
}

/// Streams with three replicas on a cluster. The baseline is one replica on a single server. The
/// ratios have no target, because here the three servers share one disk and the services' cores.
pub async fn three_brokers(bench: &mut Bench) -> anyhow::Result<()> {
    let config = shipped_sync()?;
    let direct = async |url: &str| Ok(url.to_owned());
    let three = Pair::start_on(bench, Nats::cluster(&config).await?, &[], direct).await?;
    let one = Pair::start_on(bench, Nats::single(&config).await?, &[], direct).await?;

    let duration = bench.load_duration;
    let (rate, baseline) = bench
        .alternate(
            async || sustained_rate(&three, duration).await,
            async || sustained_rate(&one, duration).await,
        )
        .await?;
    bench
        .row("orders paid, sustained", "orders/s", rate)
        .baseline(baseline);

    compare_backlogs(bench, &three, &one).await
}

/// The baseline is one round trip.
pub async fn remote_database(bench: &mut Bench) -> anyhow::Result<()> {
    let mut distant = DistantPair::start(bench, NETWORK_DELAY).await?;
    for rate in [10, 1] {
        let (orders, round_trip) = distant.beside_pings(rate, bench.load_duration).await?;
        let latency = distant.pair.placed_to_paid(&orders).await?;
        bench
            .row(
                &format!("placed to paid p50 at {rate}/s"),
                "ms",
                latency.p50,
            )
            .baseline(round_trip)
            .at_most(20.0);
    }
    bench.memory(distant.pair.peak_megabytes().await);
    Ok(())
}

pub async fn idle(bench: &mut Bench) -> anyhow::Result<()> {
    let pair = Pair::start(bench, &[]).await?;
    // Another database, so that the measurement does not count itself.
    let mut observer =
        PgConnection::connect(&bench.postgres.create_database("observer").await?).await?;
    let mut sample = async || {
        let mut samples = Vec::new();
        for (service, db) in [
            (&pair.orders, &pair.orders_db),
            (&pair.payments, &pair.payments_db),
        ] {
            let sql = "SELECT (xact_commit + xact_rollback)::float8 FROM pg_stat_database WHERE datname = $1";
            let transactions: f64 = sqlx::query_scalar(sql)
                .bind(db.connect_options().get_database())
                .fetch_one(&mut observer)
                .await?;
            samples.push((
                service.name(),
                transactions,
                cpu_seconds(service.pid().await),
            ));
        }
        anyhow::Ok(samples)
    };
    // A session reports its statistics up to 10 s late.
    sleep(Duration::from_secs(12).min(3 * bench.load_duration)).await;
    let before = sample().await?;
    let duration = bench.load_duration * 5 / 2;
    sleep(duration).await;
    for ((name, transactions, cpu), before) in std::iter::zip(sample().await?, before) {
        bench
            .row(
                &format!("{name}, transactions"),
                "per s",
                (transactions - before.1) / duration.as_secs_f64(),
            )
            .at_most(5.0);
        bench
            .row(
                &format!("{name}, of a core"),
                "%",
                (cpu - before.2) / duration.as_secs_f64() * 100.0,
            )
            .at_most(1.0);
    }
    // A service that has stopped would be idle too.
    pair.pay(1, Duration::from_secs(1)).await?;
    bench.memory(pair.peak_megabytes().await);
    Ok(())
}
