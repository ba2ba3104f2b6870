//! What clients see while the database or the broker is unreachable, and when it is back.

use std::sync::Arc;
use std::time::{Duration, Instant};

use e2e_tests::{Pair, Service};
use futures::future::join_all;
use serde_json::Value;
use sqlx::{Connection, PgConnection, PgPool};
use test_support::processes::await_admin;
use test_support::sql::{query_value, query_values, run};
use test_support::{await_eq, await_rows, eventually, http_client};
use tokio::task::JoinSet;
use uuid::Uuid;

use crate::support::WAIT_TIMEOUT;
use crate::support::health::{await_healthy, await_unhealthy};
use crate::support::http::{Response, order_of, post_order, send, start_without_broker};
use crate::support::orders::{place_at_first_try, stall_new_orders};

/// The default of the setting of this name.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(10);

/// Two fifths of the default of `DATABASE_POOL`.
const CONNECTIONS_FOR_WRITES: i64 = 8;

/// A client gets 503 within this time, with any kind of outage.
const REJECTION_TIMEOUT: Duration = Duration::from_secs(10);

async fn get(url: String) -> Response {
    send(http_client().get(url)).await
}

async fn post(service: &Service, customer: Uuid, key: &str) -> Response {
    let request = http_client()
        .post(service.url("/orders"))
        .header("idempotency-key", key);
    send(request.json(&order_of(customer))).await
}

/// Asserts that every endpoint returns 503 with `Retry-After`.
async fn assert_unavailable(pair: &Pair, customer: Uuid, key: &str) {
    let orders = &pair.orders[0];
    let payments = &pair.payments[0];
    let started = Instant::now();
    let reads = [
        orders.url("/orders"),
        orders.url(&format!("/orders/{customer}")),
        payments.url(&format!("/payments/{customer}")),
        payments.url(&format!("/payments?order_id={customer}")),
    ];
    let writes = join_all((0..20).map(|_| post(orders, customer, key)));
    let cancel = send(http_client().post(orders.url(&format!("/orders/{customer}/cancel"))));
    let (reads, writes, cancel) = tokio::join!(join_all(reads.map(get)), writes, cancel);
    for response in reads.into_iter().chain(writes).chain([cancel]) {
        response.problem(503);
        let seconds: u32 = response
            .header("retry-after")
            .unwrap()
            .parse()
            .expect("it says when, in seconds");
        assert!((1..=60).contains(&seconds));
    }
    assert!(
        started.elapsed() < REJECTION_TIMEOUT,
        "it took {:?}",
        started.elapsed()
    );
}

/// Also asserts that the order is stored once.
async fn place_with_retries(pair: &Pair, customer: Uuid, key: &str) -> Value {
    let order = eventually(WAIT_TIMEOUT, "orders are taken again", async || {
        let response = post(&pair.orders[0], customer, key).await;
        if response.status == 201 {
            Ok(response.json())
        } else {
            Err(response)
        }
    })
    .await;
    let count = "SELECT count(*) FROM orders WHERE customer_id = $1";
    let count: i64 = sqlx::query_scalar(count)
        .bind(customer)
        .fetch_one(&pair.orders_db)
        .await
        .unwrap();
    assert_eq!(count, 1);
    order
}

/// After SIGTERM each service stops within its grace period, even if a server does not respond.
async fn assert_graceful_shutdown(pair: &Pair) {
    for service in pair.orders.iter().chain(&pair.payments) {
        let status = service.terminate(SHUTDOWN_GRACE).await.unwrap();
        assert_eq!(status.code(), Some(0), "{}", service.log_tail());
    }
}

async fn await_paid(pair: &Pair, order: &Value) {
    pair.await_status(order["id"].as_str().unwrap().parse().unwrap(), "paid")
        .await;
}

#[tokio::test]
#[ignore = "long drill"]
async fn without_a_database_clients_get_503_until_it_returns() {
    let pair = Pair::builder().own_servers().start().await;
    let customer = Uuid::new_v4();
    let key = "while-it-is-stopped";

    pair.postgres().stop().await.unwrap();
    assert_unavailable(&pair, customer, key).await;
    await_unhealthy(&pair.orders[0], "database").await;
    await_unhealthy(&pair.payments[0], "database").await;
    pair.postgres().restart().await.unwrap();
    let order = place_with_retries(&pair, customer, key).await;
    await_paid(&pair, &order).await;
    await_healthy(&pair).await;

    // A frozen database is an outage too.
    let customer = Uuid::new_v4();
    let key = "while-it-is-frozen";
    pair.postgres().freeze().await.unwrap();
    assert_unavailable(&pair, customer, key).await;
    await_unhealthy(&pair.orders[0], "database").await;
    pair.postgres().thaw().await.unwrap();
    let order = place_with_retries(&pair, customer, key).await;
    await_paid(&pair, &order).await;
    await_healthy(&pair).await;

    pair.postgres().freeze().await.unwrap();
    assert_graceful_shutdown(&pair).await;
}

#[tokio::test]
#[ignore = "long drill"]
async fn orders_placed_without_a_broker_are_paid_when_it_returns() {
    let pair = Pair::builder().own_servers().start().await;
    pair.nats.kill().await.unwrap();
    await_unhealthy(&pair.orders[0], "broker").await;
    await_unhealthy(&pair.payments[0], "broker").await;

    let mut orders = Vec::new();
    for _ in 0..10 {
        orders.push(place_at_first_try(&pair).await);
    }
    assert_eq!(pair.order(orders[0].id).await.status, "pending");
    let missing = get(pair.payments[0].url(&format!("/payments?order_id={}", orders[0].id))).await;
    missing.problem(404);

    pair.nats.restart().await.unwrap();
    for order in orders {
        pair.await_status(order.id, "paid").await;
    }
    await_healthy(&pair).await;

    pair.nats.freeze().await.unwrap();
    assert_graceful_shutdown(&pair).await;
}

#[tokio::test]
#[ignore = "long drill"]
async fn a_service_started_without_a_database_returns_503_until_it_comes() {
    let pair = Pair::builder().own_servers().start().await;
    let customer = Uuid::new_v4();
    for service in [&pair.orders[0], &pair.payments[0]] {
        service.kill().await.unwrap();
    }
    pair.postgres().stop().await.unwrap();
    for service in [&pair.orders[0], &pair.payments[0]] {
        service.restart().await.unwrap();
        await_unhealthy(service, "start").await;
    }
    assert_unavailable(&pair, customer, "a-key").await;
    pair.postgres().restart().await.unwrap();
    await_healthy(&pair).await;
    assert_eq!(post(&pair.orders[0], customer, "a-key").await.status, 201);
}

#[tokio::test]
async fn requests_that_pile_up_do_not_keep_the_relay_from_the_database() {
    let pair = Pair::builder()
        .setting("DATABASE_POOL", "20")
        .order_setting("GROUP_COMMIT", "off")
        .start()
        .await;
    let paid = pair.place(100, "EUR").await;
    pair.await_status(paid.id, "paid").await;

    let lock = stall_new_orders(&pair.orders_db).await;
    let requests: Vec<_> = (0..100)
        .map(|n| {
            let request = http_client()
                .post(pair.orders[0].url("/orders"))
                .header("idempotency-key", n.to_string());
            tokio::spawn(send(request.json(&order_of(Uuid::new_v4()))))
        })
        .collect();
    let connections_in_wait = async || -> i64 {
        let waiting = "SELECT count(*) FROM pg_stat_activity
                       WHERE datname = current_database() AND wait_event_type = 'Lock'";
        query_value(&pair.orders_db, waiting).await
    };
    let what = "requests hold all the connections that they may";
    await_eq(what, CONNECTIONS_FOR_WRITES, connections_in_wait).await;

    // The relay needs nothing that the requests wait for.
    let append = "SELECT outbox_append('order', gen_random_uuid(), 1, 'OrderPaid', '{}')";
    let append = sqlx::query_scalar(append).fetch_one(&pair.orders_db);
    let event: Uuid = append.await.unwrap();
    await_rows(
        &pair.payments_db,
        &format!("SELECT count(*) FROM processed_events WHERE event_id = '{event}'"),
        &["1"],
    )
    .await;
    assert_eq!(
        connections_in_wait().await,
        CONNECTIONS_FOR_WRITES,
        "they do still"
    );
    lock.rollback().await.unwrap();
    for request in requests {
        let status = request.await.unwrap().status;
        assert!([201, 503].contains(&status), "{status}");
    }
}

/// A request is shed after two seconds in the queue, and waits at the barrier for three, so a slow
/// database looks just like the fault. In tier 1, the library tests that only eight transactions wait.
#[tokio::test]
#[ignore = "needs a database that does not pause"]
async fn cancellations_that_wait_at_the_write_barrier_leave_room_for_new_orders() {
    // Two connections for writes, so 32 writes in flight.
    let (service, database) =
        start_without_broker("order-service", &[("DATABASE_POOL", "5")]).await;
    let order = post(&service, Uuid::new_v4(), "before").await.json();
    // The database looks as it does after a restart, and the 30 seconds without a broker never end.
    let restart = "UPDATE outbox_reconciled_epoch
                   SET epoch = 'before', compared_epoch = 'before', waiting_since = 'infinity'";
    let mut db = PgConnection::connect(&database).await.unwrap();
    run(&mut db, restart).await;

    let http = http_client();
    let url = service.url(&format!("/orders/{}/cancel", order["id"].as_str().unwrap()));
    let mut cancellations = JoinSet::new();
    let mut responses = Vec::new();
    // Eight cancellations may wait at the barrier, so the first response to nine shows that they do.
    // The next 100 then need no database. If all came at once, a pause of the database would be
    // enough to overload the service.
    for burst in [9, 100] {
        for _ in 0..burst {
            cancellations.spawn(send(http.post(&url)));
        }
        responses.push(cancellations.join_next().await.unwrap().unwrap());
    }
    let response = post(&service, Uuid::new_v4(), "meanwhile").await;
    assert_eq!(response.status, 201, "{response:?}");

    // No cancellation was shed as overload, so the service had room all the time.
    responses.extend(cancellations.join_all().await);
    for response in responses {
        response.problem(503);
        assert!(response.body.contains("recovering"), "{response:?}");
    }
}

#[tokio::test]
async fn reads_are_served_while_writes_hold_all_their_connections() {
    let (service, database) =
        start_without_broker("order-service", &[("GROUP_COMMIT", "off")]).await;
    let order = post(&service, Uuid::new_v4(), "before").await.json();
    let db = PgPool::connect(&database).await.unwrap();
    let lock = stall_new_orders(&db).await;
    let service = Arc::new(service);
    let writes: Vec<_> = (0..50)
        .map(|n| {
            let service = Arc::clone(&service);
            tokio::spawn(async move { post(&service, Uuid::new_v4(), &n.to_string()).await })
        })
        .collect();
    let waiting = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND wait_event = 'advisory'";
    await_rows(&db, waiting, &[&CONNECTIONS_FOR_WRITES.to_string()]).await;
    // A read that needed one of these connections would time out with 503.
    let path = format!("/orders/{}", order["id"].as_str().unwrap());
    for path in ["/orders", &path].repeat(10) {
        let response = get(service.url(path)).await;
        assert_eq!(response.status, 200, "{response:?}");
    }
    lock.rollback().await.unwrap();
    for write in writes {
        let status = write.await.unwrap().status;
        assert!([201, 503].contains(&status), "{status}");
    }
}

/// These clients disconnect before the 503 that would fail readiness.
#[tokio::test]
#[ignore = "long drill"]
async fn clients_that_give_up_on_a_locked_table_fail_readiness() {
    let (service, database) = start_without_broker("order-service", &[]).await;
    let mut db = PgConnection::connect(&database).await.unwrap();
    let mut lock = db.begin().await.unwrap();
    run(&mut *lock, "LOCK TABLE orders").await;
    let request = post_order(&service, &order_of(Uuid::new_v4()));
    let impatient = request.timeout(Duration::from_secs(2)).send().await;
    assert!(impatient.is_err_and(|error| error.is_timeout()));
    await_unhealthy(&service, "requests").await;
    lock.rollback().await.unwrap();
    await_admin(&service, "/health/status", |health| {
        health.json()["reasons"]["requests"].is_null()
    })
    .await;
}

#[tokio::test]
async fn an_overloaded_service_sheds_requests_and_stores_exactly_the_accepted_orders() {
    // Two connections for writes, so 32 writes in flight.
    let (service, database) =
        start_without_broker("order-service", &[("DATABASE_POOL", "5")]).await;
    let mut db = PgConnection::connect(&database).await.unwrap();
    let mut lock = db.begin().await.unwrap();
    run(&mut *lock, "LOCK TABLE orders").await;
    let mut requests: JoinSet<Response> = (0..100)
        .map(|_| send(post_order(&service, &order_of(Uuid::new_v4()))))
        .collect();
    let mut responses = vec![requests.join_next().await.unwrap().unwrap()];
    lock.rollback().await.unwrap();
    responses.extend(requests.join_all().await);

    let (accepted, rejected): (Vec<_>, Vec<_>) = responses
        .into_iter()
        .partition(|response| response.status == 201);
    assert!(
        rejected
            .iter()
            .all(|response| response.status == 503 && response.header("retry-after").is_some())
    );
    assert!(
        rejected
            .iter()
            .any(|response| response.json()["detail"] == "the service is overloaded; retry later")
    );
    let lines = async || service.log().matches("Overloaded").count();
    await_eq("one line names the cause", 1, lines).await;
    let mut accepted: Vec<Uuid> = accepted
        .iter()
        .map(|order| order.json()["id"].as_str().unwrap().parse().unwrap())
        .collect();
    accepted.sort();
    let sql = "SELECT id FROM orders JOIN outbox_events ON aggregate_id = id::text ORDER BY id";
    assert_eq!(query_values::<Uuid>(&mut db, sql).await, accepted);
    assert!(!accepted.is_empty());
}
