//! Settings, startup and shutdown of the two services. service-kit tests what all services share.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use e2e_tests::{Api, Pair, Service};
use futures::future::join_all;
use rustix::process::Signal;
use sqlx::{Connection, PgConnection};
use test_support::processes::{
    FAST_EXIT_TIMEOUT, UNREACHABLE_DATABASE, await_log_line, run_to_end, startup_error, text,
    time_to_exit,
};
use test_support::sql::run;
use test_support::{Nats, Postgres, await_eq, free_port, http_client, new_database};
use uuid::Uuid;

use crate::support::WAIT_TIMEOUT;
use crate::support::http::{order_of, post_order, raw_post, send, send_raw, start_without_broker};

#[tokio::test]
async fn an_invalid_setting_of_payment_service_is_one_line_that_names_it() {
    let invalid = [
        ("GATEWAY_TIMEOUT", "5"),
        ("PAYMENT_GATEWAY_URL", "gateway.example"),
        ("PAYMENT_GATEWAY_URL", "ftp://user:secret@gateway.example"),
        ("PAYMENT_GATEWAY_URL", "http://"),
        ("PAYMENT_GATEWAY_URL", ""),
        ("PAYMENT_DEADLINE", "0s"),
    ];
    for (variable, value) in invalid {
        let gateway = ("PAYMENT_GATEWAY_URL", "sandbox");
        let settings = [UNREACHABLE_DATABASE, gateway, (variable, value)];
        let line = startup_error("payment-service", &settings).await;
        assert!(line.contains(variable), "{variable}={value}: {line}");
    }
}

/// With the sandbox as its default, a deployment without the setting would mark real orders as
/// paid.
#[tokio::test]
async fn payment_service_does_not_start_without_a_gateway() {
    let output = run_to_end("payment-service", &[], &[UNREACHABLE_DATABASE]).await;
    assert_eq!(output.status.code(), Some(2));
    assert!(
        text(&output.stderr).contains("PAYMENT_GATEWAY_URL: is required"),
        "{output:?}"
    );
}

#[tokio::test]
async fn the_documented_ports_are_those_used_unless_others_are_set() {
    for (name, addresses) in [
        ("order-service", &["127.0.0.1:8080", "127.0.0.1:9080"][..]),
        ("payment-service", &["127.0.0.1:8081", "127.0.0.1:9081"]),
        ("outbox-relay", &["127.0.0.1:9082"]),
    ] {
        let help = text(&run_to_end(name, &["--help"], &[]).await.stdout);
        for address in addresses {
            assert!(
                help.contains(&format!("[default: {address}]")),
                "{name}: {address} is not in\n{help}"
            );
        }
    }
}

#[tokio::test]
async fn an_idle_service_exits_promptly_after_a_signal_to_stop() {
    let pair = Pair::start().await;
    let settings = [
        ("DATABASE_URL", pair.orders_url.as_str()),
        ("NATS_URL", pair.nats.url()),
    ];
    let relay = Service::start("outbox-relay", &settings).await.unwrap();
    relay.wait_until_ready(WAIT_TIMEOUT).await.unwrap();
    for signal in [Signal::TERM, Signal::INT] {
        for service in [&pair.orders[0], &pair.payments[0], &relay] {
            let took = time_to_exit(service, signal).await;
            assert!(
                took < FAST_EXIT_TIMEOUT,
                "it took {took:?}\n{}",
                service.log_tail()
            );
            service.restart().await.unwrap();
        }
        for service in [&pair.orders[0], &pair.payments[0], &relay] {
            service.wait_until_ready(WAIT_TIMEOUT).await.unwrap();
        }
    }
}

#[tokio::test]
#[ignore = "long drill"]
async fn a_service_waiting_for_its_broker_exits_promptly() {
    for name in ["order-service", "payment-service"] {
        let (service, _) = start_without_broker(name, &[]).await;
        let took = time_to_exit(&service, Signal::TERM).await;
        assert!(
            took < FAST_EXIT_TIMEOUT,
            "{name} took {took:?}\n{}",
            service.log_tail()
        );
    }
}

#[tokio::test]
#[ignore = "long drill"]
async fn a_rolling_update_behind_a_load_balancer_fails_no_request() {
    let pair = Pair::builder()
        .instances(2, 1)
        .order_setting("SHUTDOWN_DRAIN", "5s")
        .start()
        .await;
    let http = http_client();
    let is_ready = [AtomicBool::new(true), AtomicBool::new(true)];
    let health_checks = async {
        loop {
            for (service, is_ready) in pair.orders.iter().zip(&is_ready) {
                let response = http.get(service.admin_url("/health/ready")).send().await;
                is_ready.store(
                    response.is_ok_and(|response| response.status() == 200),
                    Ordering::Relaxed,
                );
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    let client = |first: usize| {
        let pair = &pair;
        let http = http.clone();
        let is_ready = &is_ready;
        async move {
            for turn in first.. {
                let ready = (turn..turn + 2)
                    .map(|n| n % 2)
                    .find(|n| is_ready[*n].load(Ordering::Relaxed));
                let service = &pair.orders[ready.expect("one instance is ready")];
                // On a new connection, and on one that is kept.
                let key = format!("idempotency-key: {}\r\n", Uuid::new_v4());
                let placed = send_raw(
                    service.http_address(),
                    &raw_post(order_of(Uuid::new_v4()).to_string().as_bytes(), &key),
                )
                .await;
                assert_eq!(placed.status, 201, "{placed:?}");
                assert_eq!(
                    send(http.get(service.url("/orders?limit=1"))).await.status,
                    200
                );
            }
        }
    };
    let update = async {
        for service in &pair.orders {
            service.signal(Signal::TERM).await.unwrap();
            assert_eq!(
                service.wait_for_exit().await.unwrap().code(),
                Some(0),
                "{}",
                service.log_tail()
            );
            service.restart().await.unwrap();
            service.wait_until_ready(WAIT_TIMEOUT).await.unwrap();
            let all_ready = async || is_ready.iter().all(|ready| ready.load(Ordering::Relaxed));
            await_eq("the load balancer sees the new instance", true, all_ready).await;
        }
    };
    tokio::select! {
        () = health_checks => {}
        _ = join_all((0..8).map(client)) => {}
        () = update => {}
    }
}

#[tokio::test]
#[ignore = "long drill"]
async fn five_replicas_of_each_service_can_start_at_once() {
    let pair = Pair::builder().own_servers().instances(5, 5).start().await;
    let orders = join_all(pair.orders.iter().map(async |replica| {
        let placed = send(post_order(replica, &order_of(Uuid::new_v4()))).await;
        assert_eq!(placed.status, 201, "{placed:?}");
        placed.json()["id"].as_str().unwrap().parse().unwrap()
    }));
    pair.assert_guarantees(&orders.await.into_iter().collect())
        .await;
    for service in pair.orders.iter().chain(&pair.payments) {
        assert_eq!(
            service.exit_status().await.unwrap(),
            None,
            "{}",
            service.log_tail()
        );
        assert!(!service.log().contains("ERROR"), "{}", service.log_tail());
    }
}

#[tokio::test]
async fn migrate_reads_only_its_own_settings() {
    let database = test_support::new_database("migrated").await.unwrap();
    let others = [("GATEWAY_TIMEOUT", "soon"), ("OIDC_ISSUER", "https://a.b")];
    let output = run_to_end("payment-service", &["migrate"], &others).await;
    assert_eq!(
        (output.status.code(), text(&output.stderr).trim()),
        (Some(2), "payment-service: DATABASE_URL is required")
    );
    let settings = [&others[..], &[("DATABASE_URL", &database)]].concat();
    let output = run_to_end("payment-service", &["migrate"], &settings).await;
    assert_eq!(output.status.code(), Some(0), "{}", text(&output.stderr));
}

/// During an upgrade, another role may migrate later than the new instances start.
#[tokio::test]
async fn a_service_waits_for_the_migrations_of_its_release() {
    let database = new_database("migrated").await.unwrap();
    let broker = format!("nats://127.0.0.1:{}", free_port());
    let settings = [
        ("DATABASE_URL", database.as_str()),
        ("NATS_URL", &broker),
        ("MIGRATE", "off"),
    ];
    assert!(
        run_to_end("payment-service", &["migrate"], &settings)
            .await
            .status
            .success()
    );
    let mut db = PgConnection::connect(&database).await.unwrap();
    let hide_migration = "CREATE TABLE later AS SELECT * FROM _sqlx_migrations WHERE version = 2;
                  DELETE FROM _sqlx_migrations WHERE version = 2";
    run(&mut db, hide_migration).await;
    let service = Service::start("payment-service", &settings).await.unwrap();
    let is_waiting = async || {
        let ready = http_client()
            .get(service.admin_url("/health/status"))
            .send()
            .await?
            .text()
            .await?;
        reqwest::Result::Ok(ready.contains("the migration 0002 (charge intents) has not run"))
    };
    await_eq("it says for what it waits", Some(true), async || {
        is_waiting().await.ok()
    })
    .await;
    run(&mut db, "INSERT INTO _sqlx_migrations SELECT * FROM later").await;
    await_eq("it waits no longer", Some(false), async || {
        is_waiting().await.ok()
    })
    .await;
}

#[tokio::test]
async fn the_stream_of_the_other_service_is_waited_for() {
    let postgres = Postgres::shared().await.unwrap();
    let nats = Nats::start().await.unwrap();
    let mut settings = [
        (
            "DATABASE_URL",
            postgres.create_database("payments").await.unwrap(),
        ),
        ("NATS_URL", nats.url().into()),
    ];
    let start = async |name: &str, settings: &[(&str, String)]| {
        let settings: Vec<(&str, &str)> = settings
            .iter()
            .map(|(variable, value)| (*variable, &**value))
            .collect();
        let service = Service::start(name, &settings).await.unwrap();
        service.wait_until_ready(WAIT_TIMEOUT).await.unwrap();
        service
    };
    let payments = start("payment-service", &settings).await;
    await_log_line(&payments, &["stream ORDERS does not exist"]).await;
    settings[0].1 = postgres.create_database_of("order-service").await.unwrap();
    let orders = start("order-service", &settings).await;
    let api = Api::new(&orders, &payments);
    let order = api.place(uuid::Uuid::new_v4(), 100, "EUR").await.unwrap();
    let status = async || Some(api.order(order.id).await.ok()?.status);
    await_eq("it is paid", Some("paid".to_owned()), status).await;
}
