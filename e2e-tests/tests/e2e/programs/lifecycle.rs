//! Settings, startup and shutdown of the programs.

use std::process::Output;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use e2e_tests::{Pair, Service, program};
use futures::future::join_all;
use rustix::process::Signal;
use sqlx::{Connection, PgConnection};
use test_support::{Postgres, eventually, free_port, http_client};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::process::Command;
use uuid::Uuid;

use crate::support::WAIT_TIMEOUT;
use crate::support::health::await_unready;
use crate::support::http::{
    await_listening, connect, order_of, raw_post, read_response, send, send_raw,
    start_without_broker,
};

const PROGRAMS: [&str; 3] = ["order-service", "payment-service", "outbox-relay"];

/// Far less than the grace period, which a process that ignores the signal would use up.
const FAST_EXIT_TIMEOUT: Duration = Duration::from_secs(4);

const UNREACHABLE_DATABASE: (&str, &str) = (
    "DATABASE_URL",
    "postgres://stranger:secret@127.0.0.1:1/nothing",
);

/// Runs a program to completion with only these settings.
async fn run(name: &str, arguments: &[&str], settings: &[(&str, &str)]) -> Output {
    let mut command = Command::new(program(name).await.expect("the programs build"));
    command
        .args(arguments)
        .env_clear()
        .envs(settings.iter().copied())
        .kill_on_drop(true);
    let output = tokio::time::timeout(WAIT_TIMEOUT, command.output()).await;
    output
        .unwrap_or_else(|_| panic!("{name} does not end with {settings:?}"))
        .expect("it can be started")
}

/// Runs a program that is to refuse these settings, and returns its only line.
async fn startup_error(name: &str, settings: &[(&str, &str)]) -> String {
    let output = run(
        name,
        &[],
        &[&[("PAYMENT_GATEWAY_URL", "sandbox")], settings].concat(),
    )
    .await;
    let stdout = text(&output.stdout);
    let error = text(&output.stderr);
    assert_eq!(
        output.status.code(),
        Some(2),
        "{name} {settings:?}: {stdout}{error}"
    );
    assert_eq!(
        (stdout.as_str(), error.lines().count()),
        ("", 1),
        "{name} {settings:?}: {stdout}{error}"
    );
    for word in ["panicked", "secret", "Error {", "src/", "RUST_BACKTRACE"] {
        assert!(!error.contains(word), "{name} {settings:?}: {error}");
    }
    error
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8(bytes.to_vec()).expect("programs write UTF-8")
}

#[tokio::test]
async fn an_invalid_setting_is_one_line_that_names_it() {
    let everywhere = [
        ("DATABASE_URL", "orders"),
        ("DATABASE_URL", "mysql://127.0.0.1/orders"),
        (
            "DATABASE_URL",
            "postgres://user:secret@127.0.0.1:port/orders",
        ),
        ("DATABASE_URL", "postgres://host/orders?schema=shop"),
        (
            "DATABASE_URL",
            "postgres://host/orders?sslmode=require&sslrootcert=ca.pem",
        ),
        (
            "DATABASE_URL",
            "postgres://host/orders?options[synchronous_commit]=off",
        ),
        ("DATABASE_URL", "file:/missing"),
        ("DATABASE_POOL", "1"),
        ("DATABASE_POOL", "many"),
        ("NATS_URL", "nats://127.0.0.1:port"),
        ("NATS_CA", "/missing"),
        ("NATS_CREDS", "/dev/null"),
        ("NATS_PASSWORD", "secret"),
        ("NATS_CONTEXT", "production"),
        ("ADMIN_ADDR", "x"),
        ("ADMIN_ADDR", "127.0.0.1"),
        ("LOG_FORMAT", "xml"),
        ("RUST_LOG", "a=b=c"),
        ("SHUTDOWN_GRACE", "10"),
        ("RELAY_BATCH", "0"),
        ("RELAY_BATCH", "10001"),
        ("RELAY_LEASE", "-1s"),
        ("RELAY_PUBLISH_TIMEOUT", "soon"),
        ("RELAY_POLL_MIN", "5"),
        ("RELAY_POLL_MAX", "0s"),
        ("RELAY_BACKOFF_BASE", "-1s"),
        ("RELAY_BACKOFF_MAX", "1"),
        ("RELAY_MAX_ATTEMPTS", "0"),
        ("STREAM_MAX_AGE", "week"),
        ("STREAM_MAX_BYTES", "0"),
        ("STREAM_DUPLICATE_WINDOW", "2"),
        ("STREAM_REPLICAS", "one"),
    ];
    let services = [
        ("HTTP_ADDR", "x"),
        ("HTTP_ADDR", "127.0.0.1:65536"),
        ("SHUTDOWN_DRAIN", "5"),
        ("RELAY", "maybe"),
        ("MIGRATE", "yes"),
        ("CONSUMER_PREFETCH", "0"),
        ("CONSUMER_PREFETCH", "-1"),
        ("CONSUMER_ACK_WAIT", "30"),
        ("CONSUMER_MAX_ATTEMPTS", "0"),
        ("CONSUMER_BACKOFF_BASE", "fast"),
        ("CONSUMER_BACKOFF_MAX", "0s"),
        ("CONSUMER_BACKOFF_MAX", "never"),
        ("OUTBOX_RETENTION", "7"),
        ("INBOX_RETENTION", "long"),
    ];
    let payments = [
        ("GATEWAY_TIMEOUT", "5"),
        ("PAYMENT_GATEWAY_URL", "gateway.example"),
        ("PAYMENT_GATEWAY_URL", "ftp://user:secret@gateway.example"),
        ("PAYMENT_GATEWAY_URL", "http://"),
        ("PAYMENT_GATEWAY_URL", ""),
        ("PAYMENT_DEADLINE", "0s"),
    ];
    for name in PROGRAMS {
        let of_services: &[_] = if name == "outbox-relay" {
            &[]
        } else {
            &services
        };
        let of_payments: &[_] = if name == "payment-service" {
            &payments
        } else {
            &[]
        };
        for (variable, value) in [&everywhere, of_services, of_payments].concat() {
            let line = startup_error(name, &[UNREACHABLE_DATABASE, (variable, value)]).await;
            assert!(line.contains(variable), "{name} {variable}={value}: {line}");
        }
        let line = startup_error(name, &[]).await;
        assert!(
            line.contains("DATABASE_URL"),
            "{name} without a database: {line}"
        );
    }
}

/// With the sandbox as its default, a deployment without the setting would mark real orders as
/// paid.
#[tokio::test]
async fn payment_service_does_not_start_without_a_gateway() {
    let output = run("payment-service", &[], &[UNREACHABLE_DATABASE]).await;
    assert_eq!(output.status.code(), Some(2));
    assert!(
        text(&output.stderr).contains("PAYMENT_GATEWAY_URL: is required"),
        "{output:?}"
    );

    let stripe = ("PAYMENT_GATEWAY_URL", "stripe+https://api.stripe.com");
    assert!(
        startup_error("payment-service", &[UNREACHABLE_DATABASE, stripe])
            .await
            .contains("GATEWAY_API_KEY")
    );
}

#[tokio::test]
async fn settings_that_contradict_each_other_are_one_line_that_names_both() {
    let relay: [[(&str, &str); 2]; 5] = [
        [("RELAY_LEASE", "1s"), ("RELAY_PUBLISH_TIMEOUT", "5s")],
        [("RELAY_LEASE", "4s"), ("RELAY_PUBLISH_TIMEOUT", "4s")],
        [("RELAY_POLL_MAX", "10ms"), ("RELAY_POLL_MIN", "20ms")],
        [("RELAY_BACKOFF_MAX", "1s"), ("RELAY_BACKOFF_BASE", "2s")],
        [("STREAM_MAX_AGE", "1m"), ("STREAM_DUPLICATE_WINDOW", "2m")],
    ];
    let consumer = [[
        ("CONSUMER_BACKOFF_MAX", "1s"),
        ("CONSUMER_BACKOFF_BASE", "2s"),
    ]];
    for name in PROGRAMS {
        let of_services: &[_] = if name == "outbox-relay" {
            &[]
        } else {
            &consumer
        };
        for [one, other] in [&relay, of_services].concat() {
            let line = startup_error(name, &[UNREACHABLE_DATABASE, one, other]).await;
            for (variable, value) in [one, other] {
                assert!(
                    line.contains(variable) && line.contains(value),
                    "{name} {variable}={value}: {line}"
                );
            }
        }
    }
}

#[tokio::test]
async fn a_port_that_is_taken_is_one_line_that_names_the_setting() {
    let taken = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let taken = taken.local_addr().unwrap().to_string();
    let broker = ("NATS_URL", "nats://127.0.0.1:1");
    for name in PROGRAMS {
        for variable in ["HTTP_ADDR", "ADMIN_ADDR"] {
            if (name, variable) == ("outbox-relay", "HTTP_ADDR") {
                continue;
            }
            let http = format!("127.0.0.1:{}", free_port());
            let admin = format!("127.0.0.1:{}", free_port());
            let addresses = [
                ("HTTP_ADDR", &*http),
                ("ADMIN_ADDR", &*admin),
                (variable, &taken),
            ];
            // The log may report that the broker cannot be reached; this test checks the other
            // lines.
            let settings = [
                &[UNREACHABLE_DATABASE, broker, ("RUST_LOG", "off")][..],
                &addresses,
            ]
            .concat();
            let line = startup_error(name, &settings).await;
            assert!(
                line.contains(variable) && line.contains(&taken),
                "{name}: {line}"
            );
        }
    }
}

#[tokio::test]
async fn the_documented_ports_are_those_used_unless_others_are_set() {
    for (name, addresses) in [
        ("order-service", &["127.0.0.1:8080", "127.0.0.1:9080"][..]),
        ("payment-service", &["127.0.0.1:8081", "127.0.0.1:9081"]),
        ("outbox-relay", &["127.0.0.1:9082"]),
    ] {
        let help = text(&run(name, &["--help"], &[]).await.stdout);
        for address in addresses {
            assert!(
                help.contains(&format!("[default: {address}]")),
                "{name}: {address} is not in\n{help}"
            );
        }
    }
}

/// Also asserts exit code 0.
async fn time_to_exit(service: &Service, signal: Signal) -> Duration {
    let started = Instant::now();
    service.signal(signal).await.unwrap();
    let status = tokio::time::timeout(WAIT_TIMEOUT, service.wait_for_exit()).await;
    let status = status
        .unwrap_or_else(|_| panic!("it does not end\n{}", service.log_tail()))
        .unwrap();
    assert_eq!(status.code(), Some(0), "{}", service.log_tail());
    started.elapsed()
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
async fn a_service_waiting_for_its_database_or_broker_exits_promptly() {
    let broker = format!("nats://127.0.0.1:{}", free_port());
    for name in PROGRAMS {
        let service = Service::start(name, &[UNREACHABLE_DATABASE, ("NATS_URL", &broker)])
            .await
            .unwrap();
        let http = http_client();
        let live = service.admin_url("/health/live");
        eventually(WAIT_TIMEOUT, "it lives", async || {
            http.get(&live).send().await.map(drop)
        })
        .await;
        let took = time_to_exit(&service, Signal::TERM).await;
        assert!(
            took < FAST_EXIT_TIMEOUT,
            "{name} took {took:?}\n{}",
            service.log_tail()
        );
    }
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
async fn a_service_ends_within_its_grace_despite_open_connections() {
    let grace = Duration::from_secs(2);
    for name in ["order-service", "payment-service"] {
        let (service, _) = start_without_broker(name, &[("SHUTDOWN_GRACE", "2s")]).await;
        let request = raw_post(order_of(Uuid::new_v4()).to_string().as_bytes(), "");
        let mut held = Vec::new();
        for sent in [0, 1, 40, request.len() - 1] {
            let mut stream = connect(&service).await;
            stream.write_all(&request[..sent]).await.unwrap();
            held.push(stream);
        }
        // An idle keep-alive connection.
        let mut kept = connect(&service).await;
        kept.write_all(b"GET /nowhere HTTP/1.1\r\nhost: test\r\n\r\n")
            .await
            .unwrap();
        assert!(kept.read(&mut [0; 1024]).await.unwrap() > 0);

        let took = time_to_exit(&service, Signal::TERM).await;
        assert!(took < grace, "{name} took {took:?}\n{}", service.log_tail());
    }
}

#[tokio::test]
async fn an_idle_connection_does_not_delay_shutdown() {
    let (service, _) = start_without_broker("order-service", &[]).await;
    let mut kept = connect(&service).await;
    kept.write_all(b"GET /nowhere HTTP/1.1\r\nhost: test\r\n\r\n")
        .await
        .unwrap();
    assert!(kept.read(&mut [0; 1024]).await.unwrap() > 0);
    let took = time_to_exit(&service, Signal::TERM).await;
    assert!(
        took < FAST_EXIT_TIMEOUT,
        "it took {took:?}\n{}",
        service.log_tail()
    );
}

#[tokio::test]
async fn a_running_request_completes_after_the_stop_signal() {
    let (service, database) = start_without_broker("order-service", &[]).await;
    let order = send(
        http_client()
            .post(service.url("/orders"))
            .json(&order_of(Uuid::new_v4())),
    )
    .await
    .json();
    let id = order["id"].as_str().unwrap();

    // While this lock is held, the cancellation waits in the middle of its transaction.
    let mut db = PgConnection::connect(&database).await.unwrap();
    let mut tx = db.begin().await.unwrap();
    sqlx::query("SELECT FROM orders WHERE id = $1::uuid FOR UPDATE")
        .bind(id)
        .execute(&mut *tx)
        .await
        .unwrap();
    let mut client = connect(&service).await;
    let request = format!("POST /orders/{id}/cancel HTTP/1.1\r\nhost: test\r\n\r\n");
    client.write_all(request.as_bytes()).await.unwrap();
    let mut watch = PgConnection::connect(&database).await.unwrap();
    eventually(
        WAIT_TIMEOUT,
        "the cancellation waits for the lock",
        async || {
            let waiting = "SELECT count(*) FROM pg_stat_activity
                       WHERE datname = current_database() AND wait_event_type = 'Lock'";
            let waiting: i64 = sqlx::query_scalar(waiting)
                .fetch_one(&mut watch)
                .await
                .unwrap();
            if waiting > 0 { Ok(()) } else { Err(waiting) }
        },
    )
    .await;

    service.signal(Signal::TERM).await.unwrap();
    eventually(
        WAIT_TIMEOUT,
        "the service accepts no new connection",
        async || {
            if http_client()
                .get(service.url("/orders"))
                .send()
                .await
                .is_err()
            {
                Ok(())
            } else {
                Err("still open")
            }
        },
    )
    .await;
    tx.commit().await.unwrap();
    let response = read_response(&mut client).await;
    assert_eq!(
        (response.status, &response.json()["status"]),
        (200, &serde_json::json!("cancelled"))
    );
    assert_eq!(service.wait_for_exit().await.unwrap().code(), Some(0));
}

#[tokio::test]
async fn a_stopping_service_takes_orders_while_it_drains() {
    let (service, _) = start_without_broker("order-service", &[("SHUTDOWN_DRAIN", "1h")]).await;
    service.signal(Signal::TERM).await.unwrap();
    await_unready(&service, "stop").await;
    let http = http_client();
    for _ in 0..2 {
        let response = send(
            http.post(service.url("/orders"))
                .json(&order_of(Uuid::new_v4())),
        )
        .await;
        assert_eq!(
            (response.status, response.header("connection")),
            (201, Some("close")),
            "{response:?}"
        );
    }
    let took = time_to_exit(&service, Signal::TERM).await;
    assert!(
        took < FAST_EXIT_TIMEOUT,
        "a second signal ends the drain; it took {took:?}"
    );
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
                let placed = send_raw(
                    service,
                    &raw_post(order_of(Uuid::new_v4()).to_string().as_bytes(), ""),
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
            eventually(
                WAIT_TIMEOUT,
                "the load balancer sees the new instance",
                async || {
                    if is_ready.iter().all(|ready| ready.load(Ordering::Relaxed)) {
                        Ok(())
                    } else {
                        Err(())
                    }
                },
            )
            .await;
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
        let placed = send(
            http_client()
                .post(replica.url("/orders"))
                .json(&order_of(Uuid::new_v4())),
        )
        .await;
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
async fn migrations_may_be_left_to_another_role() {
    for name in ["order-service", "payment-service"] {
        let database = Postgres::shared()
            .await
            .unwrap()
            .create_database("migrated")
            .await
            .unwrap();
        let broker = format!("nats://127.0.0.1:{}", free_port());
        let settings = [
            ("DATABASE_URL", database.as_str()),
            ("NATS_URL", &broker),
            ("MIGRATE", "off"),
        ];
        // Started too early, it waits for its tables.
        let service = Service::start(name, &settings).await.unwrap();
        let http = http_client();
        let ready = service.admin_url("/health/status");
        eventually(
            WAIT_TIMEOUT,
            "it says that it has not started, and why",
            async || {
                let ready = http
                    .get(&ready)
                    .send()
                    .await
                    .map_err(|error| error.to_string())?
                    .text()
                    .await
                    .unwrap();
                if ready.contains("has not run") && ready.contains("start") {
                    Ok(())
                } else {
                    Err(ready)
                }
            },
        )
        .await;
        for _ in 0..2 {
            let output = run(name, &["migrate"], &settings).await;
            assert_eq!(output.status.code(), Some(0), "{}", text(&output.stderr));
        }
        await_listening(&service).await;
    }
}

#[tokio::test]
async fn migrate_reads_only_its_own_settings() {
    let database = test_support::new_database("migrated").await.unwrap();
    let others = [("GATEWAY_TIMEOUT", "soon"), ("OIDC_ISSUER", "https://a.b")];
    let output = run("payment-service", &["migrate"], &others).await;
    assert_eq!(
        (output.status.code(), text(&output.stderr).trim()),
        (Some(2), "payment-service: DATABASE_URL is required")
    );
    let settings = [&others[..], &[("DATABASE_URL", &database)]].concat();
    let output = run("payment-service", &["migrate"], &settings).await;
    assert_eq!(output.status.code(), Some(0), "{}", text(&output.stderr));
}

/// During an upgrade, another role may migrate later than the new instances start.
#[tokio::test]
async fn a_service_waits_for_the_migrations_of_its_release() {
    let database = Postgres::shared()
        .await
        .unwrap()
        .create_database("migrated")
        .await
        .unwrap();
    let broker = format!("nats://127.0.0.1:{}", free_port());
    let settings = [
        ("DATABASE_URL", database.as_str()),
        ("NATS_URL", &broker),
        ("MIGRATE", "off"),
    ];
    assert!(
        run("payment-service", &["migrate"], &settings)
            .await
            .status
            .success()
    );
    let mut db = PgConnection::connect(&database).await.unwrap();
    let hide_migration = "CREATE TABLE later AS SELECT * FROM _sqlx_migrations WHERE version = 2;
                  DELETE FROM _sqlx_migrations WHERE version = 2";
    sqlx::raw_sql(hide_migration)
        .execute(&mut db)
        .await
        .unwrap();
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
    eventually(
        WAIT_TIMEOUT,
        "it says for what it waits",
        async || match is_waiting().await {
            Ok(true) => Ok(()),
            other => Err(other),
        },
    )
    .await;
    sqlx::raw_sql("INSERT INTO _sqlx_migrations SELECT * FROM later")
        .execute(&mut db)
        .await
        .unwrap();
    eventually(
        WAIT_TIMEOUT,
        "it waits no longer",
        async || match is_waiting().await {
            Ok(false) => Ok(()),
            other => Err(other),
        },
    )
    .await;
}

#[tokio::test]
async fn the_health_command_says_whether_its_service_is_ready() {
    let pair = Pair::start().await;
    for (name, service) in [
        ("order-service", &pair.orders[0]),
        ("payment-service", &pair.payments[0]),
    ] {
        let admin = service.admin_url("");
        let admin = admin.strip_prefix("http://").unwrap();
        let health = async || {
            run(
                name,
                &["health"],
                &[("ADMIN_ADDR", admin), ("DATABASE_POOL", "many")],
            )
            .await
        };
        assert_eq!(health().await.status.code(), Some(0));
        service.kill().await.unwrap();
        let output = health().await;
        assert_eq!(
            (output.status.code(), text(&output.stderr).lines().count()),
            (Some(1), 1)
        );
    }
}
