//! Each alert fires on its fault, with real services and Prometheus.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::sync::Mutex;
use std::time::Duration;

use e2e_tests::{MockGateway, Pair, Reply, Service};
use reqwest::{StatusCode, Url};
use sqlx::{Connection, PgConnection, PgPool};
use test_support::rows::insert_published;
use test_support::sql::run;
use test_support::{
    FakeServer, Nats, Postgres, Prometheus, Proxy, TEMPLATE, Target, await_eq, await_row,
    await_rows, eventually, free_port, new_database,
};
use uuid::Uuid;

use crate::support::WAIT_TIMEOUT;
use crate::support::http::{order_of, post_order};
use crate::support::monitoring::{alerts, dashboard_queries, read, without_variables};
use crate::support::nats_users::config_with;
use crate::support::orders::publish_order_created;

/// The slowest alerts have an age threshold of one minute.
const ALERT_TIMEOUT: Duration = Duration::from_secs(240);

/// An amount for which the gateway is down.
const UNAVAILABLE: i64 = 503;

/// An amount that the gateway declines.
const DECLINED: i64 = 402;

/// The rules with two seconds in place of each minute. Thresholds stay.
fn accelerate(rules: &str) -> String {
    let words = rules.split_inclusive(|c: char| !c.is_ascii_alphanumeric());
    let shorten = |word: &str| {
        let minutes = word
            .trim_end_matches(|c: char| !c.is_ascii_alphanumeric())
            .strip_suffix('m')?;
        let seconds = 2 * minutes.parse::<u32>().ok()?;
        Some(word.replacen(&format!("{minutes}m"), &format!("{seconds}s"), 1))
    };
    words
        .map(|word| shorten(word).unwrap_or_else(|| word.to_owned()))
        .collect()
}

#[test]
fn only_minutes_are_shortened() {
    let rules = "expr: rate(a[5m]) > 60 and m > 1000\nfor: 15m\n";
    assert_eq!(
        accelerate(rules),
        "expr: rate(a[10s]) > 60 and m > 1000\nfor: 30s\n"
    );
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
    sqlx::query(insert)
        .bind(aggregates)
        .bind(first)
        .bind(last)
        .bind(event_type)
        .execute(db)
        .await
        .unwrap();
}

/// A pair, and an isolated order-service whose broker and database faults do not mask the pair's
/// alerts.
struct Fixture {
    pair: Pair,
    gateway: MockGateway,
    isolated: Service,
    isolated_nats: Nats,
    isolated_db: PgPool,
    db_proxy: Proxy,
    /// The CDC relay's metrics address.
    cdc_relay: String,
    prometheus: Prometheus,
    fired: Mutex<BTreeSet<String>>,
}

impl Fixture {
    async fn start() -> Self {
        let gateway = MockGateway::start(|call| match call.amount() {
            UNAVAILABLE => Reply::Status(503),
            DECLINED => Reply::Declined("generic_decline"),
            _ if call.is_refund() => Reply::Rejected("account_closed"),
            _ => Reply::Done,
        })
        .await;
        let pair = Pair::builder()
            .payment_setting("PAYMENT_GATEWAY_URL", gateway.url())
            // A call that hangs, hangs until the test is over.
            .payment_setting("GATEWAY_TIMEOUT", "10m")
            .payment_setting("CONSUMER_ACK_WAIT", "15m");

        let postgres = Postgres::shared().await.unwrap();
        let database = postgres.create_database_of("order-service").await.unwrap();
        let mut proxied: Url = database.parse().unwrap();
        let db_proxy = Proxy::start(proxied.port().expect("the URL names a port"))
            .await
            .unwrap();
        proxied.set_port(Some(db_proxy.port())).unwrap();
        let isolated_nats = Nats::start().await.unwrap();
        let settings = [
            ("DATABASE_URL", proxied.as_str()),
            ("NATS_URL", isolated_nats.url()),
            ("RELAY_LEASE", "6s"),
            ("RELAY_BACKOFF_MAX", "1s"),
        ];
        let isolated = Service::start("order-service", &settings).await.unwrap();
        let pair = pair.start().await;
        isolated.wait_until_ready(WAIT_TIMEOUT).await.unwrap();
        let cdc_relay = format!("127.0.0.1:{}", free_port());
        let targets = [
            ("order-service", &pair.orders[0]),
            ("payment-service", &pair.payments[0]),
            ("isolated", &isolated),
        ]
        .map(|(label, service)| target(label, service));
        // TaskDown does not watch a job of this name, or it would fire until the relay starts.
        let not_started = Target {
            job: "not-started".to_owned(),
            service: "cdc-relay".to_owned(),
            address: cdc_relay.clone(),
        };
        let targets: Vec<Target> = targets.into_iter().chain([not_started]).collect();
        let rules = accelerate(&read("deploy/prometheus/rules.yml"));
        let prometheus = Prometheus::start(&targets, &rules).await.unwrap();
        let isolated_db = PgPool::connect(&database).await.unwrap();
        Self {
            pair,
            gateway,
            isolated,
            isolated_nats,
            isolated_db,
            db_proxy,
            cdc_relay,
            prometheus,
            fired: Mutex::default(),
        }
    }

    /// Waits until an alert about a service fires, while `fault` goes on.
    async fn fires_while(&self, alert: &str, service: &str, mut fault: impl AsyncFnMut()) {
        let expected = (alert.to_owned(), service.to_owned());
        eventually(ALERT_TIMEOUT, &format!("{expected:?} fires"), async || {
            fault().await;
            let firing = self.prometheus.firing().await?;
            anyhow::ensure!(firing.contains(&expected), "{firing:?}");
            Ok(())
        })
        .await;
        self.fired.lock().unwrap().insert(alert.to_owned());
    }

    async fn fires(&self, alert: &str, service: &str) {
        self.fires_while(alert, service, async || {}).await;
    }

    async fn place_on_isolated(&self) -> Option<StatusCode> {
        let order = post_order(&self.isolated, &order_of(Uuid::new_v4()));
        order.send().await.ok().map(|response| response.status())
    }

    /// Orders are paid, and Prometheus has seen it.
    async fn assert_no_alerts(&self) {
        for amount in [100, 200] {
            let order = self.pair.place(amount, "EUR").await.id;
            self.pair.await_status(order, "paid").await;
            assert_eq!(self.place_on_isolated().await, Some(StatusCode::CREATED));
        }
        for (query, expected) in [
            (
                r#"sum(inbox_deliveries_total{outcome="applied", event_type="PaymentCaptured"})"#,
                "2",
            ),
            (r#"sum(outbox_published_total{service="isolated"})"#, "2"),
            ("count(up == 1)", "3"),
            // Prometheus finds its targets some seconds after its start, which are minutes to these rules.
            (
                r#"count(ALERTS{alertname="ServiceAbsent"}) or vector(0)"#,
                "0",
            ),
        ] {
            eventually(WAIT_TIMEOUT, query, async || {
                match self.prometheus.query(query).await {
                    Ok(found) if found.len() == 1 && found[0]["value"][1] == expected => Ok(()),
                    other => Err(other),
                }
            })
            .await;
        }
        assert_eq!(
            self.prometheus.firing().await.unwrap(),
            BTreeSet::new(),
            "no alert fires"
        );
    }

    /// A session idles in a transaction, in which it has locked rows that retention is to remove.
    async fn open_idle_transaction(&self) -> PgConnection {
        let mut idle = PgConnection::connect(&self.pair.orders_url).await.unwrap();
        insert_published(&mut idle, 3, "30 days").await;
        // It has no snapshot between two statements: what it has written holds back clean-up.
        run(&mut idle, "BEGIN").await;
        let lock = "SELECT FROM outbox_deliveries WHERE published_at < now() - interval '14 days' FOR UPDATE";
        let locked = sqlx::query(lock).fetch_all(&mut idle).await.unwrap().len();
        assert_eq!(locked, 3, "retention was not faster");
        idle
    }

    /// One event that can never be published and its follower, one that its consumer rejects, one
    /// whose predecessor never comes: none of them in another's way.
    async fn insert_stuck_events(&self) {
        insert(&self.pair.orders_db, 1, 1..=2, "Not a token").await;
        insert(&self.pair.orders_db, 1, 2..=2, "OrderPaid").await;
        publish_order_created(
            &self.pair,
            Uuid::now_v7(),
            serde_json::json!({"amount": 0, "currency": "EUR"}),
        )
        .await;
        let sql =
            "SELECT (SELECT count(*) FROM parked_events) + (SELECT count(*) FROM dead_letters)";
        await_rows(&self.pair.payments_db, sql, &["2"]).await;
    }

    /// order-service gets a new type of event before its consumer does, and renames a timeout.
    async fn lack_handlers(&self) {
        insert(&self.pair.orders_db, 1, 1..=1, "OrderGiftWrapped").await;
        let renamed = "
            INSERT INTO inbox_timeouts
            VALUES ('OldName', '42', gen_random_uuid(), now() - interval '2 minutes', '{\"ce-dataschemaversion\": \"1\"}', '{}')";
        run(&self.pair.orders_db, renamed).await;
        self.fires("InboxEventsUnhandled", "payment-service").await;
        self.fires("TimeoutsOverdue", "order-service").await;
    }

    /// The consumer parks and acknowledges each of these orders, so that the broker shows no lag.
    async fn fail_charges(&self) {
        for _ in 0..150 {
            self.pair.place(UNAVAILABLE, "EUR").await;
        }
        self.fires("InboxBacklog", "payment-service").await;
    }

    /// As with a test key in production.
    async fn decline_charges(&self) {
        for _ in 0..20 {
            self.pair.place(DECLINED, "EUR").await;
        }
        self.fires("PaymentsDeclined", "payment-service").await;
    }

    /// An order is cancelled, and the gateway does not return its money.
    async fn reject_refund(&self) {
        let order = self.pair.place(100, "EUR").await.id;
        self.pair.cancel(order).await;
        self.fires("ChargesNotRefunded", "payment-service").await;
    }

    /// A customer pays, and order-service makes a dead letter of `PaymentCaptured`, because it does
    /// not know the order.
    async fn reject_payment(&self) {
        let total = serde_json::json!({"amount": 100, "currency": "EUR"});
        publish_order_created(&self.pair, Uuid::now_v7(), total).await;
        self.fires("OrdersStuck", "order-service").await;
    }

    /// Kills the isolated service while it holds leases.
    async fn kill_relay(&self) {
        // Marks wait for this new epoch and are void after it, so the relay keeps what it claims.
        let mut new_epoch = self.isolated_db.begin().await.unwrap();
        run(
            &mut *new_epoch,
            "UPDATE outbox_stream_epoch SET epoch = epoch + 1",
        )
        .await;
        insert(&self.isolated_db, 1, 1..=5_000, "OrderPaid").await;
        let leased = "SELECT FROM outbox_deliveries WHERE lease_id IS NOT NULL";
        await_row(&self.isolated_db, leased).await;
        self.isolated.kill().await.unwrap();
        new_epoch.commit().await.unwrap();
        self.fires("TaskDown", "isolated").await;
        self.isolated.restart().await.unwrap();
        self.fires("OutboxLeasesExpiring", "isolated").await;
    }

    async fn stop_broker(&self) {
        self.isolated_nats.stop().await.unwrap();
        let place_orders = async || {
            assert_eq!(self.place_on_isolated().await, Some(StatusCode::CREATED));
            insert(&self.isolated_db, 20, 1..=1, "OrderPaid").await;
        };
        self.fires_while("OutboxNotPublishing", "isolated", place_orders)
            .await;
        self.fires_while("OutboxBacklogGrowing", "isolated", place_orders)
            .await;
        self.fires("OutboxEventsLate", "isolated").await;
        self.fires("InboxCannotRead", "isolated").await;

        self.isolated_nats.restart().await.unwrap();
        eventually(ALERT_TIMEOUT, "alerts end with their fault", async || {
            let firing = self.prometheus.firing().await?;
            let is_outbox = |(alert, service): &(String, String)| {
                service == "isolated" && alert.starts_with("OutboxEvents")
            };
            anyhow::ensure!(!firing.iter().any(is_outbox), "{firing:?}");
            Ok(())
        })
        .await;
    }

    async fn stall_consumer(&self) {
        self.gateway.hold();
        // One charge holds up one batch, and the consumer begins another one only for many events.
        let place_orders = async || {
            self.pair.place(300, "EUR").await;
            insert(&self.pair.orders_db, 50, 1..=1, "OrderPaid").await;
        };
        self.fires_while("InboxLagGrowing", "payment-service", place_orders)
            .await;
        self.fires("InboxNotConsuming", "payment-service").await;
    }

    async fn purge_stream(&self) {
        self.isolated_nats.purge_stream("ORDERS").await.unwrap();
        self.fires("DataLossDetected", "isolated").await;
    }

    /// Starts a CDC relay that replicates the wrong database.
    async fn break_cdc(&self) -> Service {
        let elsewhere = Postgres::shared().await.unwrap().url("postgres");
        let settings = [
            ("DATABASE_URL", self.pair.payments_url.as_str()),
            ("NATS_URL", self.pair.nats.url()),
            ("ADMIN_ADDR", &self.cdc_relay),
            ("RELAY", "cdc"),
            ("REPLICATION_URL", &elsewhere),
        ];
        let relay = Service::start("outbox-relay", &settings).await.unwrap();
        self.fires("CdcReaderDown", "cdc-relay").await;
        relay
    }

    async fn cut_database(&self) {
        self.db_proxy.refuse(true);
        self.db_proxy.cut();
        self.fires("ServiceUnready", "isolated").await;
        let place_orders =
            async || assert_ne!(self.place_on_isolated().await, Some(StatusCode::CREATED));
        self.fires_while("RequestsFailing", "isolated", place_orders)
            .await;
    }

    /// In Kubernetes, a service without pods has no scrape target. The only target here stands in
    /// for kube-state-metrics, and reports two old CronJobs that have never run.
    async fn lose_all_pods(&self) {
        const CRON_JOBS: &str = "\
            kube_cronjob_created{cronjob=\"order-outbox-audit\"} 1.7e+09\n\
            kube_cronjob_created{cronjob=\"payment-audit\"} 1.7e+09\n";
        let metrics = axum::Router::new().fallback(async || CRON_JOBS);
        let server = FakeServer::start(|listener| axum::serve(listener, metrics)).unwrap();
        let target = Target {
            job: "kube-state-metrics".to_owned(),
            service: "kube-state-metrics".to_owned(),
            address: server.address().to_string(),
        };
        let rules = accelerate(&read("deploy/prometheus/rules.yml"));
        let prometheus = Prometheus::start(&[target], &rules).await.unwrap();
        for alert in ["ServiceAbsent", "OutboxAuditFailing", "PaymentAuditFailing"] {
            eventually(ALERT_TIMEOUT, alert, async || {
                match prometheus.firing().await {
                    Ok(firing) if firing.iter().any(|(name, _)| name == alert) => Ok(()),
                    other => Err(other),
                }
            })
            .await;
            self.fired.lock().unwrap().insert(alert.to_owned());
        }
    }

    async fn assert_all_panels_have_data(&self) {
        for query in dashboard_queries() {
            // A scrape that times out hides the series of its target until the next one.
            await_eq(&query, false, async || {
                let found = self.prometheus.query(&without_variables(&query)).await;
                found.unwrap().is_empty()
            })
            .await;
        }
    }
}

fn target(label: &str, service: &Service) -> Target {
    let address = service.admin_url("").replace("http://", "");
    Target {
        job: service.name().to_owned(),
        service: label.to_owned(),
        address,
    }
}

#[tokio::test]
#[ignore = "needs Prometheus"]
async fn every_alert_fires_on_its_fault_and_none_fires_without_one() {
    let fixture = Fixture::start().await;
    fixture.assert_no_alerts().await;

    // This comes first, because some of the later faults fire the same alert.
    fixture.reject_payment().await;
    let _idle = fixture.open_idle_transaction().await;
    fixture.insert_stuck_events().await;
    fixture.fires("InboxEventsMissing", "payment-service").await;
    fixture.lack_handlers().await;
    fixture.decline_charges().await;
    fixture.fail_charges().await;
    fixture.reject_refund().await;
    fixture.kill_relay().await;
    tokio::join!(fixture.stop_broker(), fixture.stall_consumer());
    fixture.fires("OutboxEventsFailed", "order-service").await;
    fixture.fires("InboxDeadLetters", "payment-service").await;
    fixture.fires("InboxEventsParked", "payment-service").await;
    fixture.fires("VacuumBlocked", "order-service").await;
    fixture.fires("RetentionBehind", "order-service").await;
    fixture.purge_stream().await;
    let _relay = fixture.break_cdc().await;
    fixture.assert_all_panels_have_data().await;
    fixture.cut_database().await;
    fixture.lose_all_pods().await;

    assert_eq!(
        *fixture.fired.lock().unwrap(),
        alerts(),
        "every alert has a fault here"
    );
}

/// The service is the template, with the NATS user that a generated service gets. It has no traffic.
#[tokio::test]
#[ignore = "needs Prometheus"]
async fn an_alert_lasts_as_long_as_a_service_cannot_read_its_stream() {
    let working = config_with(&["support/template-service/deploy/nats.conf"]);
    let other_password = working.replace("template-secret", "another-secret");
    let no_permission = working.replace("CONSUMER.MSG.NEXT.SAMPLES", "CONSUMER.MSG.NEXT.OTHER");
    let nats = Nats::single(&other_password).await.unwrap();
    let samples = async_nats::jetstream::stream::Config {
        name: "SAMPLES".to_owned(),
        subjects: vec!["samples.*".to_owned()],
        ..Default::default()
    };
    let jetstream = nats.jetstream().await.unwrap();
    jetstream.create_stream(samples).await.unwrap();
    let database = new_database("template").await.unwrap();
    let settings = [
        ("DATABASE_URL", database.as_str()),
        ("NATS_URL", nats.url()),
        ("NATS_USER", "template-service"),
        ("NATS_PASSWORD", "template-secret"),
    ];
    let service = Service::start(TEMPLATE, &settings).await.unwrap();
    let rules = accelerate(&read("deploy/prometheus/rules.yml"));
    let targets = [target(TEMPLATE, &service)];
    let prometheus = Prometheus::start(&targets, &rules).await.unwrap();

    let alert = ("InboxCannotRead".to_owned(), TEMPLATE.to_owned());
    for (state, config, fires) in [
        ("the password is wrong", &other_password, true),
        ("the password is right", &working, false),
        ("the password is revoked", &other_password, true),
        ("the password is back", &working, false),
        ("a permission is missing", &no_permission, true),
        ("the permission is back", &working, false),
    ] {
        nats.reload_with(config).await.unwrap();
        eventually(ALERT_TIMEOUT, state, async || {
            match prometheus.firing().await {
                Ok(firing) if firing.contains(&alert) == fires => Ok(()),
                other => Err(other),
            }
        })
        .await;
    }
}
