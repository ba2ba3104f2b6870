//! Drills for stores that forget: the broker, the consumer's database, the producer's database.
//!
//! Each drill ends in the same way: every order comes to its end, the gateway took and returned each
//! order's money once, the audit finds nothing, and the loss is on record.

mod broker;
mod consumer_database;
mod durable;
mod producer_database;
mod together;

use std::collections::BTreeSet;

use e2e_tests::{Pair, PairBuilder, Provider, Reply};
use futures::future::{join_all, try_join_all};
use sqlx::PgPool;
use test_support::{DatabasePoint, Nats, Postgres, eventually};
use uuid::Uuid;

use crate::support::WAIT_TIMEOUT;
use crate::support::health::becomes_ready;
use crate::support::http::answers;
use crate::support::outboxctl::Ctl;
use test_support::rows::count;

/// Whether the services run while a store is brought back.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Services {
    Run,
    AreStopped,
}

/// A pair, and the gateway that it pays with.
struct Drill {
    pair: Pair,
    gateway: Provider,
}

impl Drill {
    async fn start() -> Self {
        Self::of(Pair::builder()).await
    }

    /// With two instances of each service, so that several relays and consumers meet the loss.
    async fn with_several() -> Self {
        Self::of(Pair::builder().instances(2, 2)).await
    }

    async fn of(builder: PairBuilder) -> Self {
        let gateway = Provider::start(|_| Reply::Done).await;
        let quick = builder
            .broker(Nats::start().await.unwrap())
            .setting("CONSUMER_ACK_WAIT", "5s")
            .setting("CONSUMER_BACKOFF_BASE", "50ms")
            .setting("CONSUMER_BACKOFF_MAX", "500ms")
            .payment_setting("PAYMENT_GATEWAY_URL", gateway.url());
        Self { pair: quick.start().await, gateway }
    }

    /// Places orders that nobody has paid yet.
    async fn place(&self, count: usize) -> BTreeSet<Uuid> {
        join_all((0..count).map(async |_| self.pair.place_with_retries(100).await)).await.into_iter().collect()
    }

    /// Waits until each of these orders has this status.
    async fn all_become(&self, orders: &BTreeSet<Uuid>, status: &str) {
        join_all(orders.iter().map(|id| self.pair.order_becomes(*id, status))).await;
    }

    async fn place_paid(&self, count: usize) -> BTreeSet<Uuid> {
        let orders = self.place(count).await;
        self.all_become(&orders, "paid").await;
        orders
    }

    /// Waits until both outboxes say that everything is published.
    async fn all_is_published(&self) {
        eventually(WAIT_TIMEOUT, "everything is published", async || {
            let unpublished = "published_at IS NULL";
            match count(&self.pair.orders_db, unpublished).await + count(&self.pair.payments_db, unpublished).await {
                0 => Ok(()),
                left => Err(left),
            }
        })
        .await;
    }

    /// Waits until both services have published more than now, after all that was lost.
    async fn more_is_published(&self) {
        for db in [&self.pair.orders_db, &self.pair.payments_db] {
            let before = count(db, "published_at IS NOT NULL").await;
            eventually(3 * WAIT_TIMEOUT, "more is published", async || {
                match count(db, "published_at IS NOT NULL").await {
                    now if now > before => Ok(()),
                    now => Err((before, now)),
                }
            })
            .await;
        }
    }

    /// Places orders while payment-service is down: published, and read by nobody.
    async fn place_published_only(&self, count: usize) -> BTreeSet<Uuid> {
        let orders = self.place(count).await;
        self.all_is_published().await;
        orders
    }

    /// Kills it once its relay has marked what it published.
    async fn stop_payment_service(&self) {
        self.all_is_published().await;
        try_join_all(self.pair.payments.iter().map(|service| service.kill())).await.unwrap();
    }

    async fn start_payment_service(&self) {
        try_join_all(self.pair.payments.iter().map(|service| service.restart())).await.unwrap();
    }

    /// Brings something back while the services run, or while none does.
    async fn bring_back<T>(&self, services: Services, bringing: impl Future<Output = anyhow::Result<T>>) {
        let all = || self.pair.orders.iter().chain(&self.pair.payments);
        if services == Services::AreStopped {
            try_join_all(all().map(|service| service.kill())).await.unwrap();
        }
        bringing.await.unwrap();
        if services == Services::AreStopped {
            try_join_all(all().map(|service| service.restart())).await.unwrap();
            for service in all() {
                answers(service).await;
            }
        }
    }

    /// Everything came to its end: exactly these orders are there, with one payment each, the gateway
    /// acted once for each, the audit finds nothing, and nothing is left for an operator.
    async fn ends_well(&self, orders: &BTreeSet<Uuid>) {
        self.pair.all_is_well(orders).await;
        let findings = self.pair.checker().await.check_gateway(&self.gateway).await.unwrap();
        assert!(findings.is_empty(), "{findings:#?}");
        becomes_ready(&self.pair).await;
        for ctl in self.operators() {
            eventually(WAIT_TIMEOUT, "status finds no problem", async || {
                let status = ctl.run(&["status"]).await;
                if status.code == 0 { Ok(()) } else { Err(status) }
            })
            .await;
        }
    }

    /// How an operator reaches order-service, and payment-service.
    fn operators(&self) -> [Ctl; 2] {
        [Ctl::of_orders(&self.pair), Ctl::of_payments(&self.pair)]
    }
}

async fn shared_postgres() -> &'static Postgres {
    Postgres::shared().await.unwrap()
}

async fn save(url: &str) -> DatabasePoint {
    shared_postgres().await.save_database(url).await.unwrap()
}

async fn restore(point: &DatabasePoint) -> anyhow::Result<()> {
    shared_postgres().await.restore_database(point).await
}

/// The kinds of losses that are on record in a service's database, and whether all are resolved.
async fn losses(db: &PgPool) -> (BTreeSet<String>, bool) {
    let query = "SELECT kind, resolved_at IS NOT NULL FROM data_loss_incidents";
    let rows: Vec<(String, bool)> = sqlx::query_as(query).fetch_all(db).await.expect("data_loss_incidents can be read");
    let all_resolved = rows.iter().all(|(_, is_resolved)| *is_resolved);
    (rows.into_iter().map(|(kind, _)| kind).collect(), all_resolved)
}

/// Waits until this kind of loss is on record.
async fn is_on_record(db: &PgPool, kind: &str) {
    eventually(WAIT_TIMEOUT, &format!("{kind} is on record"), async || {
        let (kinds, _) = losses(db).await;
        if kinds.contains(kind) { Ok(()) } else { Err(kinds) }
    })
    .await;
}

/// Waits until status exits with 1 and names this kind of loss.
async fn status_names(ctl: &Ctl, kind: &str) {
    eventually(WAIT_TIMEOUT, &format!("status names {kind}"), async || {
        let status = ctl.run(&["status", "--json"]).await;
        if status.code == 1 && status.out.contains(kind) { Ok(()) } else { Err(status) }
    })
    .await;
}
