//! Database maintenance under running services: events use up no attempts, clients get 503, and
//! `/health/status` gives the reason.

use std::time::Duration;

use e2e_tests::{Pair, Service};
use serde_json::Value;
use sqlx::{Connection, PgConnection};
use test_support::rows::run;
use test_support::sql::query_value;
use test_support::{Nats, Postgres, await_eq, eventually, free_port, http_client};
use uuid::Uuid;

use crate::support::WAIT_TIMEOUT;
use crate::support::health::{await_healthy, await_unhealthy};
use crate::support::http::{await_listening, order_of, post_order, send, try_send};
use crate::support::load::{assert_no_failed_attempts, single_attempt_pair, under_load};
use crate::support::role::start_as_services;

/// `/health/status` fails within this time while work fails.
const UNHEALTHY_TIMEOUT: Duration = Duration::from_secs(10);

async fn await_unhealthy_reason(service: &Service, text: &str) {
    eventually(
        UNHEALTHY_TIMEOUT,
        &format!("/health/status says: {text}"),
        async || {
            // A service that has just been started may not listen yet.
            let health = try_send(http_client().get(service.admin_url("/health/status")))
                .await
                .map_err(|error| error.to_string())?;
            (health.status == 503 && health.body.contains(text)).ok_or(health.body)
        },
    )
    .await;
}

#[tokio::test]
#[ignore = "long drill"]
async fn tables_and_rights_that_are_gone_for_a_while_cost_no_event_an_attempt() {
    let postgres = Postgres::start().await.unwrap();
    let pair = start_as_services(&postgres, single_attempt_pair()).await;
    let faults = [
        (
            &pair.payments_db,
            "ALTER TABLE payments RENAME TO away",
            "ALTER TABLE away RENAME TO payments",
            "away",
        ),
        (
            &pair.payments_db,
            "REVOKE INSERT ON payments FROM services",
            "GRANT INSERT ON payments TO services",
            "permission denied",
        ),
        (
            &pair.orders_db,
            "REVOKE UPDATE ON outbox_deliveries FROM services",
            "GRANT UPDATE ON outbox_deliveries TO services",
            "permission denied",
        ),
    ];
    let (placed, ()) = under_load(&pair, async {
        for (db, begin, end, reason) in faults {
            let service = if std::ptr::eq(db, &pair.orders_db) {
                &pair.orders[0]
            } else {
                &pair.payments[0]
            };
            run(db, begin).await;
            await_unhealthy_reason(
                service,
                if reason == "away" {
                    "does not exist"
                } else {
                    reason
                },
            )
            .await;
            run(db, end).await;
            await_healthy(&pair).await;
        }
    })
    .await;
    pair.assert_guarantees(&placed.orders).await;
    assert_no_failed_attempts(&pair).await;
    for service in [&pair.orders[0], &pair.payments[0]] {
        let lines = service.log().lines().count();
        assert!(
            lines < 60,
            "it logged {lines} lines\n{}",
            service.log_tail()
        );
    }
}

#[tokio::test]
async fn an_event_that_fails_alone_is_a_dead_letter_while_others_are_paid() {
    let pair = Pair::builder()
        .setting("CONSUMER_MAX_ATTEMPTS", "3")
        .setting("CONSUMER_BACKOFF_MAX", "100ms")
        .start()
        .await;
    run(
        &pair.payments_db,
        "CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS $$
             BEGIN RAISE EXCEPTION 'not this one' USING ERRCODE = '54000'; END $$;
         CREATE TRIGGER refuse BEFORE INSERT ON payments FOR EACH ROW WHEN (NEW.amount = 666) EXECUTE FUNCTION refuse()",
    )
    .await;
    let refused = pair.place(666, "EUR").await.id;
    let dead = async || -> i64 {
        query_value(&pair.payments_db, "SELECT count(*) FROM dead_letters").await
    };

    await_eq("it is a dead letter", 1, async || {
        let paid = pair.place(100, "EUR").await.id;
        pair.await_status(paid, "paid").await;
        dead().await
    })
    .await;
    assert_eq!(pair.order(refused).await.status, "pending");
    await_healthy(&pair).await;
}

#[tokio::test]
#[ignore = "long drill"]
async fn services_recover_from_migrations_without_a_restart() {
    let pair = single_attempt_pair().start().await;
    let place_and_pay = async || {
        // More than one session has prepared its statements. A stale one responds with 503 until it
        // is replaced.
        for id in futures::future::join_all((0..10).map(|_| pair.place_with_retries(100))).await {
            eventually(WAIT_TIMEOUT, "the order is paid", async || {
                let statuses = (
                    pair.api.order(id).await?.status,
                    pair.api.payment_of(id).await?.map(|payment| payment.status),
                );
                anyhow::ensure!(
                    statuses == ("paid".to_owned(), Some("captured".to_owned())),
                    "{statuses:?}"
                );
                Ok(())
            })
            .await;
        }
    };
    place_and_pay().await;
    let orders_migrations = [
        "ALTER TABLE orders ALTER currency TYPE varchar(3), ALTER status TYPE varchar(20)",
        "ALTER TABLE outbox_events ALTER event_type TYPE varchar(200), ALTER event_version TYPE bigint",
        "ALTER TABLE outbox_deliveries ALTER attempts TYPE bigint, ALTER last_error TYPE varchar",
        "ALTER TABLE orders ALTER created_at TYPE timestamptz(3), ADD COLUMN note text",
    ];
    for migration in orders_migrations {
        run(&pair.orders_db, migration).await;
        place_and_pay().await;
    }
    for migration in [
        "ALTER TABLE payments ALTER currency TYPE varchar(3), ALTER charge_id TYPE varchar",
        "ALTER TABLE inbox_sequences ALTER source TYPE varchar(200)",
        "ALTER TABLE parked_events ALTER attempts TYPE bigint",
    ] {
        run(&pair.payments_db, migration).await;
        place_and_pay().await;
    }
    assert_no_failed_attempts(&pair).await;
    await_healthy(&pair).await;
}

#[tokio::test]
#[ignore = "long drill"]
async fn services_started_during_maintenance_wait_for_its_end() {
    let postgres = Postgres::start().await.unwrap();
    let brokers = [Nats::start().await.unwrap(), Nats::start().await.unwrap()];
    let mut admin = PgConnection::connect(&postgres.url("postgres"))
        .await
        .unwrap();
    // 55000, and 3D000.
    run(&mut admin, "CREATE DATABASE closed ALLOW_CONNECTIONS false").await;
    let mut services = Vec::new();
    for (name, nats) in std::iter::zip(["closed", "missing"], &brokers) {
        let url = postgres.url(name);
        for program in ["order-service", "outbox-relay"] {
            let settings = [("DATABASE_URL", &*url), ("NATS_URL", nats.url())];
            services.push(Service::start(program, &settings).await.unwrap());
        }
    }
    for service in &services {
        await_unhealthy(service, "start").await;
    }
    run(&mut admin, "ALTER DATABASE closed ALLOW_CONNECTIONS true").await;
    run(&mut admin, "CREATE DATABASE missing").await;
    for service in &services {
        service.wait_until_ready(WAIT_TIMEOUT).await.unwrap();
    }
}

#[tokio::test]
#[ignore = "long drill"]
async fn a_program_without_any_server_is_alive_at_once() {
    let away = |scheme| format!("{scheme}://127.0.0.1:{}/away", free_port());
    let settings = [
        ("DATABASE_URL", away("postgres")),
        ("NATS_URL", away("nats")),
    ];
    let settings = settings
        .each_ref()
        .map(|(variable, value)| (*variable, &**value));
    for program in ["order-service", "payment-service", "outbox-relay"] {
        await_unhealthy(&Service::start(program, &settings).await.unwrap(), "start").await;
    }
}

#[tokio::test]
#[ignore = "long drill"]
async fn readiness_fails_while_clients_cannot_place_orders() {
    let pair = Pair::start().await;
    let service = &pair.orders[0];
    let place = async || send(post_order(service, &order_of(Uuid::new_v4()))).await;
    for (begin, end) in [
        (
            "ALTER TABLE orders RENAME TO away",
            "ALTER TABLE away RENAME TO orders",
        ),
        (
            "CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS $$
                 BEGIN RAISE EXCEPTION 'too much' USING ERRCODE = '54000'; END $$;
             CREATE TRIGGER refuse BEFORE INSERT ON orders FOR EACH ROW EXECUTE FUNCTION refuse()",
            "DROP TRIGGER refuse ON orders",
        ),
        (
            "ALTER TABLE orders ADD COLUMN unknown text; UPDATE orders SET unknown = ''; ALTER TABLE orders ALTER unknown SET NOT NULL",
            "ALTER TABLE orders DROP COLUMN unknown",
        ),
    ] {
        run(&pair.orders_db, begin).await;
        // One request fails readiness. Recovery needs no further request.
        place().await.problem(503);
        await_unhealthy(service, "requests").await;
        run(&pair.orders_db, end).await;
        service.wait_until_ready(WAIT_TIMEOUT).await.unwrap();
        assert_eq!(place().await.status, 201);
    }
    let errors = service
        .log()
        .lines()
        .filter(|line| line.contains("ERROR"))
        .count();
    assert_eq!(errors, 0, "{}", service.log_tail());
}

#[tokio::test]
#[ignore = "long drill"]
async fn health_status_names_why_the_broker_delivers_or_takes_nothing() {
    let nats = Nats::start().await.unwrap();
    let jetstream = nats.jetstream().await.unwrap();
    let postgres = Postgres::shared().await.unwrap();
    let database = postgres.create_database("payments").await.unwrap();
    // Its only consumer is another one.
    let config = async_nats::jetstream::stream::Config {
        name: "ORDERS".into(),
        subjects: vec!["orders.*".into()],
        discard: async_nats::jetstream::stream::DiscardPolicy::New,
        max_age: Duration::from_secs(7 * 86_400),
        max_consumers: 1,
        ..Default::default()
    };
    let stream = jetstream.create_stream(config).await.unwrap();
    let other = async_nats::jetstream::consumer::pull::Config {
        durable_name: Some("other".into()),
        ..Default::default()
    };
    stream.create_consumer(other).await.unwrap();
    let settings = [("DATABASE_URL", &*database), ("NATS_URL", nats.url())];
    let service = Service::start("payment-service", &settings).await.unwrap();
    await_listening(&service).await;
    await_unhealthy_reason(&service, "maximum consumers limit reached").await;
    stream.delete_consumer("other").await.unwrap();
    service.wait_until_ready(WAIT_TIMEOUT).await.unwrap();

    let until = time::OffsetDateTime::now_utc() + Duration::from_hours(1);
    stream
        .pause_consumer("payment-service", until)
        .await
        .unwrap();
    await_unhealthy_reason(&service, "paused").await;
    stream.resume_consumer("payment-service").await.unwrap();
    service.wait_until_ready(WAIT_TIMEOUT).await.unwrap();
}

#[tokio::test]
#[ignore = "long drill"]
async fn health_status_fails_while_a_full_stream_refuses_events() {
    let pair = Pair::builder()
        .order_setting("STREAM_MAX_BYTES", "2000")
        .start()
        .await;
    let mut orders: Vec<Value> = Vec::new();
    for _ in 0..5 {
        let order = send(post_order(&pair.orders[0], &order_of(Uuid::new_v4()))).await;
        assert_eq!(order.status, 201);
        orders.push(order.json());
    }
    await_unhealthy_reason(&pair.orders[0], "maximum bytes exceeded").await;
    let jetstream = pair.nats.jetstream().await.unwrap();
    let config = jetstream
        .get_stream("ORDERS")
        .await
        .unwrap()
        .cached_info()
        .config
        .clone();
    jetstream
        .update_stream(async_nats::jetstream::stream::Config {
            max_bytes: -1,
            ..config
        })
        .await
        .unwrap();
    await_healthy(&pair).await;
    for order in orders {
        pair.await_status(order["id"].as_str().unwrap().parse().unwrap(), "paid")
            .await;
    }
}
