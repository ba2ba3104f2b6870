//! A lock delays only the requests that need it.
//!
//! In most of these tests, the lock stays, and the lock timeout is ten minutes. If the requests that wait
//! took all connections, no other order would be placed, however often its client tried.

use std::time::Duration;

use e2e_tests::Service;
use futures::future::join_all;
use outbox_core::db::run_migrations;
use reqwest::RequestBuilder;
use serde_json::Value;
use sqlx::migrate::{Migration, MigrationType, Migrator};
use sqlx::{AssertSqlSafe, PgPool, SqlSafeStr};
use test_support::processes::get_admin;
use test_support::requests::send_repeating_503;
use test_support::things::run;
use test_support::{Proxy, await_rows, eventually, free_port, http_client, new_database_of};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use uuid::Uuid;

use crate::support::WAIT_TIMEOUT;
use crate::support::http::{await_listening, order_of, send, start_without_broker};
use crate::support::orders::stall_new_orders;

/// Shorter than the statement timeout of 30 s, which would free the connections in any case.
const OTHERS_TIMEOUT: Duration = Duration::from_secs(20);

async fn start(group_commit: &str) -> (Service, PgPool) {
    start_with(&[
        ("DATABASE_LOCK_TIMEOUT", "10m"),
        ("GROUP_COMMIT", group_commit),
    ])
    .await
}

async fn start_with(settings: &[(&str, &str)]) -> (Service, PgPool) {
    let (service, database) = start_without_broker("order-service", settings).await;
    (service, PgPool::connect(&database).await.unwrap())
}

fn cancel(service: &Service, order: &Value) -> RequestBuilder {
    let id = order["id"].as_str().unwrap();
    http_client().post(service.url(&format!("/orders/{id}/cancel")))
}

fn post(service: &Service, customer: Uuid, key: &str) -> RequestBuilder {
    let request = http_client().post(service.url("/orders"));
    let request = request.header("idempotency-key", key);
    request.json(&order_of(customer))
}

fn new_order(service: &Service) -> RequestBuilder {
    post(service, Uuid::new_v4(), &Uuid::new_v4().to_string())
}

/// Runs `lock` in a transaction, sends `requests`, and asserts that other orders are placed meanwhile.
/// Then ends the lock, and asserts that a repeat of each request gets `status`.
async fn assert_only_these_wait(
    service: &Service,
    db: &PgPool,
    lock: &str,
    requests: Vec<RequestBuilder>,
    status: u16,
) {
    let lock = db.begin_with(AssertSqlSafe(format!("BEGIN; {lock}")).into_sql_str());
    let lock = lock.await.unwrap();
    // One after the other, as repeats arrive, so that they cannot all join one group.
    let mut waiting = JoinSet::new();
    for request in &requests {
        waiting.spawn(send(request.try_clone().unwrap()));
        sleep(Duration::from_millis(50)).await;
    }

    let others = join_all((0..20).map(|_| send_repeating_503(new_order(service))));
    let others = timeout(OTHERS_TIMEOUT, others).await;
    for response in others.expect("the other orders do not wait for the lock") {
        assert_eq!(response.status, 201, "{response:?}");
    }
    await_ready(service).await;

    lock.rollback().await.unwrap();
    for response in waiting.join_all().await {
        assert!([status, 503].contains(&response.status), "{response:?}");
    }
    for request in requests {
        assert_eq!(send_repeating_503(request).await.status, status);
    }
}

async fn await_ready(service: &Service) {
    eventually(OTHERS_TIMEOUT, "the instance is ready", async || {
        let response = get_admin(service, "/health/ready").await;
        (response.status == 200).ok_or(response)
    })
    .await;
}

/// The transaction of an instance that has frozen before its commit, with the keys 1 to 24.
const HOLD_KEYS: &str = "
    INSERT INTO idempotency_keys (key, order_id, request)
    SELECT key, gen_random_uuid(), '{}' FROM generate_series(1, 24) AS key";

#[tokio::test]
async fn the_keys_of_a_frozen_instance_delay_no_other_order() {
    let (service, db) = start("on").await;
    let repeats = (1..=24).map(|key| post(&service, Uuid::nil(), &key.to_string()));
    assert_only_these_wait(&service, &db, HOLD_KEYS, repeats.collect(), 201).await;
    await_rows(&db, "SELECT count(*) FROM orders", &["44"]).await;
}

#[tokio::test]
async fn the_repeats_of_one_locked_key_delay_no_other_order() {
    let (service, db) = start("off").await;
    let repeats = (0..24).map(|_| post(&service, Uuid::nil(), "1"));
    assert_only_these_wait(&service, &db, HOLD_KEYS, repeats.collect(), 201).await;
    await_rows(&db, "SELECT count(*) FROM orders", &["21"]).await;
}

/// Each order writes the row of its customer, and then takes a unit of the one stock. The stock comes
/// last, because a request keeps its locks while it waits for another.
const STOCK_AND_CREDIT: &str = "
    CREATE TABLE stock AS SELECT 150 AS units;
    CREATE TABLE credit AS SELECT '00000000-0000-0000-0000-000000000042'::uuid AS customer_id, 0 AS used;
    CREATE FUNCTION rules() RETURNS trigger LANGUAGE plpgsql AS $$
    BEGIN
        UPDATE credit SET used = used + NEW.amount WHERE customer_id = NEW.customer_id;
        UPDATE stock SET units = units - 1 WHERE units > 0;
        IF NOT FOUND THEN RAISE 'sold out'; END IF;
        RETURN NULL;
    END $$;
    CREATE TRIGGER rules AFTER INSERT ON orders FOR EACH ROW EXECUTE FUNCTION rules()";

#[tokio::test]
async fn a_locked_customer_delays_no_other_customer() {
    let (service, db) = start("on").await;
    run(&db, STOCK_AND_CREDIT).await;
    let repeats = (0..12).map(|_| post(&service, Uuid::from_u128(0x42), "key"));
    let lock = "SELECT FROM credit FOR UPDATE";
    assert_only_these_wait(&service, &db, lock, repeats.collect(), 201).await;
    await_rows(&db, "SELECT units, used FROM stock, credit", &["129,12500"]).await;
}

#[tokio::test]
async fn the_cancellations_of_a_locked_order_delay_no_other_order() {
    let (service, db) = start("on").await;
    let order = send_repeating_503(new_order(&service)).await.json();
    let repeats = (0..3).map(|_| cancel(&service, &order));
    let lock = "SELECT FROM orders FOR UPDATE";
    assert_only_these_wait(&service, &db, lock, repeats.collect(), 200).await;
    let cancelled = "SELECT count(*) FROM outbox_events WHERE event_type = 'OrderCancelled'";
    await_rows(&db, cancelled, &["1"]).await;
}

/// The lock is far longer than a first try, and all connections for writes wait for it at once.
#[tokio::test]
async fn requests_only_wait_while_a_migration_holds_their_table() {
    let (service, db) = start("on").await;
    let mut orders = Vec::new();
    for _ in 0..8 {
        orders.push(send_repeating_503(new_order(&service)).await.json());
    }
    let migration = db.begin_with("BEGIN; ALTER TABLE orders ADD note text");
    let migration = migration.await.unwrap();

    let cancellations = orders.iter().map(|order| send(cancel(&service, order)));
    let (responses, ()) = tokio::join!(join_all(cancellations), async {
        let waits = "SELECT count(*) FROM pg_stat_activity
                     WHERE datname = current_database() AND wait_event = 'relation'
                       AND query LIKE '%FROM orders%' AND query_start < now() - interval '1.5 seconds'";
        await_rows(&db, waits, &["8"]).await;
        migration.commit().await.unwrap();
    });

    for response in responses {
        assert_eq!(response.status, 200, "{response:?}");
    }
}

#[tokio::test]
#[ignore = "long drill"]
async fn an_instance_whose_writes_hold_all_their_connections_stays_ready() {
    let (service, db) = start("off").await;
    let _stall = stall_new_orders(&db).await;
    let _slow: JoinSet<_> = (0..8).map(|_| send(new_order(&service))).collect();
    let waiting = "SELECT count(*) FROM pg_stat_activity
                   WHERE datname = current_database() AND wait_event = 'advisory'";
    await_rows(&db, waiting, &["8"]).await;

    // Each of these waits three seconds for a connection, and a failure counts after three seconds.
    for _ in 0..3 {
        send(new_order(&service)).await.problem(503);
    }

    let ready = timeout(WAIT_TIMEOUT / 6, await_ready(&service)).await;
    ready.expect("the instance is ready while its connections are busy");
}

/// These tests accept no 503, which a pause of the machine would cause.
mod nightly {
    use super::*;

    #[tokio::test]
    #[ignore = "needs the machine to itself"]
    async fn an_import_that_keeps_locking_the_stock_refuses_no_order() {
        let (service, db) = start_with(&[]).await;
        run(&db, STOCK_AND_CREDIT).await;
        let import = async {
            loop {
                run(&db, "UPDATE stock SET units = units; SELECT pg_sleep(0.3)").await;
            }
        };
        let orders = join_all((0..40).map(async |number| {
            sleep(number * Duration::from_millis(500)).await;
            send(new_order(&service)).await.status
        }));

        tokio::select! {
            () = import => {}
            statuses = orders => assert_eq!(statuses, [201; 40]),
        }
    }

    #[tokio::test]
    #[ignore = "needs the machine to itself"]
    async fn a_migration_that_waits_for_a_report_refuses_no_cancellation() {
        let (service, db) = start_with(&[]).await;
        let orders = join_all((0..80).map(|_| send_repeating_503(new_order(&service)))).await;
        let report = db.begin_with("BEGIN; TABLE orders").await.unwrap();
        let add_column = "ALTER TABLE orders ADD note text".into_sql_str();
        let migration = Migration::new(1, "note".into(), MigrationType::Simple, add_column, false);
        let mut migrations = Migrator::with_migrations(vec![migration]);
        migrations.dangerous_set_table_name("later_migrations");

        let (migrated, statuses) = tokio::join!(run_migrations(&db, &migrations), async {
            let statuses = join_all((0..).zip(&orders).map(async |(number, order)| {
                sleep(number * Duration::from_millis(100)).await;
                send(cancel(&service, &order.json())).await.status
            }));
            let statuses = statuses.await;
            report.rollback().await.unwrap();
            statuses
        });

        migrated.unwrap();
        assert_eq!(statuses, [200; 80]);
    }

    #[tokio::test]
    #[ignore = "needs the machine to itself"]
    async fn a_busy_row_serves_a_burst_without_a_503_across_a_network() {
        for group_commit in ["on", "off"] {
            let database = new_database_of("order-service").await.unwrap();
            let (url, proxy) = Proxy::of(&database).await.unwrap();
            let broker = format!("nats://127.0.0.1:{}", free_port());
            let settings = [
                ("DATABASE_URL", &*url),
                ("NATS_URL", &broker),
                ("GROUP_COMMIT", group_commit),
            ];
            let service = Service::start("order-service", &settings).await.unwrap();
            await_listening(&service).await;
            await_ready(&service).await;
            let db = PgPool::connect(&database).await.unwrap();
            run(&db, STOCK_AND_CREDIT).await;
            proxy.delay(Proxy::BETWEEN_ZONES);

            let responses = join_all((0..200).map(|_| send(new_order(&service)))).await;

            // The trigger's refusal is an error of the service.
            let count = |status| responses.iter().filter(|it| it.status == status).count();
            assert_eq!([201, 500, 503].map(count), [150, 50, 0], "{group_commit}");
            await_rows(&db, "SELECT units FROM stock", &["0"]).await;
        }
    }

    #[tokio::test]
    #[ignore = "needs the machine to itself"]
    async fn others_succeed_at_their_first_try_while_clients_keep_repeating_what_is_locked() {
        let (service, db) = start_with(&[]).await;
        run(&db, STOCK_AND_CREDIT).await;
        let order = send(new_order(&service)).await.json();
        let lock = "BEGIN; SELECT FROM credit FOR UPDATE; SELECT FROM orders FOR UPDATE";
        let _lock = db.begin_with(lock).await.unwrap();

        let mut waiting = JoinSet::new();
        for round in 0..20 {
            waiting.spawn(send(post(&service, Uuid::from_u128(0x42), "key")));
            if round % 3 == 0 {
                waiting.spawn(send(cancel(&service, &order)));
            }
            for placed in join_all((0..5).map(|_| send(new_order(&service)))).await {
                assert_eq!(placed.status, 201, "{placed:?}");
                assert_eq!(send(cancel(&service, &placed.json())).await.status, 200);
            }
            sleep(Duration::from_millis(300)).await;
        }
    }
}
