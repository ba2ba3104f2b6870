//! Data loss drills for the broker and both databases.
//!
//! Afterwards every order is final, money has moved once, the audit passes and the incident is
//! recorded.

mod all_stores;
mod broker;
mod consumer_database;
mod durable;
mod failover;
mod keys;
mod producer_database;
mod staging_copy;

use std::collections::BTreeSet;

use e2e_tests::{MockGateway, Pair, PairBuilder, Reply};
use futures::future::{join_all, try_join_all};
use sqlx::PgPool;
use test_support::outboxctl::Ctl;
use test_support::rows::count;
use test_support::{DatabaseBackup, Nats, Postgres, await_eq, eventually};
use uuid::Uuid;

use crate::support::WAIT_TIMEOUT;
use crate::support::health::await_healthy;
use crate::support::http::await_listening;
use crate::support::outboxctl::{orders_ctl, payments_ctl};

/// Whether the services run while a store is brought back.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Services {
    Running,
    Stopped,
}

/// A pair, and the gateway that it pays with.
struct Drill {
    pair: Pair,
    gateway: MockGateway,
}

impl Drill {
    async fn start() -> Self {
        Self::of(Pair::builder()).await
    }

    /// With two instances of each service, so that several relays and consumers meet the loss.
    async fn with_replicas() -> Self {
        Self::of(Pair::builder().instances(2, 2)).await
    }

    async fn of(builder: PairBuilder) -> Self {
        let gateway = MockGateway::start(|_| Reply::Done).await;
        let quick = builder
            .broker(Nats::start().await.unwrap())
            .setting("CONSUMER_ACK_WAIT", "5s")
            .setting("CONSUMER_BACKOFF_MAX", "500ms")
            .payment_setting("PAYMENT_GATEWAY_URL", gateway.url());
        Self {
            pair: quick.start().await,
            gateway,
        }
    }

    async fn place(&self, count: usize) -> BTreeSet<Uuid> {
        join_all((0..count).map(async |_| self.pair.place_with_retries(100).await))
            .await
            .into_iter()
            .collect()
    }

    async fn await_statuses(&self, orders: &BTreeSet<Uuid>, status: &str) {
        join_all(orders.iter().map(|id| self.pair.await_status(*id, status))).await;
    }

    async fn place_paid(&self, count: usize) -> BTreeSet<Uuid> {
        let orders = self.place(count).await;
        self.await_statuses(&orders, "paid").await;
        orders
    }

    async fn await_all_published(&self) {
        await_eq("everything is published", 0, async || {
            let unpublished = "published_at IS NULL";
            count(&self.pair.orders_db, unpublished).await
                + count(&self.pair.payments_db, unpublished).await
        })
        .await;
    }

    /// Waits until both services have published more than now, after all that was lost.
    async fn await_more_published(&self) {
        for db in [&self.pair.orders_db, &self.pair.payments_db] {
            let before = count(db, "published_at IS NOT NULL").await;
            eventually(3 * WAIT_TIMEOUT, "more is published", async || {
                let now = count(db, "published_at IS NOT NULL").await;
                (now > before).ok_or((before, now))
            })
            .await;
        }
    }

    /// Places orders while payment-service is down: published, and read by nobody.
    async fn place_published_only(&self, count: usize) -> BTreeSet<Uuid> {
        let orders = self.place(count).await;
        self.await_all_published().await;
        orders
    }

    /// Kills it once its relay has marked what it published.
    async fn stop_payment_service(&self) {
        self.await_all_published().await;
        try_join_all(self.pair.payments.iter().map(|service| service.kill()))
            .await
            .unwrap();
    }

    async fn start_payment_service(&self) {
        try_join_all(self.pair.payments.iter().map(|service| service.restart()))
            .await
            .unwrap();
    }

    async fn run_restore<T>(
        &self,
        services: Services,
        operation: impl Future<Output = anyhow::Result<T>>,
    ) {
        let all = || self.pair.orders.iter().chain(&self.pair.payments);
        if services == Services::Stopped {
            try_join_all(all().map(|service| service.kill()))
                .await
                .unwrap();
        }
        operation.await.unwrap();
        if services == Services::Stopped {
            try_join_all(all().map(|service| service.restart()))
                .await
                .unwrap();
            for service in all() {
                await_listening(service).await;
            }
        }
    }

    /// Checks the guarantees, the gateway's ledger, `/health/status` and `outboxctl status`.
    async fn assert_recovered(&self, orders: &BTreeSet<Uuid>) {
        self.pair.assert_guarantees(orders).await;
        let findings = self
            .pair
            .checker()
            .await
            .check_gateway(&self.gateway)
            .await
            .unwrap();
        assert!(findings.is_empty(), "{findings:#?}");
        await_healthy(&self.pair).await;
        for ctl in self.operators() {
            ctl.await_success(&["status"]).await;
        }
    }

    /// outboxctl for order-service and payment-service.
    fn operators(&self) -> [Ctl; 2] {
        [orders_ctl(&self.pair), payments_ctl(&self.pair)]
    }
}

async fn shared_postgres() -> &'static Postgres {
    Postgres::shared().await.unwrap()
}

async fn save(url: &str) -> DatabaseBackup {
    shared_postgres().await.save_database(url).await.unwrap()
}

async fn restore(backup: &DatabaseBackup) -> anyhow::Result<()> {
    shared_postgres().await.restore_database(backup).await
}

/// The recorded incident kinds, and whether all are resolved.
async fn incidents(db: &PgPool) -> (BTreeSet<String>, bool) {
    let query = "SELECT kind, resolved_at IS NOT NULL FROM data_loss_incidents";
    let rows: Vec<(String, bool)> = sqlx::query_as(query)
        .fetch_all(db)
        .await
        .expect("data_loss_incidents can be read");
    let all_resolved = rows.iter().all(|(_, is_resolved)| *is_resolved);
    (
        rows.into_iter().map(|(kind, _)| kind).collect(),
        all_resolved,
    )
}

async fn await_incident(db: &PgPool, kind: &str) {
    eventually(WAIT_TIMEOUT, &format!("{kind} is recorded"), async || {
        let (kinds, _) = incidents(db).await;
        kinds.contains(kind).ok_or(kinds)
    })
    .await;
}

/// Waits until status exits with 1 and names this kind of loss.
async fn await_reported(ctl: &Ctl, kind: &str) {
    eventually(WAIT_TIMEOUT, &format!("status names {kind}"), async || {
        let status = ctl.run(&["status", "--json"]).await;
        (status.code == 1 && status.out.contains(kind)).ok_or(status)
    })
    .await;
}
