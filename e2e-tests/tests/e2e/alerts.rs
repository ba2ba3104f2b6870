//! Alerts: each fires when its fault is there, on real services, before a real Prometheus.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::sync::Mutex;
use std::time::Duration;

use e2e_tests::{Pair, Provider, Reply, Service};
use reqwest::{StatusCode, Url};
use sqlx::{Connection, PgConnection, PgPool};
use test_support::{Nats, Postgres, Prometheus, Proxy, Target, eventually, free_port, http_client};
use uuid::Uuid;

use crate::support::WAIT_TIMEOUT;
use crate::support::http::order_of;
use crate::support::monitoring::{alerts, dashboard_queries, read, without_variables};
use test_support::rows::insert_published;

/// An alert has fired by then: the slowest ones wait for what must be older than a minute.
const FIRES_WITHIN: Duration = Duration::from_secs(240);

/// An amount that the gateway rejects.
const REJECTED: i64 = 400;

/// The rules with two seconds in place of each minute. Thresholds stay.
fn hurried(rules: &str) -> String {
    let words = rules.split_inclusive(|c: char| !c.is_ascii_alphanumeric());
    let hurry = |word: &str| {
        let minutes = word.trim_end_matches(|c: char| !c.is_ascii_alphanumeric()).strip_suffix('m')?;
        let seconds = 2 * minutes.parse::<u32>().ok()?;
        Some(word.replacen(&format!("{minutes}m"), &format!("{seconds}s"), 1))
    };
    words.map(|word| hurry(word).unwrap_or_else(|| word.to_owned())).collect()
}

#[test]
fn only_minutes_are_shortened() {
    let rules = "expr: rate(a[5m]) > 60 and m > 1000\nfor: 15m\n";
    assert_eq!(hurried(rules), "expr: rate(a[10s]) > 60 and m > 1000\nfor: 30s\n");
}

/// Events that no service would append: of a number of new aggregates, each with these sequences.
async fn insert(db: &PgPool, aggregates: i64, sequences: RangeInclusive<i64>, event_type: &str) {
    let insert = "
        WITH aggregate AS MATERIALIZED (SELECT gen_random_uuid() AS id FROM generate_series(1, $1)), event AS (
            INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_sequence,
                                       event_type, event_version, payload, headers)
            SELECT gen_random_uuid(), 'order', id, sequence, $4, 1, '{}', '{\"correlationid\": \"a-test\"}'
            FROM aggregate CROSS JOIN generate_series($2::bigint, $3::bigint) AS sequence
            ORDER BY id, sequence
            RETURNING *
        )
        INSERT INTO outbox_deliveries (event_id, aggregate_type, aggregate_id, aggregate_sequence, created_at)
        SELECT event_id, aggregate_type, aggregate_id, aggregate_sequence, created_at FROM event";
    let (first, last) = sequences.into_inner();
    sqlx::query(insert).bind(aggregates).bind(first).bind(last).bind(event_type).execute(db).await.unwrap();
}

/// A pair, and beside it a lone order-service whose broker and way to its database are its own, so that
/// what is done to them does not hide what is wrong with the pair.
struct Scene {
    pair: Pair,
    gateway: Provider,
    lone: Service,
    lone_nats: Nats,
    lone_db: PgPool,
    to_lone_db: Proxy,
    /// Where a relay that reads the write-ahead log will serve its metrics.
    log_relay: String,
    prometheus: Prometheus,
    fired: Mutex<BTreeSet<String>>,
}

impl Scene {
    async fn set() -> Self {
        let gateway = Provider::start(|call| match call.amount() {
            REJECTED => Reply::Status(402),
            _ if call.is_refund() => Reply::Status(403),
            _ => Reply::Done,
        })
        .await;
        let pair = Pair::builder()
            .payment_setting("PAYMENT_GATEWAY_URL", gateway.url())
            // A call that hangs, hangs until the test is over.
            .payment_setting("GATEWAY_TIMEOUT", "10m")
            .payment_setting("CONSUMER_ACK_WAIT", "15m");

        let postgres = Postgres::shared().await.unwrap();
        let database = postgres.create_database("orders").await.unwrap();
        let mut proxied: Url = database.parse().unwrap();
        let to_lone_db = Proxy::start(proxied.port().expect("the URL names a port")).await.unwrap();
        proxied.set_port(Some(to_lone_db.port())).unwrap();
        let lone_nats = Nats::start().await.unwrap();
        let settings = [
            ("DATABASE_URL", proxied.as_str()),
            ("NATS_URL", lone_nats.url()),
            ("RELAY_LEASE", "6s"),
            ("RELAY_BACKOFF_MAX", "1s"),
        ];
        let lone = Service::start("order-service", &settings).await.unwrap();
        let pair = pair.start().await;
        lone.wait_until_ready(WAIT_TIMEOUT).await.unwrap();
        let log_relay = format!("127.0.0.1:{}", free_port());
        let targets = [("order-service", &pair.orders[0]), ("payment-service", &pair.payments[0]), ("lone", &lone)]
            .map(|(label, service)| target(label, service));
        // TaskDown does not watch a job of this name, or it would fire until the relay starts.
        let unborn = Target { job: "unborn".to_owned(), service: "log-relay".to_owned(), address: log_relay.clone() };
        let targets: Vec<Target> = targets.into_iter().chain([unborn]).collect();
        let rules = hurried(&read("deploy/prometheus/rules.yml"));
        let prometheus = Prometheus::start(&targets, &rules).await.unwrap();
        let lone_db = PgPool::connect(&database).await.unwrap();
        Self { pair, gateway, lone, lone_nats, lone_db, to_lone_db, log_relay, prometheus, fired: Mutex::default() }
    }

    /// Waits until an alert about a service fires, while `fault` goes on.
    async fn fires_while(&self, alert: &str, service: &str, mut fault: impl AsyncFnMut()) {
        let expected = (alert.to_owned(), service.to_owned());
        eventually(FIRES_WITHIN, &format!("{alert} fires for {service}"), async || {
            fault().await;
            let firing = self.prometheus.firing().await.map_err(|error| error.to_string())?;
            if firing.contains(&expected) { Ok(()) } else { Err(format!("{firing:?}")) }
        })
        .await;
        self.fired.lock().unwrap().insert(alert.to_owned());
    }

    async fn fires(&self, alert: &str, service: &str) {
        self.fires_while(alert, service, async || {}).await;
    }

    /// Asks the lone service for an order. It may be refused.
    async fn order_from_the_lone(&self) -> Option<StatusCode> {
        let order = http_client().post(self.lone.url("/orders")).json(&order_of(Uuid::new_v4()));
        order.send().await.ok().map(|answer| answer.status())
    }

    /// Orders are paid, and Prometheus has seen it.
    async fn all_is_well(&self) {
        for amount in [100, 200] {
            let order = self.pair.place(amount, "EUR").await.id;
            self.pair.order_becomes(order, "paid").await;
            assert_eq!(self.order_from_the_lone().await, Some(StatusCode::CREATED));
        }
        for (query, expected) in [
            (r#"sum(inbox_deliveries_total{outcome="applied", event_type="PaymentCaptured"})"#, "2"),
            (r#"sum(outbox_published_total{service="lone"})"#, "2"),
            ("count(up == 1)", "3"),
        ] {
            eventually(WAIT_TIMEOUT, query, async || {
                let found = self.prometheus.query(query).await.map_err(|error| error.to_string())?;
                if found.len() == 1 && found[0]["value"][1] == expected { Ok(()) } else { Err(format!("{found:?}")) }
            })
            .await;
        }
        assert_eq!(self.prometheus.firing().await.unwrap(), BTreeSet::new(), "all is well");
    }

    /// A session idles in a transaction, in which it has locked rows that retention is to remove.
    async fn a_transaction_is_forgotten(&self) -> PgConnection {
        let mut forgotten = PgConnection::connect(&self.pair.orders_url).await.unwrap();
        insert_published(&mut forgotten, 3, "30 days").await;
        // It has no snapshot between two statements: what it has written holds back clean-up.
        sqlx::query("BEGIN").execute(&mut forgotten).await.unwrap();
        let locking = "SELECT FROM outbox_deliveries WHERE published_at < now() - interval '14 days' FOR UPDATE";
        let locked = sqlx::query(locking).fetch_all(&mut forgotten).await.unwrap().len();
        assert_eq!(locked, 3, "retention was not faster");
        forgotten
    }

    /// One event that can never be published and its follower, one that the gateway rejects, one whose
    /// predecessor never comes: none of them in another's way.
    async fn events_get_into_trouble(&self) {
        insert(&self.pair.orders_db, 1, 1..=2, "Not a token").await;
        insert(&self.pair.orders_db, 1, 2..=2, "OrderPaid").await;
        self.pair.place(REJECTED, "EUR").await;
        let to_be_seen = "SELECT (SELECT count(*) FROM parked_events) + (SELECT count(*) FROM dead_letters)";
        eventually(WAIT_TIMEOUT, "payment-service has them", async || {
            let seen: i64 = sqlx::query_scalar(to_be_seen).fetch_one(&self.pair.payments_db).await.unwrap();
            if seen == 2 { Ok(()) } else { Err(seen) }
        })
        .await;
    }

    /// A charge has no payment, and the gateway does not return the money.
    async fn a_refund_is_rejected(&self) {
        let refused = "INSERT INTO charge_intents (payment_id, order_id, amount, currency, aggregate_id,
                                                      aggregate_sequence, charge_key, refund_key, abandoned_at)
                       SELECT id, id, 100, 'EUR', id, 1, id, gen_random_uuid(), now() FROM gen_random_uuid() AS id";
        sqlx::query(refused).execute(&self.pair.payments_db).await.unwrap();
        self.fires("ChargesNotRefunded", "payment-service").await;
    }

    /// The lone service dies while it publishes, and comes back.
    async fn a_relay_dies(&self) {
        // Marks wait for this new epoch and are void after it, so the relay keeps what it claims.
        let mut new_epoch = self.lone_db.begin().await.unwrap();
        sqlx::query("UPDATE outbox_stream_epoch SET epoch = epoch + 1").execute(&mut *new_epoch).await.unwrap();
        insert(&self.lone_db, 1, 1..=5_000, "OrderPaid").await;
        eventually(WAIT_TIMEOUT, "its relay holds events", async || {
            let leased = "SELECT count(*) FROM outbox_deliveries WHERE lease_id IS NOT NULL";
            let leased: i64 = sqlx::query_scalar(leased).fetch_one(&self.lone_db).await.unwrap();
            if leased > 0 { Ok(()) } else { Err(leased) }
        })
        .await;
        self.lone.kill().await.unwrap();
        new_epoch.commit().await.unwrap();
        self.fires("TaskDown", "lone").await;
        self.lone.restart().await.unwrap();
        self.fires("OutboxLeasesExpiring", "lone").await;
    }

    /// The lone service's broker stops, and orders keep coming.
    async fn a_broker_stops(&self) {
        self.lone_nats.stop().await.unwrap();
        let orders_come = async || {
            assert_eq!(self.order_from_the_lone().await, Some(StatusCode::CREATED));
            insert(&self.lone_db, 20, 1..=1, "OrderPaid").await;
        };
        self.fires_while("OutboxNotPublishing", "lone", orders_come).await;
        self.fires_while("OutboxBacklogGrowing", "lone", orders_come).await;
        self.fires("OutboxEventsLate", "lone").await;

        self.lone_nats.restart().await.unwrap();
        eventually(FIRES_WITHIN, "alerts end with their fault", async || {
            let firing = self.prometheus.firing().await.map_err(|error| error.to_string())?;
            let is_outbox =
                |(alert, service): &(String, String)| service == "lone" && alert.starts_with("OutboxEvents");
            if firing.iter().any(is_outbox) { Err(format!("{firing:?}")) } else { Ok(()) }
        })
        .await;
    }

    /// The pair's gateway stops answering, and orders keep coming.
    async fn a_consumer_hangs(&self) {
        self.gateway.hold();
        // One charge holds up one batch, and the consumer begins another one only for many events.
        let orders_come = async || {
            self.pair.place(300, "EUR").await;
            insert(&self.pair.orders_db, 50, 1..=1, "OrderPaid").await;
        };
        self.fires_while("InboxLagGrowing", "payment-service", orders_come).await;
        self.fires("InboxNotConsuming", "payment-service").await;
    }

    /// An administrator purges the lone service's stream.
    async fn a_store_forgets(&self) {
        self.lone_nats.purge_stream("ORDERS").await.unwrap();
        self.fires("DataLossDetected", "lone").await;
    }

    /// A relay looks for the write-ahead log on another database than the outbox's.
    async fn a_log_cannot_be_read(&self) -> Service {
        let elsewhere = Postgres::shared().await.unwrap().url("postgres");
        let settings = [
            ("DATABASE_URL", self.pair.payments_url.as_str()),
            ("NATS_URL", self.pair.nats.url()),
            ("ADMIN_ADDR", &self.log_relay),
            ("RELAY", "cdc"),
            ("REPLICATION_URL", &elsewhere),
        ];
        let relay = Service::start("outbox-relay", &settings).await.unwrap();
        self.fires("CdcReaderDown", "log-relay").await;
        relay
    }

    async fn a_database_stops(&self) {
        self.to_lone_db.refuse(true);
        self.to_lone_db.cut();
        let orders_come = async || assert_ne!(self.order_from_the_lone().await, Some(StatusCode::CREATED));
        self.fires_while("RequestsFailing", "lone", orders_come).await;
    }

    async fn dashboard_shows_something_everywhere(&self) {
        for query in dashboard_queries() {
            // A scrape that times out hides the series of its target until the next one.
            eventually(WAIT_TIMEOUT, &query, async || {
                let found = self.prometheus.query(&without_variables(&query)).await.unwrap();
                if found.is_empty() { Err("nothing to show") } else { Ok(()) }
            })
            .await;
        }
    }
}

fn target(label: &str, service: &Service) -> Target {
    let address = service.admin_url("").replace("http://", "");
    Target { job: service.name().to_owned(), service: label.to_owned(), address }
}

#[tokio::test]
#[ignore = "needs Prometheus"]
async fn every_alert_fires_on_its_fault_and_none_fires_without_one() {
    let scene = Scene::set().await;
    scene.all_is_well().await;

    let _forgotten = scene.a_transaction_is_forgotten().await;
    scene.events_get_into_trouble().await;
    scene.a_refund_is_rejected().await;
    scene.a_relay_dies().await;
    tokio::join!(scene.a_broker_stops(), scene.a_consumer_hangs());
    scene.fires("OutboxEventsFailed", "order-service").await;
    scene.fires("InboxDeadLetters", "payment-service").await;
    scene.fires("InboxEventsParked", "payment-service").await;
    scene.fires("VacuumBlocked", "order-service").await;
    scene.fires("RetentionBehind", "order-service").await;
    scene.a_store_forgets().await;
    let _relay = scene.a_log_cannot_be_read().await;
    scene.dashboard_shows_something_everywhere().await;
    scene.a_database_stops().await;

    assert_eq!(*scene.fired.lock().unwrap(), alerts(), "every alert has a fault here");
}
