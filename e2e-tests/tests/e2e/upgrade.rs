//! A rolling upgrade from the previous release, with the real programs of both releases.

use std::path::PathBuf;
use std::time::Duration;

use e2e_tests::{Api, MockGateway, Pair, Reply, Service, program, workspace};
use futures::future::join_all;
use test_support::processes::get_admin;
use test_support::{await_rows, eventually, target_folder};
use tokio::process::Command;

use crate::support::WAIT_TIMEOUT;
use crate::support::load::under_load;

/// A gateway call takes this long, so that an instance usually has a call in flight when it stops.
const GATEWAY_LATENCY: Duration = Duration::from_millis(200);

/// An instance counts as working once each of its counters has risen by this much.
const MIN_PROGRESS: u64 = 5;

/// Each call of `under_load` sends its requests to the instances in `pair.orders`, as a load
/// balancer would. The clients retry a 503 or a lost connection, and any other error fails the test.
#[tokio::test]
#[ignore = "builds the previous release"]
async fn a_rolling_upgrade_under_load_charges_every_order_once() {
    let old_programs = build_previous_release().await;
    let gateway = MockGateway::start(|_| Reply::DoneAfter(GATEWAY_LATENCY)).await;

    // 1. The old release creates its tables in empty databases, and takes orders.
    let mut pair = Pair::builder()
        .programs_from(old_programs)
        .payment_setting("PAYMENT_GATEWAY_URL", gateway.url())
        .start()
        .await;
    let (placed, (new_orders, new_payments)) = under_load(&pair, async {
        await_work_of_every_instance(&pair).await;

        // 2. The new release migrates both databases, and the old release keeps working.
        run("order-service", "migrate", &pair.orders_url, &gateway).await;
        run("payment-service", "migrate", &pair.payments_url, &gateway).await;
        await_work_of_every_instance(&pair).await;

        // 3. The new instances start beside the old ones.
        tokio::join!(
            start_new_instance("order-service", &pair.orders_url, &pair, &gateway),
            start_new_instance("payment-service", &pair.payments_url, &pair, &gateway),
        )
    })
    .await;
    let mut accepted = placed.orders;
    pair.api = Api::new(&new_orders, &new_payments);
    pair.orders.push(new_orders);
    pair.payments.push(new_payments);

    let (placed, ()) = under_load(&pair, async {
        // 4. Both releases share the requests and the events.
        await_work_of_every_instance(&pair).await;

        // 5. The old instances start again on the migrated databases, as they do in a rollback.
        for old in [&pair.orders[0], &pair.payments[0]] {
            stop(old).await;
            pair.auditor().ensure_no_loss().await.unwrap();
            old.restart().await.unwrap();
            old.wait_until_ready(WAIT_TIMEOUT).await.unwrap();
        }
        await_work_of_every_instance(&pair).await;
    })
    .await;
    accepted.extend(placed.orders);

    // 6. The old instances stop, and the new release takes over the work that they have left.
    let old_orders = pair.orders.remove(0);
    let old_payments = pair.payments.remove(0);
    let (placed, ()) = under_load(&pair, async {
        tokio::join!(stop(&old_orders), stop(&old_payments));
        await_work_of_every_instance(&pair).await;
    })
    .await;
    accepted.extend(placed.orders);

    // This also fails on a dead letter, and on a finding of `outboxctl audit`.
    pair.assert_guarantees(&accepted).await;
    // The clients cancel every fourth order, so that order is paid first and then refunded.
    let unpaid = "SELECT id, status FROM orders WHERE status NOT IN ('paid', 'refunded')";
    await_rows(&pair.orders_db, unpaid, &[]).await;
    assert_eq!(gateway.charges().len(), accepted.len());
    let findings = pair.checker().await.check_gateway(&gateway).await.unwrap();
    assert!(findings.is_empty(), "{findings:#?}");
    run("payment-service", "audit", &pair.payments_url, &gateway).await;
    for db in [&pair.orders_db, &pair.payments_db] {
        await_rows(db, "SELECT kind FROM data_loss_incidents", &[]).await;
    }
}

/// Returns the folder with the programs of the previous release. Only the first run builds them.
async fn build_previous_release() -> PathBuf {
    let output = Command::new(workspace().join(".ci/previous-release"))
        .env("CARGO_TARGET_DIR", target_folder().unwrap())
        .output()
        .await
        .unwrap();
    assert!(
        output.status.success(),
        "cannot build the previous release:\n{}",
        String::from_utf8_lossy(&output.stderr)
    );
    PathBuf::from(String::from_utf8(output.stdout).unwrap().trim_end())
}

/// Runs a command of the new release, such as `order-service migrate`, and asserts that it succeeds.
async fn run(name: &str, command: &str, database_url: &str, gateway: &MockGateway) {
    let output = Command::new(program(name).await.unwrap())
        .arg(command)
        .env("DATABASE_URL", database_url)
        .env("PAYMENT_GATEWAY_URL", gateway.url())
        .kill_on_drop(true)
        .output();
    let output = tokio::time::timeout(WAIT_TIMEOUT, output)
        .await
        .unwrap_or_else(|_| panic!("{name} {command} does not end"))
        .unwrap();
    assert!(output.status.success(), "{name} {command}: {output:?}");
}

/// Starts an instance of the new release. The instance does not migrate, so it becomes ready only
/// if the command `migrate` has run every migration.
async fn start_new_instance(
    name: &str,
    database_url: &str,
    pair: &Pair,
    gateway: &MockGateway,
) -> Service {
    let settings = [
        ("DATABASE_URL", database_url),
        ("DATABASE_POOL", "10"),
        ("NATS_URL", pair.nats.url()),
        ("PAYMENT_GATEWAY_URL", gateway.url()),
        ("MIGRATE", "off"),
    ];
    let service = Service::start(name, &settings).await.unwrap();
    service.wait_until_ready(WAIT_TIMEOUT).await.unwrap();
    service
}

async fn stop(service: &Service) {
    let status = service.terminate(WAIT_TIMEOUT).await.unwrap();
    assert_eq!(status.code(), Some(0), "{}", service.log_tail());
}

/// Waits until every instance has published and applied more events, and every instance of
/// order-service has accepted more orders. Without this check, the test would also pass if one
/// release did all the work while the other release was stuck. Then runs the scheduled audit.
async fn await_work_of_every_instance(pair: &Pair) {
    let mut waits = Vec::new();
    for service in &pair.orders {
        let accepted_orders = r#"status="201""#;
        let requests = "http_request_duration_seconds_count";
        waits.push(await_rise(service, requests, accepted_orders));
    }
    for service in pair.orders.iter().chain(&pair.payments) {
        let applied = r#"outcome="applied""#;
        waits.push(await_rise(service, "inbox_deliveries_total", applied));
        waits.push(await_rise(service, "outbox_published_total", "event_type"));
    }
    join_all(waits).await;
    pair.auditor().ensure_no_loss().await.unwrap();
}

async fn await_rise(service: &Service, metric: &str, label: &str) {
    let goal = read_counter(service, metric, label).await + MIN_PROGRESS;
    let log = service.log_path().display();
    let what = format!("{metric} reaches {goal} in the instance that writes {log}");
    eventually(WAIT_TIMEOUT, &what, async || {
        let count = read_counter(service, metric, label).await;
        if count >= goal { Ok(()) } else { Err(count) }
    })
    .await;
}

/// Adds up those series of `metric` whose labels contain the text `label`.
async fn read_counter(service: &Service, metric: &str, label: &str) -> u64 {
    let metrics = get_admin(service, "/metrics").await;
    metrics
        .body
        .lines()
        .filter(|line| line.starts_with(metric) && line.contains(label))
        .map(|line| {
            let (_series, value) = line.rsplit_once(' ').expect("a series has a value");
            value.parse::<u64>().expect("a counter is an integer")
        })
        .sum()
}
