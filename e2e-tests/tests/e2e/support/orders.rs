//! Orders of a pair and their events.

use async_nats::HeaderMap;
use e2e_tests::{Order, Pair};
use futures::{StreamExt, stream};
use serde_json::{Value, json};
use sqlx::{PgPool, PgTransaction};
use test_support::things::run;
use test_support::{await_rows, http_client};
use uuid::Uuid;

use super::http::{new_key, order_of, send};

pub async fn paid(pair: &Pair) -> Order {
    let order = pair.place(100, "EUR").await;
    pair.await_status(order.id, "paid").await
}

pub async fn await_payment(pair: &Pair, order: Uuid, status: &str) {
    let sql = format!("SELECT status FROM payments WHERE order_id = '{order}'");
    await_rows(&pair.payments_db, &sql, &[status]).await;
}

/// Places an order, and fails on a 503, after which [`Pair::place`] would try again.
pub async fn place_at_first_try(pair: &Pair) -> Order {
    let request = http_client()
        .post(pair.orders[0].url("/orders"))
        .headers(new_key());
    let response = send(request.json(&order_of(Uuid::new_v4()))).await;
    assert_eq!(response.status, 201, "{response:?}");
    serde_json::from_str(&response.body).expect("the body is an order")
}

/// Places `count` orders, eight at a time, and returns their ids, the earliest request first.
pub async fn place_orders(pair: &Pair, count: usize) -> Vec<Uuid> {
    stream::repeat_with(|| pair.place_with_retries(100))
        .take(count)
        .buffered(8)
        .collect()
        .await
}

pub async fn event_of(pair: &Pair, order: Uuid, event_type: &str) -> Uuid {
    let query = sqlx::query_scalar(
        "SELECT event_id FROM outbox_events WHERE aggregate_id = $1::text AND event_type = $2",
    );
    query
        .bind(order)
        .bind(event_type)
        .fetch_one(&pair.orders_db)
        .await
        .unwrap()
}

pub async fn await_processed(pair: &Pair, event: Uuid) {
    await_rows(
        &pair.payments_db,
        &format!("SELECT count(*) FROM processed_events WHERE event_id = '{event}'"),
        &["1"],
    )
    .await;
}

/// Publishes a cancellation that order-service knows nothing of.
pub async fn publish_order_event(pair: &Pair, event: Uuid, order: Uuid, sequence: i64) {
    let payload = json!({"order_id": order});
    publish_event(pair, "OrderCancelled", event, order, sequence, payload).await;
}

/// Publishes an `OrderCreated` that order-service knows nothing of, as the first event of a new
/// aggregate. Returns its id.
pub async fn publish_order_created(pair: &Pair, order: Uuid, total: Value) -> Uuid {
    let event = Uuid::now_v7();
    let payload = json!({"order_id": order, "customer_id": Uuid::now_v7(), "total": total});
    publish_event(pair, "OrderCreated", event, Uuid::now_v7(), 1, payload).await;
    event
}

/// Publishes an event of an order, in version 1.
pub async fn publish_event(
    pair: &Pair,
    event_type: &str,
    event: Uuid,
    aggregate: Uuid,
    sequence: i64,
    payload: Value,
) {
    let mut headers = HeaderMap::new();
    for (name, value) in [
        ("ce-specversion", "1.0"),
        ("ce-id", &event.to_string()),
        ("ce-source", "/order-service"),
        ("ce-type", event_type),
        ("ce-subject", &aggregate.to_string()),
        ("ce-sequence", &sequence.to_string()),
        ("ce-aggregatetype", "order"),
        ("ce-dataschemaversion", "1"),
    ] {
        headers.insert(name, value);
    }
    let jetstream = pair.nats.jetstream().await.unwrap();
    let subject = format!("orders.{event_type}");
    let sent = jetstream
        .publish_with_headers(subject, headers, payload.to_string().into())
        .await
        .unwrap();
    sent.await.unwrap();
}

/// Makes each attempt to charge this amount fail before the gateway is called, as a bug in a
/// release would.
pub async fn refuse_charges_of(pair: &Pair, amount: i64) {
    let constraint =
        format!("ALTER TABLE charge_intents ADD CONSTRAINT refused CHECK (amount <> {amount})");
    run(&pair.payments_db, &constraint).await;
}

/// Undoes [`refuse_charges_of`].
pub async fn allow_charges(pair: &Pair) {
    run(
        &pair.payments_db,
        "ALTER TABLE charge_intents DROP CONSTRAINT refused",
    )
    .await;
}

/// Makes each insert of an order wait until the returned transaction ends, as a slow rule would. No
/// lock timeout ends that wait, so each such request keeps its connection.
pub async fn stall_new_orders(db: &PgPool) -> PgTransaction<'static> {
    let stall = "
        CREATE FUNCTION stall() RETURNS trigger LANGUAGE plpgsql SET lock_timeout = 0 AS $$
        BEGIN
            PERFORM pg_advisory_xact_lock_shared(1);
            RETURN NULL;
        END $$;
        CREATE TRIGGER stall AFTER INSERT ON orders FOR EACH ROW
        WHEN (NEW.amount > 1) EXECUTE FUNCTION stall() -- the readiness probe has the amount 1";
    run(db, stall).await;
    let lock = db.begin_with("BEGIN; SELECT pg_advisory_xact_lock(1)");
    lock.await.unwrap()
}
