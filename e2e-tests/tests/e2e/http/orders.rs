//! Orders over HTTP: placed, read, listed and cancelled.

use std::collections::BTreeSet;
use std::time::Duration;

use e2e_tests::Pair;
use futures::future::join_all;
use reqwest::Method;
use serde_json::{Value, json};
use test_support::requests::send_repeating_503;
use test_support::sql::{query_value, run_with};
use test_support::things::run;
use test_support::{Postgres, await_count, await_eq, await_rows, eventually, http_client};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;
use tokio::io::AsyncWriteExt;
use uuid::Uuid;

use crate::support::WAIT_TIMEOUT;
use crate::support::http::{
    Response, SharedService, connect, new_key, order_of, raw_post, send, send_raw,
};
use crate::support::orders::place_orders;

fn id_of(order: &Value) -> &str {
    order["id"].as_str().expect("an order has an id")
}

fn ids_of(orders: &Value) -> Vec<&str> {
    orders["items"]
        .as_array()
        .expect("a list has items")
        .iter()
        .map(id_of)
        .collect()
}

fn time_of(order: &Value, field: &str) -> OffsetDateTime {
    let text = order[field].as_str().expect("a time is a text");
    OffsetDateTime::parse(text, &Rfc3339).expect("times are written as RFC 3339 has them")
}

async fn get(orders: &SharedService, path: &str) -> Value {
    let response = send_repeating_503(orders.get(path)).await;
    assert_eq!(response.status, 200, "{path} returned {response:?}");
    response.json()
}

async fn cancel(orders: &SharedService, id: &str) -> Response {
    send_repeating_503(orders.post(&format!("/orders/{id}/cancel"))).await
}

#[tokio::test]
async fn a_placed_order_is_returned_in_full_and_found_at_its_location() {
    let orders = SharedService::order_service().await;
    let body = order_of(Uuid::new_v4());
    let response = send_repeating_503(orders.post_order().json(&body)).await;
    assert_eq!(response.status, 201, "{response:?}");
    assert_eq!(response.header("content-type"), Some("application/json"));
    assert_eq!(response.header("idempotency-replayed"), None);

    let order = response.json();
    let fields: BTreeSet<&str> = order
        .as_object()
        .expect("an order is an object")
        .keys()
        .map(|key| &**key)
        .collect();
    let expected = [
        "created_at",
        "customer_id",
        "id",
        "status",
        "total",
        "updated_at",
        "version",
    ];
    assert_eq!(fields, BTreeSet::from(expected));
    assert_eq!(
        (&order["customer_id"], &order["total"]),
        (
            &body["customer_id"],
            &json!({"amount": 12500, "currency": "EUR"})
        )
    );
    assert_eq!(
        (&order["status"], &order["version"]),
        (&json!("pending"), &json!(1))
    );
    let age = OffsetDateTime::now_utc() - time_of(&order, "created_at");
    assert!(age.abs() < WAIT_TIMEOUT, "{order}");
    assert_eq!(order["created_at"], order["updated_at"]);

    let location = response
        .header("location")
        .expect("what is created has a location");
    assert_eq!(location, format!("/orders/{}", id_of(&order)));
    assert_eq!(get(&orders, location).await, order);
}

#[tokio::test]
async fn an_order_and_its_event_are_written_together() {
    let orders = SharedService::order_service().await;
    let body = order_of(Uuid::new_v4());
    let key = Uuid::new_v4().to_string();
    let request = orders.post("/orders").header("idempotency-key", &key);
    let order = send_repeating_503(request.json(&body)).await.json();
    let event = sqlx::query_as::<_, (String, i64, String, i32, Value, bool)>(
        "SELECT e.event_type, e.aggregate_sequence, e.aggregate_type, e.event_version, e.payload, d.published_at IS NULL
         FROM outbox_events e JOIN outbox_deliveries d USING (event_id) WHERE e.aggregate_id = $1::text",
    );
    let events = event
        .bind(id_of(&order))
        .fetch_all(&mut orders.db().await)
        .await
        .unwrap();
    let mut payload = body;
    payload["order_id"] = order["id"].clone();
    payload["total"] = json!({"amount": 12500, "currency": "EUR"});
    payload["idempotency_key"] = key.into();
    assert_eq!(
        events,
        [(
            "OrderCreated".to_owned(),
            1,
            "order".to_owned(),
            1,
            payload,
            true
        )]
    );
}

#[tokio::test]
async fn an_unknown_path_or_id_is_not_found() {
    let orders = SharedService::order_service().await;
    let unknown = Uuid::new_v4();
    for path in [
        "/",
        "/order",
        "/orders/",
        "/ORDERS",
        "/health/status",
        "/metrics",
        "/orders/a/b/c",
    ] {
        send(orders.get(path)).await.problem(404);
    }
    let not_ids = [
        "",
        "1",
        "order",
        "null",
        "..",
        "%00",
        "%ff",
        "%zz",
        "%",
        "%2e%2e%2f",
        "%F0%9F%92%B6",
        "'--",
        "*",
    ];
    for id in not_ids
        .into_iter()
        .map(str::to_owned)
        .chain([unknown.to_string(), "0".repeat(5000)])
    {
        for (method, path) in [
            ("GET", format!("/orders/{id}")),
            ("POST", format!("/orders/{id}/cancel")),
        ] {
            let request =
                format!("{method} {path} HTTP/1.1\r\nhost: test\r\nconnection: close\r\n\r\n");
            let response = send_raw(orders.address(), request.as_bytes()).await;
            assert_eq!(response.status, 404, "{path} returned {response:?}");
            response.problem(404);
        }
    }
}

#[tokio::test]
async fn an_unsupported_method_is_refused_with_the_allowed_ones() {
    let orders = SharedService::order_service().await;
    let id = Uuid::new_v4();
    let order = format!("/orders/{id}");
    let cancel = format!("/orders/{id}/cancel");
    for (path, allowed) in [
        ("/orders", "GET,HEAD,POST"),
        (&order, "GET,HEAD"),
        (&cancel, "POST"),
    ] {
        for method in ["GET", "POST", "PUT", "PATCH", "DELETE", "OPTIONS", "PURGE"] {
            if allowed.contains(method) {
                continue;
            }
            let method = Method::from_bytes(method.as_bytes()).unwrap();
            let response = send(orders.request(method, path)).await;
            response.problem(405);
            let mut allow: Vec<&str> = response
                .header("allow")
                .expect("a 405 says what is allowed")
                .split(',')
                .collect();
            allow.sort_unstable();
            assert_eq!(allow.join(","), allowed, "{path}");
        }
    }
}

#[tokio::test]
async fn every_event_carries_its_requests_correlation_id_and_trace() {
    let orders = SharedService::order_service().await;
    let trace = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";
    let place = orders
        .post_order()
        .header("x-request-id", "placing")
        .header("traceparent", trace);
    let order = send_repeating_503(place.json(&order_of(Uuid::new_v4())))
        .await
        .json();
    let cancel = orders.post(&format!("/orders/{}/cancel", id_of(&order)));
    let response = send_repeating_503(cancel.header("traceparent", "not a trace")).await;
    let generated = response.header("x-request-id").expect("one is generated");

    let headers = "SELECT headers FROM outbox_events WHERE aggregate_id = $1::text ORDER BY aggregate_sequence";
    let headers = sqlx::query_scalar::<_, Value>(headers).bind(id_of(&order));
    let headers = headers.fetch_all(&mut orders.db().await).await.unwrap();
    let expected = [
        json!({"correlationid": "placing", "traceparent": trace}),
        json!({"correlationid": generated}),
    ];
    assert_eq!(headers, expected);
}

#[tokio::test]
async fn orders_are_listed_newest_first_and_by_customer_and_status() {
    let orders = SharedService::order_service().await;
    let customer = Uuid::new_v4();
    let other = Uuid::new_v4();
    let mut placed = Vec::new();
    for _ in 0..3 {
        placed.push(orders.place(&order_of(customer)).await);
        orders.place(&order_of(other)).await;
    }
    let newest_first: Vec<&str> = placed.iter().rev().map(id_of).collect();
    let list = get(&orders, &format!("/orders?customer_id={customer}")).await;
    assert_eq!(
        list["items"].as_array().unwrap(),
        &placed.iter().rev().cloned().collect::<Vec<_>>()
    );
    assert_eq!(list["next"], Value::Null);
    assert_eq!(
        list.as_object().unwrap().len(),
        2,
        "a list is its items and the next cursor: {list}"
    );

    assert_eq!(cancel(&orders, newest_first[1]).await.status, 200);
    let by_status = async |status: &str| {
        get(
            &orders,
            &format!("/orders?status={status}&customer_id={customer}"),
        )
        .await
    };
    assert_eq!(ids_of(&by_status("cancelled").await), [newest_first[1]]);
    assert_eq!(
        ids_of(&by_status("pending").await),
        [newest_first[0], newest_first[2]]
    );
    for status in ["paid", "declined", "refunded"] {
        assert!(ids_of(&by_status(status).await).is_empty());
    }

    for path in ["/orders?limit=100", "/orders?status=cancelled"] {
        let list = get(&orders, path).await;
        let items = list["items"].as_array().unwrap();
        assert!(
            !items.is_empty()
                && items
                    .iter()
                    .rev()
                    .is_sorted_by_key(|order| time_of(order, "created_at"))
        );
    }
    let cancelled = get(&orders, "/orders?status=cancelled&limit=100").await;
    assert!(ids_of(&cancelled).contains(&newest_first[1]));
    assert!(
        cancelled["items"]
            .as_array()
            .unwrap()
            .iter()
            .all(|order| order["status"] == "cancelled")
    );

    let unknown = get(&orders, &format!("/orders?customer_id={}", Uuid::new_v4())).await;
    assert_eq!(unknown, json!({"items": [], "next": null}));
}

/// Follows the cursors from the first page to the last. `between` runs before each page.
async fn pages(
    orders: &SharedService,
    filter: &str,
    mut between: impl AsyncFnMut(),
) -> Vec<Vec<String>> {
    let mut pages = Vec::new();
    let mut after = String::new();
    loop {
        between().await;
        let page = get(orders, &format!("/orders?{filter}{after}")).await;
        pages.push(ids_of(&page).into_iter().map(str::to_owned).collect());
        match page["next"].as_str() {
            Some(next) => after = format!("&after={next}"),
            None => return pages,
        }
    }
}

#[tokio::test]
async fn every_order_is_on_one_page_while_new_ones_arrive() {
    let orders = SharedService::order_service().await;
    let customer = Uuid::new_v4();
    let mut placed = Vec::new();
    for _ in 0..17 {
        placed.push(id_of(&orders.place(&order_of(customer)).await).to_owned());
    }
    placed.reverse();
    let arrive = async || {
        join_all((0..3).map(|_| async { orders.place(&order_of(customer)).await })).await;
    };
    let seen = pages(&orders, &format!("customer_id={customer}&limit=5"), arrive).await;
    let sizes: Vec<usize> = seen.iter().map(Vec::len).collect();
    assert_eq!(
        sizes,
        [5, 5, 5, 5],
        "three that came before the first page, and the seventeen"
    );
    assert_eq!(seen.concat()[3..], placed[..]);
    let arrived = get(
        &orders,
        &format!("/orders?customer_id={customer}&limit=100"),
    )
    .await;
    assert_eq!(ids_of(&arrived).len(), 17 + 3 * 4);
}

#[tokio::test]
async fn orders_of_the_same_instant_are_on_one_page_each() {
    let orders = SharedService::order_service().await;
    let customer = Uuid::new_v4();
    let insert = "INSERT INTO orders (id, customer_id, status, amount, currency, version, created_at)
                  SELECT gen_random_uuid(), $1, 'paid', 1, 'EUR', 1, '2001-01-01' FROM generate_series(1, 7)
                  WHERE set_config('orders.allow_change_without_event', 'on', true) = 'on'
                  RETURNING id::text";
    let query = sqlx::query_scalar::<_, String>(insert).bind(customer);
    let mut inserted = query.fetch_all(&mut orders.db().await).await.unwrap();
    inserted.sort_unstable_by(|one, other| other.cmp(one));
    for filter in [
        format!("customer_id={customer}"),
        format!("customer_id={customer}&status=paid"),
    ] {
        let seen = pages(&orders, &format!("{filter}&limit=2"), async || {}).await;
        assert_eq!(seen.concat(), inserted);
    }
    // They are the oldest of all, and so the last of every list.
    for filter in ["limit=100", "status=paid&limit=2"] {
        let seen = pages(&orders, filter, async || {}).await.concat();
        assert_eq!(seen[seen.len() - 7..], inserted);
        assert_eq!(
            seen.iter().collect::<BTreeSet<_>>().len(),
            seen.len(),
            "none comes twice"
        );
    }
}

#[tokio::test]
async fn a_page_holds_the_limit_and_a_cursor_only_if_more_orders_follow() {
    let orders = SharedService::order_service().await;
    let customer = Uuid::new_v4();
    let requests = (0..21).map(|_| orders.post_order().json(&order_of(customer)));
    for response in join_all(requests.map(send_repeating_503)).await {
        assert_eq!(response.status, 201, "{response:?}");
    }
    for (limit, size, is_last) in [
        ("", 20, false),
        ("&limit=1", 1, false),
        ("&limit=20", 20, false),
        ("&limit=21", 21, true),
        ("&limit=100", 21, true),
    ] {
        let page = get(&orders, &format!("/orders?customer_id={customer}{limit}")).await;
        assert_eq!(
            (ids_of(&page).len(), page["next"].is_null()),
            (size, is_last),
            "{limit}"
        );
    }
}

/// PostgreSQL may keep one plan for all filters once it has run a statement five times.
#[tokio::test]
async fn no_filter_of_the_list_reads_the_whole_table() {
    const ORDERS: i64 = 5_000;
    let pair = Pair::start().await;
    let fill = format!(
        "SET LOCAL orders.allow_change_without_event = on;
         INSERT INTO orders (id, customer_id, status, amount, currency, version)
         SELECT gen_random_uuid(), gen_random_uuid(), 'paid', 1, 'EUR', 2 FROM generate_series(1, {ORDERS});
         ANALYZE orders"
    );
    run(&pair.orders_db, &fill).await;
    let service = &pair.orders[0];

    let customer = format!("&customer_id={}", Uuid::nil());
    for filter in ["", "&status=pending", &customer].repeat(30) {
        let url = service.url(&format!("/orders?limit=1{filter}"));
        let response = send_repeating_503(http_client().get(url)).await;
        assert_eq!(response.status, 200);
    }

    let read = rows_read(&pair, "seq_tup_read + idx_tup_fetch").await;
    assert!((1..ORDERS).contains(&read), "{read} rows were read");
}

/// With the statistics of a small table, PostgreSQL would plan to read all of it for each lookup, and
/// would keep that plan however large a burst makes the table.
#[tokio::test]
async fn autovacuum_lets_no_lookup_read_a_whole_table() {
    let postgres = Postgres::start_with(&["autovacuum_naptime=1"]).await;
    let postgres = postgres.unwrap();
    let orders = postgres.create_database("orders").await.unwrap();
    let payments = postgres.create_database("payments").await.unwrap();
    let pair = Pair::builder().databases(&orders, &payments).start().await;
    for id in place_orders(&pair, 60).await {
        pair.await_status(id, "paid").await;
    }
    for db in [&pair.orders_db, &pair.payments_db] {
        // After the second table, autovacuum has made a whole visit since the orders.
        for table in ["first_visit", "second_visit"] {
            let fill = format!("CREATE TABLE {table} AS SELECT generate_series(1, 60)");
            run(db, &fill).await;
            let visits = format!(
                "SELECT autoanalyze_count FROM pg_stat_user_tables WHERE relname = '{table}'"
            );
            await_count(db, &visits, 1).await;
        }
        let seen = "SELECT count(*) FROM pg_class
                    WHERE relname IN ('orders', 'idempotency_keys', 'payments') AND reltuples >= 0";
        await_count(db, seen, 0).await;
    }

    for id in place_orders(&pair, 20).await {
        pair.await_status(id, "paid").await;
    }

    assert_eq!(rows_read(&pair, "seq_tup_read").await, 0);
}

#[tokio::test]
async fn a_rule_of_a_team_runs_with_the_planner_settings_of_its_role() {
    let pair = Pair::start().await;
    let note_settings = "
        CREATE TABLE seen (seqscan text);
        CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql AS
            $$ BEGIN INSERT INTO seen VALUES (current_setting('enable_seqscan')); RETURN NULL; END $$;
        CREATE TRIGGER note AFTER INSERT OR UPDATE ON orders FOR EACH ROW EXECUTE FUNCTION note()";
    run(&pair.orders_db, note_settings).await;

    pair.place(100, "EUR").await;

    await_rows(&pair.orders_db, "TABLE seen", &["on", "on"]).await;
}

/// Stops order-service, and returns these `counters` of `pg_stat_user_tables` for `orders`.
async fn rows_read(pair: &Pair, counters: &str) -> i64 {
    // A connection reports its statistics at the latest when it ends.
    pair.orders[0].terminate(WAIT_TIMEOUT).await.unwrap();
    let connections = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND application_name = 'order-service'";
    await_count(&pair.orders_db, connections, 0).await;
    let read =
        format!("SELECT ({counters})::bigint FROM pg_stat_user_tables WHERE relname = 'orders'");
    query_value(&pair.orders_db, &read).await
}

#[tokio::test]
async fn an_invalid_query_is_refused() {
    let orders = SharedService::order_service().await;
    let unknown = Uuid::new_v4();
    let after_unknown = format!("after={unknown}");
    for query in [
        "limit=0",
        "limit=-1",
        "limit=101",
        "limit=1.5",
        "limit=1e1",
        "limit=",
        "limit=ten",
        "limit=9223372036854775808",
        "limit=5&limit=6",
        "status=",
        "status=PAID",
        "status=bogus",
        "status=paid&status=pending",
        "status=%00",
        "customer_id=",
        "customer_id=1",
        "customer_id=%00",
        "customer_id=%ff",
        "after=",
        "after=1",
        "after=%F0%9F%92%B6",
        &after_unknown,
        // Without the filter that it means, this would list everybody's orders.
        "customer=1",
        "Status=paid",
        "status=paid&page=2",
        "=",
    ] {
        let request =
            format!("GET /orders?{query} HTTP/1.1\r\nhost: test\r\nconnection: close\r\n\r\n");
        let response = send_raw(orders.address(), request.as_bytes()).await;
        assert_eq!(response.status, 400, "{query} returned {response:?}");
        response.problem(400);
    }
}

#[tokio::test]
async fn a_resource_without_parameters_refuses_every_parameter() {
    let orders = SharedService::order_service().await;
    let customer = Uuid::new_v4();
    let order = orders.place(&order_of(customer)).await;
    let path = format!("/orders/{}", id_of(&order));
    for request in [
        orders.get(&format!("{path}?fields=status")),
        orders.post(&format!("{path}/cancel?dry_run=true")),
        orders
            .post("/orders?dry_run=true")
            .headers(new_key())
            .json(&order_of(customer)),
    ] {
        let problem = send(request).await.problem(400);
        assert!(
            problem["detail"]
                .as_str()
                .unwrap()
                .contains("unknown field"),
            "{problem}"
        );
    }
    assert_eq!(
        get(&orders, &format!("{path}?")).await,
        order,
        "nothing has changed"
    );
    assert_eq!(orders.orders_and_events_of(customer).await, (1, 1));
}

#[tokio::test]
async fn many_simultaneous_cancellations_cancel_an_order_once() {
    let orders = SharedService::order_service().await;
    let placed = orders.place(&order_of(Uuid::new_v4())).await;
    let id = id_of(&placed);
    let requests = (0..20).map(|_| orders.post(&format!("/orders/{id}/cancel")));
    let responses = join_all(requests.map(send_repeating_503)).await;
    let again = cancel(&orders, id).await.json();
    assert_eq!(
        (&again["status"], &again["version"]),
        (&json!("cancelled"), &json!(2))
    );
    assert!(time_of(&again, "updated_at") > time_of(&placed, "updated_at"));
    assert_eq!(again["created_at"], placed["created_at"]);
    for response in responses {
        assert_eq!((response.status, response.json()), (200, again.clone()));
    }
    assert_eq!(get(&orders, &format!("/orders/{id}")).await, again);
    let events = "SELECT event_type FROM outbox_events WHERE aggregate_id = $1::text ORDER BY aggregate_sequence";
    let events = sqlx::query_scalar::<_, String>(events)
        .bind(id)
        .fetch_all(&mut orders.db().await)
        .await
        .unwrap();
    assert_eq!(events, ["OrderCreated", "OrderCancelled"]);
}

#[tokio::test]
async fn the_state_of_its_payment_decides_if_an_order_can_be_cancelled() {
    let pair = Pair::start().await;
    let cancel = async |id: Uuid| {
        send(test_support::http_client().post(pair.orders[0].url(&format!("/orders/{id}/cancel"))))
            .await
    };
    let paid = pair.place(12500, "EUR").await;
    let declined = pair.place(12513, "EUR").await;
    pair.await_status(declined.id, "declined").await;
    cancel(declined.id).await.problem(409);
    let after = pair.order(declined.id).await;
    assert_eq!(
        (after.status.as_str(), after.version),
        ("declined", 2),
        "a refusal changes nothing"
    );

    let before = pair.await_status(paid.id, "paid").await;
    assert_eq!(before.version, 2);
    assert_eq!(cancel(paid.id).await.json()["version"], 3);
    let refunded = pair.await_status(paid.id, "refunded").await;
    assert_eq!(refunded.version, 4);
    let again = cancel(paid.id).await;
    assert_eq!(
        (
            again.status,
            again.json()["status"].clone(),
            again.json()["version"].clone()
        ),
        (200, json!("refunded"), json!(4))
    );
}

#[tokio::test]
async fn a_request_without_a_waiting_client_is_written_at_most_once() {
    let orders = SharedService::order_service().await;
    for n in 0..20 {
        let customer = Uuid::new_v4();
        let key = Uuid::new_v4().to_string();
        let body = order_of(customer).to_string();
        let mut stream = connect(orders.address()).await;
        stream
            .write_all(&raw_post(
                body.as_bytes(),
                &format!("idempotency-key: {key}\r\n"),
            ))
            .await
            .unwrap();
        // Some hang up at once, some while the order is being written.
        tokio::time::sleep(Duration::from_micros(n * 500)).await;
        drop(stream);

        let written = orders.orders_and_events_of(customer).await;
        assert!(
            written == (0, 0) || written == (1, 1),
            "half a write: {written:?}"
        );
        // Either way, a retry yields exactly one order.
        let again = send_repeating_503(
            orders
                .post("/orders")
                .header("idempotency-key", &key)
                .json(&order_of(customer)),
        )
        .await;
        assert_eq!(again.status, 201, "{again:?}");
        assert_eq!(orders.orders_and_events_of(customer).await, (1, 1));
    }
}

#[tokio::test]
async fn a_write_completes_after_its_client_disconnects() {
    let orders = SharedService::order_service().await;
    let order = orders.place(&order_of(Uuid::new_v4())).await;
    let id = id_of(&order);
    // While this lock is held, the cancellation waits in the middle of its transaction.
    let mut db = orders.db().await;
    let mut tx = sqlx::Connection::begin(&mut db).await.unwrap();
    run_with(
        &mut *tx,
        "SELECT FROM orders WHERE id = $1::uuid FOR UPDATE",
        id,
    )
    .await;
    let mut stream = connect(orders.address()).await;
    let request = format!("POST /orders/{id}/cancel HTTP/1.1\r\nhost: test\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    // Other tests' requests wait for locks in this database too.
    let holder: i32 = query_value(&mut *tx, "SELECT pg_backend_pid()").await;
    let waiting = format!(
        "SELECT FROM pg_stat_activity WHERE datname = current_database() AND {holder} = ANY (pg_blocking_pids(pid))"
    );
    eventually(WAIT_TIMEOUT, "the cancellation waits", async || {
        let waiting = sqlx::query(sqlx::AssertSqlSafe(&*waiting));
        waiting.fetch_one(&mut orders.db().await).await
    })
    .await;
    drop(stream);
    tx.commit().await.unwrap();
    await_eq(
        "the order is cancelled all the same",
        "cancelled",
        async || get(&orders, &format!("/orders/{id}")).await["status"].take(),
    )
    .await;
}
