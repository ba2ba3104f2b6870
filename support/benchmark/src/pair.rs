//! Both services on empty databases and an empty broker.

use std::time::{Duration, Instant};

use anyhow::ensure;
use sqlx::PgPool;
use test_support::{Nats, Service, wait_until};
use uuid::Uuid;

use crate::Bench;
use crate::load::{Percentiles, Responses, place_orders};
use crate::usage::peak_megabytes;

const START_TIMEOUT: Duration = Duration::from_secs(60);
const PAYMENT_TIMEOUT: Duration = Duration::from_hours(1);

pub struct Pair {
    pub orders: Service,
    pub payments: Service,
    pub orders_db: PgPool,
    pub payments_db: PgPool,
    // After the services that use it.
    pub nats: Nats,
}

impl Pair {
    pub async fn start(bench: &Bench, settings: &[(&str, &str)]) -> anyhow::Result<Self> {
        Self::start_on(bench, bench.nats().await?, settings, async |url| {
            Ok(url.to_owned())
        })
        .await
    }

    /// Each service reaches its database at the URL that `route` returns.
    pub async fn start_on(
        bench: &Bench,
        nats: Nats,
        settings: &[(&str, &str)],
        mut route: impl AsyncFnMut(&str) -> anyhow::Result<String>,
    ) -> anyhow::Result<Self> {
        let replicas = nats.replicas().to_string();
        let mut start = async |name| {
            let url = bench.postgres.create_database_of(name).await?;
            let routed = route(&url).await?;
            let common = [
                ("DATABASE_URL", &*routed),
                ("NATS_URL", nats.url()),
                ("STREAM_REPLICAS", &replicas),
                ("RUST_LOG", "warn"),
            ];
            anyhow::Ok((
                Service::start(name, &[&common, settings].concat()).await?,
                PgPool::connect(&url).await?,
            ))
        };
        let (orders, orders_db) = start("order-service").await?;
        let (payments, payments_db) = start("payment-service").await?;
        orders.wait_until_ready(START_TIMEOUT).await?;
        payments.wait_until_ready(START_TIMEOUT).await?;
        let pair = Self {
            orders,
            payments,
            orders_db,
            payments_db,
            nats,
        };
        // As in a service that has seen little traffic: statements are prepared, and planned for
        // tiny tables.
        pair.pay_backlog(50).await?;
        for db in [&pair.orders_db, &pair.payments_db] {
            sqlx::query(ANALYZE_LIKE_AUTOVACUUM).execute(db).await?;
        }
        pair.pay(40, Duration::from_secs(1).min(bench.load_duration / 4))
            .await?;
        Ok(pair)
    }

    pub async fn wait_until_paid(&self) -> anyhow::Result<()> {
        wait_until(PAYMENT_TIMEOUT, "all orders are paid", async || {
            let sql = "SELECT EXISTS (SELECT FROM orders WHERE status IN ('pending', 'declined'))";
            ensure!(
                !sqlx::query_scalar::<_, bool>(sql)
                    .fetch_one(&self.orders_db)
                    .await?,
                "some are not paid"
            );
            Ok(())
        })
        .await
    }

    /// Places `rate` orders a second, and returns them when all are paid.
    pub async fn pay(&self, rate: u64, duration: Duration) -> anyhow::Result<Vec<Uuid>> {
        let Responses {
            accepted: orders,
            rejected,
            failed,
        } = place_orders(&self.orders, rate, duration).await;
        ensure!(
            rejected.len() + failed == 0,
            "order-service cannot take {rate} orders a second"
        );
        self.wait_until_paid().await?;
        Ok(orders)
    }

    pub async fn placed_to_paid(&self, orders: &[Uuid]) -> anyhow::Result<Percentiles> {
        placed_to_paid(&self.orders_db, orders).await
    }

    /// Commits this number of orders at once. Returns how many a second were paid.
    pub async fn pay_backlog(&self, orders: u64) -> anyhow::Result<f64> {
        let mut tx = self.orders_db.begin().await?;
        for first in (0..orders).step_by(100_000) {
            let new_ids = || {
                (first..orders.min(first + 100_000))
                    .map(|_| Uuid::now_v7())
                    .collect::<Vec<_>>()
            };
            sqlx::query(INSERT_BACKLOG)
                .bind(new_ids())
                .bind(new_ids())
                .execute(&mut *tx)
                .await?;
        }
        tx.commit().await?;
        let started_at = Instant::now();
        // This one wakes the relay.
        self.pay(1, Duration::from_secs(1)).await?;
        Ok(orders as f64 / started_at.elapsed().as_secs_f64())
    }

    /// Of the larger service.
    pub async fn peak_megabytes(&self) -> f64 {
        peak_megabytes(self.orders.pid().await).max(peak_megabytes(self.payments.pid().await))
    }
}

/// Milliseconds from the `BEGIN` of each paid order to the append of its `OrderPaid`, on the
/// database's clock.
pub async fn placed_to_paid(orders_db: &PgPool, orders: &[Uuid]) -> anyhow::Result<Percentiles> {
    let sql = "SELECT extract(epoch FROM paid.created_at - orders.created_at)::float8 * 1000
               FROM orders JOIN outbox_events paid ON aggregate_id = id::text AND event_type = 'OrderPaid'
               WHERE id = ANY ($1)";
    Ok(Percentiles::of(
        sqlx::query_scalar(sql)
            .bind(orders)
            .fetch_all(orders_db)
            .await?,
    ))
}

/// Leaves out the tables whose threshold keeps autovacuum away while they are small. A plain `ANALYZE`
/// would give `orders` statistics that it does not get in production, and each lookup would scan it.
const ANALYZE_LIKE_AUTOVACUUM: &str = "
DO $$
DECLARE name regclass;
BEGIN
    FOR name IN SELECT oid FROM pg_class
                WHERE relkind = 'r' AND relnamespace = current_schema()::regnamespace
                  AND NOT coalesce('autovacuum_analyze_threshold=2000' = ANY (reloptions), false)
    LOOP
        EXECUTE format('ANALYZE %s', name);
    END LOOP;
END $$";

const INSERT_BACKLOG: &str = "
WITH backlog AS (
    SELECT order_id, event_id FROM unnest($1::uuid[], $2::uuid[]) AS backlog (order_id, event_id)
), placed AS (
    INSERT INTO orders (id, customer_id, status, amount, currency, version)
    SELECT order_id, gen_random_uuid(), 'pending', 12500, 'EUR', 1 FROM backlog
    RETURNING id, customer_id
), event AS (
    INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_sequence,
                               event_type, event_version, payload, headers)
    SELECT event_id, 'order', id, 1, 'OrderCreated', 1,
           jsonb_build_object('order_id', id, 'customer_id', customer_id,
                              'total', jsonb_build_object('amount', 12500, 'currency', 'EUR')),
           jsonb_build_object('correlationid', id)
    FROM backlog JOIN placed ON id = order_id
    RETURNING event_id, aggregate_type, aggregate_id, aggregate_sequence, created_at
)
INSERT INTO outbox_deliveries (event_id, aggregate_type, aggregate_id, aggregate_sequence, created_at)
SELECT event_id, aggregate_type, aggregate_id, aggregate_sequence, created_at FROM event";
