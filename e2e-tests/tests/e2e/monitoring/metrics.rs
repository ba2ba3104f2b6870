//! Metrics: every one exists, with its labels, once what it measures has happened.

use std::collections::BTreeSet;

use e2e_tests::{MockGateway, Pair, Reply, Service};
use service_kit::telemetry::metrics::{self, Kind, Metric};
use sqlx::{Connection, PgConnection};
use test_support::processes::get_admin;
use test_support::sql::run;
use test_support::{eventually, http_client};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use uuid::Uuid;

use crate::support::WAIT_TIMEOUT;
use crate::support::http::{connect, start_without_broker};
use crate::support::monitoring::{RULES, all_metrics, read};
use crate::support::orders::{event_of, publish_order_created, publish_order_event};

struct Series<'a> {
    metric: &'a Metric,
    labels: BTreeSet<&'a str>,
    text: &'a str,
    value: f64,
}

/// Parses a scrape, panicking on undeclared metrics. `_count` represents a histogram.
fn series(page: &str) -> Vec<Series<'_>> {
    let lines = page
        .lines()
        .filter(|line| !line.is_empty() && !line.starts_with('#'));
    let parse = |line| {
        let (text, value) = str::rsplit_once(line, ' ').expect("a value");
        let (name, labels) = text.split_once('{').unwrap_or((text, ""));
        let part_of = |metric: &Metric, part: &str| name.strip_suffix(part) == Some(metric.name);
        let metric = all_metrics().find(|metric| match metric.kind {
            Kind::Histogram => ["_bucket", "_sum", "_count"]
                .iter()
                .any(|part| part_of(metric, part)),
            Kind::Counter | Kind::Gauge => metric.name == name,
        });
        let metric = metric.unwrap_or_else(|| panic!("{name} is not in the table"));
        // What stands between the values: `a=`, `,b=`, `}`.
        let names = labels
            .split('"')
            .step_by(2)
            .map(|between| between.trim_matches([',', '=', '}', ' ']));
        let labels = names
            .filter(|name| !name.is_empty() && *name != "le")
            .collect();
        let is_included = metric.kind != Kind::Histogram || name.ends_with("_count");
        is_included.then(|| Series {
            metric,
            labels,
            text,
            value: value.parse().expect("a number"),
        })
    };
    lines.filter_map(parse).collect()
}

/// Locks an expired row, so that retention cannot delete it.
async fn open_idle_transaction(pair: &Pair) -> PgConnection {
    let mut idle = PgConnection::connect(&pair.orders_url).await.unwrap();
    let old = "INSERT INTO idempotency_keys (key, request, order_id, created_at)
               SELECT 'old', '{}', id, now() - interval '30 days' FROM orders LIMIT 1";
    run(&mut idle, old).await;
    run(&mut idle, "BEGIN; SELECT FROM idempotency_keys FOR UPDATE").await;
    idle
}

/// Inserts an incident and four events: unpublishable, blocked, scheduled, and one that always
/// loses its lease.
async fn insert_stuck_events(pair: &Pair) {
    let sql = "
        INSERT INTO data_loss_incidents (incident_id, kind, stream, first_sequence, last_sequence, events, resolved_at)
            VALUES (gen_random_uuid(), 'stream_purged', 'ORDERS', 1, 1, 1, now());
        CREATE FUNCTION take_the_lease() RETURNS trigger LANGUAGE plpgsql AS
            'BEGIN NEW.lease_id := gen_random_uuid(); RETURN NEW; END';
        CREATE TRIGGER take_the_lease BEFORE UPDATE ON outbox_deliveries FOR EACH ROW
            WHEN (NEW.lease_id IS NOT NULL AND NEW.aggregate_type = 'robbed') EXECUTE FUNCTION take_the_lease();
        WITH event AS (
            INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_sequence, event_type,
                                       event_version, payload, headers)
            VALUES (gen_random_uuid(), 'order', '00000000-0000-0000-0000-000000000001', 1, 'Not a token', 1, '{}', '{}'),
                   (gen_random_uuid(), 'order', '00000000-0000-0000-0000-000000000001', 2, 'OrderPaid', 1, '{}', '{}'),
                   (gen_random_uuid(), 'later', gen_random_uuid(), 1, 'OrderPaid', 1, '{}', '{}'),
                   (gen_random_uuid(), 'robbed', gen_random_uuid(), 1, 'OrderPaid', 1, '{}', '{\"correlationid\": \"x\"}')
            RETURNING *
        )
        INSERT INTO outbox_deliveries (event_id, aggregate_type, aggregate_id, aggregate_sequence, created_at, next_attempt_at)
        SELECT event_id, aggregate_type, aggregate_id, aggregate_sequence, created_at,
               CASE WHEN aggregate_type = 'later' THEN now() + interval '1 hour' ELSE now() END
        FROM event";
    run(&pair.orders_db, sql).await;
}

async fn scrape(service: &Service) -> String {
    get_admin(service, "/metrics").await.body
}

#[tokio::test]
#[ignore = "long drill"]
async fn every_metric_appears_with_its_labels_once_its_cause_happened() {
    // The transient error parks an event for a retry.
    let gateway = MockGateway::start(|call| match (call.attempt, call.amount()) {
        (1, 300) => Reply::Status(503),
        (_, 400) => Reply::Status(402),
        (_, 500) => Reply::Declined("no"),
        _ => Reply::Done,
    })
    .await;
    let pair = Pair::builder()
        .own_servers()
        .setting("RELAY", "cdc")
        .order_setting("RELAY_LEASE", "6s")
        .payment_setting("PAYMENT_GATEWAY_URL", gateway.url())
        .payment_setting("GATEWAY_TIMEOUT", "10m")
        .payment_setting("CONSUMER_ACK_WAIT", "15m")
        .payment_setting("CONSUMER_PREFETCH", "10")
        .start()
        .await;
    let order = pair.place(200, "EUR").await.id;
    pair.await_status(order, "paid").await;
    let _idle = open_idle_transaction(&pair).await;
    // Retention runs at startup. CDC cannot resume, because the idle transaction blocks the new
    // slot.
    pair.orders[0].kill().await.unwrap();
    pair.orders[0].restart().await.unwrap();
    pair.orders[0].wait_until_ready(WAIT_TIMEOUT).await.unwrap();

    for amount in [200, 300] {
        let order = pair.place(amount, "EUR").await.id;
        pair.await_status(order, "paid").await;
        pair.cancel(order).await;
        pair.await_status(order, "refunded").await;
    }
    pair.place(400, "EUR").await;
    publish_order_created(
        &pair,
        Uuid::now_v7(),
        serde_json::json!({"amount": 0, "currency": "EUR"}),
    )
    .await;
    let declined = pair.place(500, "EUR").await.id;
    pair.await_status(declined, "declined").await;
    publish_order_event(
        &pair,
        event_of(&pair, order, "OrderCreated").await,
        order,
        1,
    )
    .await;
    publish_order_event(&pair, Uuid::now_v7(), Uuid::now_v7(), 2).await;
    insert_stuck_events(&pair).await;
    let without_handlers = r#"
        SELECT outbox_append('order', gen_random_uuid(), 1, 'OrderGiftWrapped', '{}');
        INSERT INTO inbox_timeouts
        VALUES ('OldName', '42', gen_random_uuid(), now() - interval '2 minutes', '{"ce-dataschemaversion": "1"}', '{}')"#;
    test_support::rows::run(&pair.orders_db, without_handlers).await;
    let expected_series = [
        r#"outbox_events{state="failed"}"#,
        r#"outbox_events{state="blocked"}"#,
        r#"outbox_events{state="scheduled"}"#,
        r#"outbox_events{state="leased"}"#,
        r#"outbox_wal_failures_total{reason="refused"}"#,
        r#"outbox_publish_failures_total{event_type="Not a token",kind="permanent"}"#,
        r#"inbox_deliveries_total{consumer="payment-service",event_type="OrderCreated",outcome="applied"}"#,
        r#"inbox_deliveries_total{consumer="payment-service",event_type="OrderCancelled",outcome="duplicate"}"#,
        r#"inbox_deliveries_total{consumer="payment-service",event_type="OrderCreated",outcome="parked"}"#,
        r#"inbox_deliveries_total{consumer="payment-service",event_type="OrderCreated",outcome="dead"}"#,
        r#"inbox_parked_total{event_type="OrderCancelled",reason="gap"}"#,
        r#"inbox_parked_total{event_type="OrderCreated",reason="retry"}"#,
        r#"inbox_parked_events{reason="gap"}"#,
        r#"gateway_calls_total{call="charge",outcome="done"}"#,
        r#"gateway_calls_total{call="charge",outcome="declined"}"#,
        r#"gateway_calls_total{call="charge",outcome="rejected"}"#,
        r#"gateway_calls_total{call="charge",outcome="transient"}"#,
        r#"gateway_calls_total{call="look_up",outcome="done"}"#,
        r#"gateway_calls_total{call="refund",outcome="done"}"#,
        r#"http_request_duration_seconds_count{method="POST",route="/orders",status="201"}"#,
        r#"retention_lag_seconds{table="idempotency_keys"}"#,
    ];

    // Now the consumer's handler hangs, and messages come until some are left with the broker.
    gateway.hold();
    let mut metrics = BTreeSet::new();
    let mut seen = BTreeSet::new();
    eventually(
        WAIT_TIMEOUT * 2,
        "every metric has shown something else than 0",
        async || {
            pair.place(100, "EUR").await;
            for service in pair.orders.iter().chain(&pair.payments) {
                for Series {
                    metric,
                    labels,
                    text,
                    value,
                } in series(&scrape(service).await)
                {
                    assert_eq!(labels, metric.labels.iter().copied().collect(), "{text}");
                    if value > 0.0 {
                        metrics.insert(metric.name);
                        seen.insert(text.to_owned());
                    }
                }
            }
            // The tests `output`, `staging_copy`, `alerts` and `gateway_move` have the causes of these.
            let elsewhere = [
                metrics::LOG_DROPPED,
                outbox_core::telemetry::metric::SECOND_DATABASE,
                crate::support::monitoring::UNREFUNDED_CHARGES,
                crate::support::monitoring::WRONG_KEY,
            ];
            let caused = all_metrics()
                .map(|metric| metric.name)
                .filter(|name| !elsewhere.contains(name));
            let missing_metrics = caused.filter(|name| !metrics.contains(name));
            let missing_series = expected_series
                .into_iter()
                .filter(|series| !seen.contains(*series));
            let remaining: Vec<&str> = missing_metrics.chain(missing_series).collect();
            remaining
                .is_empty()
                .ok_or(format!("{remaining:?} of {seen:#?}"))
        },
    )
    .await;
}

/// Returns the selectors whose increase a rule reads, such as `inbox_deliveries_total{consumer="a"}`.
fn selectors_with_increase(rules: &str) -> BTreeSet<&str> {
    let mut selectors = BTreeSet::new();
    for line in rules.lines().filter(|line| !line.trim().starts_with('#')) {
        for function in ["rate(", "increase(", "changes("] {
            for argument in line.split(function).skip(1) {
                let (before_range, _) = argument.split_once('[').expect("it has a range");
                let innermost = before_range.rsplit('(').next().unwrap();
                selectors.insert(innermost.trim_end_matches(')'));
            }
        }
    }
    selectors
}

/// Returns true if one of `series` has the selector's name and labels. For a label with
/// alternatives, as in `event_type=~"A|B"`, each alternative needs a series.
fn has_series(series: &[&str], selector: &str) -> bool {
    let (name, matchers) = selector.split_once('{').unwrap_or((selector, ""));
    let named = Vec::from_iter(series.iter().filter(|series| series.starts_with(name)));
    let matchers = matchers.trim_end_matches('}').split(", ");
    let has_label = |(label, values): (&str, &str)| {
        values.trim_matches(['~', '"']).split('|').all(|value| {
            let pair = format!("{label}=\"{value}\"");
            // Prometheus adds the label `service`.
            label == "service" || named.iter().any(|series| series.contains(&pair))
        })
    };
    !named.is_empty()
        && matchers
            .filter_map(|matcher| matcher.split_once('='))
            .all(has_label)
}

#[tokio::test]
async fn every_counter_whose_increase_a_rule_reads_starts_at_zero() {
    let rules = read(RULES);
    let selectors = selectors_with_increase(&rules);
    assert!(selectors.len() >= 8, "{selectors:?}");
    let pair = Pair::start().await;

    eventually(WAIT_TIMEOUT, "each series is there", async || {
        let pages = scrape(&pair.orders[0]).await + &scrape(&pair.payments[0]).await;
        let at_zero = series(&pages)
            .into_iter()
            .filter(|series| series.value == 0.0);
        let at_zero = Vec::from_iter(at_zero.map(|series| series.text));
        let mut missing = selectors.clone();
        missing.retain(|selector| !has_series(&at_zero, selector));
        missing.is_empty().ok_or(missing)
    })
    .await;
}

#[tokio::test]
async fn labels_are_route_templates_and_never_ids() {
    let pair = Pair::start().await;
    let order = pair.place(100, "EUR").await.id;
    pair.await_status(order, "paid").await;
    let http = http_client();
    let _ = http
        .get(pair.orders[0].url("/no/such/path"))
        .send()
        .await
        .unwrap();
    let text = scrape(&pair.orders[0]).await;
    assert!(text.contains("route=\"/orders/{id}\""), "{text}");
    assert!(!text.contains(&order.to_string()) && !text.contains("/no/such/path"));
}

/// Sends requests with junk in every part, each on a connection of its own.
async fn send_junk(service: &Service, random: &mut fastrand::Rng) {
    for _ in 0..100 {
        let mut word = || {
            std::iter::repeat_with(|| random.alphanumeric())
                .take(8)
                .collect::<String>()
        };
        let requests = [
            format!("{} /orders HTTP/1.1\r\nhost: a\r\n\r\n", word()),
            format!("GET /{}/{} HTTP/1.1\r\nhost: a\r\n\r\n", word(), word()),
            format!(
                "GET /orders/{}?{}={} HTTP/1.1\r\nhost: a\r\n\r\n",
                word(),
                word(),
                word()
            ),
            format!(
                "GET http://{}/orders HTTP/1.0\r\n{}: {}\r\n\r\n",
                word(),
                word(),
                word()
            ),
            format!("GET /orders {}/1.1\r\nhost: a\r\n\r\n", word()),
            format!(
                "GET /orders HTTP/1.1\r\nhost: {}\r\nx-request-id: {}\r\nuser-agent: {}\r\n\r\n",
                word(),
                word(),
                word()
            ),
            format!(
                "POST /orders HTTP/1.1\r\nhost: a\r\ncontent-type: {}\r\ncontent-length: 8\r\n\r\n{}",
                word(),
                word()
            ),
            format!("{}\r\n\r\n", word()),
        ];
        for request in requests {
            let mut client = connect(service.http_address()).await;
            client.write_all(request.as_bytes()).await.unwrap();
            assert!(
                client.read(&mut [0; 1024]).await.unwrap() > 0,
                "{request} has no response"
            );
        }
    }
}

#[tokio::test]
#[ignore = "long drill: large volumes"]
async fn no_part_of_a_request_can_add_series_for_ever() {
    let (service, _) = start_without_broker("order-service", &[]).await;
    let seed = fastrand::u64(..);
    let mut random = fastrand::Rng::with_seed(seed);
    send_junk(&service, &mut random).await;
    let before = eventually(WAIT_TIMEOUT, "the gauges have values", async || {
        let page = scrape(&service).await;
        if page.contains("\noutbox_events{") && page.contains("\ninbox_dead_letters ") {
            Ok(page)
        } else {
            Err(page)
        }
    })
    .await;
    send_junk(&service, &mut random).await;
    let after = scrape(&service).await;
    let texts = |page| {
        series(page)
            .iter()
            .map(|series| series.text.to_owned())
            .collect::<BTreeSet<_>>()
    };
    assert_eq!(texts(&after), texts(&before), "seed {seed}");
    assert!(after.contains(r#"method="_OTHER""#), "{after}");
}
