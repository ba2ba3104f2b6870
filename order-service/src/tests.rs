//! The order's transitions, handlers and repairer, without a broker.

mod groups;

use std::assert_matches;
use std::time::Duration;

use outbox_core::testing::{TestInbox, appended, envelope};
use outbox_core::timeouts::Dispatcher;
use outbox_core::{BoxError, DomainEvent, Envelope, EventContext, Outbox, Repairer};
use serde_json::{Value, json};
use service_kit::http::Caller;
use sqlx::{AssertSqlSafe, PgPool};
use strum::VariantArray;
use test_support::contracts::assert_handlers;
// These are internals of test-support, which any release may change.
use test_support::rows::{columns_without_a_value, rows_of_own_tables, run};
use test_support::{await_rows, catalog::Contract, eventually, things::WAIT_TIMEOUT};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;
use uuid::Uuid;

use crate::commands::{OrderError, cancel_order, place_orders};
use crate::events::{Money, OrderCancelled, OrderCreated, PaymentMethod};
use crate::handler::{self, PaymentCaptured};
use crate::order::Status::{self, Cancelled, Declined, Paid, Pending, Refunded};
use crate::order::{Order, Placement, Request};
use crate::repair::{OrderRepairer, timeout_handlers};
use crate::{idempotency, store};

const KEY_RETENTION: Duration = Duration::from_secs(60 * 60);

/// A request with a key of its own.
fn request(amount: i64) -> Request {
    request_with_key(amount, &Uuid::now_v7().to_string())
}

fn request_with_key(amount: i64, key: &str) -> Request {
    request_of(Uuid::nil(), amount, "EUR", key)
}

fn request_of(customer: Uuid, amount: i64, currency: &str, key: &str) -> Request {
    let order = serde_json::from_value(body(customer, amount, currency)).unwrap();
    Request::new(order, key.to_owned(), EventContext::new("test"))
}

fn body(customer: Uuid, amount: i64, currency: &str) -> Value {
    json!({"customer_id": customer, "total": {"amount": amount, "currency": currency}})
}

/// The order of `request`, at a price that is not the one that the client has sent.
fn with_a_fee(request: &Request) -> Placement<'_> {
    let currency = "EUR".to_owned();
    request.at_price(Money {
        amount: 199,
        currency,
    })
}

/// Places the order in a transaction of its own. Returns `None` for a repeat.
async fn place(db: &PgPool, request: &Request) -> Option<Order> {
    let outbox = Outbox::new(db.clone());
    let orders = place_orders(&outbox, std::slice::from_ref(request)).await;
    orders.unwrap().swap_remove(0)
}

async fn database() -> PgPool {
    let migrations = sqlx::migrate!("../migrations/order-service");
    let migrate = async |db| Ok(service_kit::migrate(&db, &migrations).await?);
    let url = test_support::new_migrated_database(crate::SERVICE, migrate).await;
    PgPool::connect(&url.unwrap()).await.unwrap()
}

/// Returns the status to which a transition leads from `status`.
fn after<E>(status: Status, transition: impl Fn(&mut Order) -> Option<E>) -> Status {
    let mut order = Order {
        id: Uuid::nil(),
        customer_id: Uuid::nil(),
        status,
        total: with_a_fee(&request(1)).event.total,
        version: 1,
        created_at: OffsetDateTime::UNIX_EPOCH,
        updated_at: OffsetDateTime::UNIX_EPOCH,
    };
    let has_event = transition(&mut order).is_some();
    assert_eq!(has_event, order.status != status);
    assert_eq!(order.version, 1 + i64::from(has_event));
    order.status
}

#[test]
fn each_transition_has_one_version_and_one_event() {
    for &status in Status::VARIANTS {
        let results = [
            after(status, |order| order.pay(Uuid::nil())),
            after(status, |order| order.decline(Uuid::nil(), "no".into())),
            after(status, |order| order.cancel().unwrap_or(None)),
            after(status, |order| order.refund(Uuid::nil())),
        ];
        // Each row has one column for each of the transitions above.
        let expected = match status {
            Pending => [Paid, Declined, Cancelled, Pending],
            Paid => [Paid, Paid, Cancelled, Refunded],
            Declined => [Declined, Declined, Declined, Declined],
            Cancelled => [Cancelled, Cancelled, Cancelled, Refunded],
            Refunded => [Refunded, Refunded, Refunded, Refunded],
        };
        assert_eq!(results, expected, "from {status:?}");
    }
}

#[test]
fn the_handlers_fit_the_contract_of_payment_service() {
    assert_handlers(&handler::stream(), &crate::handlers());
}

#[tokio::test]
async fn two_payments_in_one_commit_pay_their_order_once() {
    let db = database().await;
    let outbox = Outbox::new(db.clone());
    let request = request(100);
    place(&db, &request).await.unwrap();

    let inbox = TestInbox::new(db.clone(), crate::handlers()).await.unwrap();
    let captured = PaymentCaptured {
        payment_id: Uuid::now_v7(),
        order_id: request.id,
    };
    // If the shared transaction is slow, each event gets its own, and may then time out on a lock.
    // So we repeat what has failed, as the broker and a running consumer would.
    eventually(WAIT_TIMEOUT, "no event has an error", async || {
        tokio::try_join!(
            inbox.deliver("one", 1, &captured),
            inbox.deliver("other", 1, &captured)
        )?;
        let errors = inbox.errors().await?;
        for error in &errors {
            assert!(error.contains("lock timeout"), "{error}");
        }
        inbox.retry_parked().await?;
        errors
            .is_empty()
            .ok_or(BoxError::from("an event is parked"))
    })
    .await;
    await_rows(&db, "SELECT count(*) FROM processed_events", &["2"]).await;
    cancel_order(&outbox, request.id, Caller::new(None), &request.context)
        .await
        .unwrap();

    let order = store::find(&db, request.id).await.unwrap().unwrap();
    assert_eq!((order.status, order.version), (Cancelled, 3));
    let events = sqlx::query_scalar::<_, String>(
        "SELECT event_type FROM outbox_events ORDER BY aggregate_sequence",
    );
    assert_eq!(
        events.fetch_all(&db).await.unwrap(),
        ["OrderCreated", "OrderPaid", "OrderCancelled"]
    );
}

/// Changes an order as a person with psql would.
async fn update_by_hand(db: &PgPool, id: Uuid, change: &str) -> sqlx::Result<()> {
    let update = AssertSqlSafe(format!("UPDATE orders SET {change} WHERE id = $1"));
    sqlx::query(update).bind(id).execute(db).await?;
    Ok(())
}

/// Does the same, but lifts the rule that each change has an event.
async fn correct_by_hand(db: &PgPool, id: Uuid, change: &str) {
    let correction = format!(
        "SET LOCAL orders.allow_change_without_event = on; UPDATE orders SET {change} WHERE id = '{id}'"
    );
    sqlx::raw_sql(AssertSqlSafe(correction))
        .execute(db)
        .await
        .unwrap();
}

#[tokio::test]
async fn a_command_that_forgets_its_event_cannot_commit() {
    let db = database().await;
    let outbox = Outbox::new(db.clone());
    let (placed, forgotten) = (request(100), request(100));
    place(&db, &placed).await.unwrap();

    let mut insert = outbox.begin_new(&forgotten.context).await.unwrap();
    let placements = [with_a_fee(&forgotten)];
    store::insert(&mut insert, &placements).await.unwrap();
    let insert = insert.commit().await;
    let mut cancel = outbox.begin(&placed.context).await.unwrap();
    let mut order = store::lock(&mut cancel, placed.id).await.unwrap().unwrap();
    order.cancel().unwrap();
    store::update(&mut cancel, &order).await.unwrap();

    for result in [insert, cancel.commit().await] {
        let error = format!("{:?}", result.unwrap_err());
        assert!(error.contains("has no event"), "{error}");
    }
    await_rows(&db, "SELECT status, version FROM orders", &["pending,1"]).await;
}

#[tokio::test]
async fn the_database_refuses_a_change_that_has_no_event() {
    let db = database().await;
    for (status, change) in [
        ("paid", "status = 'cancelled'"),
        ("paid", "status = 'refunded'"),
        ("declined", "status = 'paid'"),
        ("declined", "status = 'pending'"),
        ("pending", "amount = 50"),
        ("pending", "currency = 'USD'"),
    ] {
        let request = request(100);
        place(&db, &request).await.unwrap();
        correct_by_hand(
            &db,
            request.id,
            &format!("status = '{status}', version = 2"),
        )
        .await;

        let error = update_by_hand(&db, request.id, change).await.unwrap_err();

        for text in ["has no event", "order-service cancel"] {
            assert!(error.to_string().contains(text), "{change}: {error}");
        }
        for version in ["version + 1", "version - 1"] {
            let change = format!("{change}, version = {version}");
            let error = update_by_hand(&db, request.id, &change).await.unwrap_err();
            assert!(error.to_string().contains("has no event"), "{error}");
        }
        // Other columns may change, for example to erase personal data.
        let erase = "customer_id = gen_random_uuid()";
        update_by_hand(&db, request.id, erase).await.unwrap();
    }
}

/// Gives the repairer an event, as the library does after a restore.
async fn repair(db: &PgPool, event: &Envelope) -> Result<(), BoxError> {
    let mut tx = Outbox::new(db.clone()).begin(&event.context).await?;
    let repairer = OrderRepairer {
        key_retention: KEY_RETENTION,
    };
    repairer.repair(&mut tx, event).await?;
    Ok(tx.commit().await?)
}

/// A repairer runs only after a restore, so without this test you would learn of a missing event on
/// your worst day. If you write a repairer of your own, give it such a test too.
#[tokio::test]
async fn the_repairer_knows_every_event_of_the_contract() {
    let db = database().await;
    let contract = Contract::of(crate::SERVICE).unwrap();
    let mut messages: Vec<_> = contract.messages().collect();
    // The event that inserts the order comes first, and the others then change that order.
    messages.sort_by_key(|message| message.event_type != OrderCreated::TYPE);
    let order_id = messages[0].examples[0]["order_id"].as_str().unwrap();
    let order_id: Uuid = order_id.parse().unwrap();

    for (message, sequence) in messages.iter().zip(1..) {
        let name = message.event_type;
        // Any event will do to get an envelope, because the contract's example replaces its content.
        let mut event = envelope(order_id, sequence, &OrderCancelled { order_id }).unwrap();
        event.event_type = name.to_owned();
        event.version = message.version;
        event.payload = message.examples[0].to_string().into();

        if let Err(error) = repair(&db, &event).await {
            panic!("after a restore, src/repair.rs could not repair {name}: {error}");
        }
        let order = store::find(&db, order_id).await.unwrap().unwrap();
        assert_eq!(order.version, sequence, "the version after {name}");
    }
}

/// The compiler does not notice if the `INSERT` leaves out a column that is nullable or has a default,
/// if the event lacks its value, or if only a request writes some table or schedules a timeout.
#[tokio::test]
async fn a_request_and_the_repairer_store_the_same_rows() {
    /// The columns that no new order has, such as a tracking number, in alphabetical order.
    const SET_BY_A_LATER_CHANGE: &[&str] = &[];
    // Give every field a value here, and not the default of its column.
    let mut complete = request_of(Uuid::now_v7(), 12500, "USD", "key");
    complete.order.payment_method = Some(PaymentMethod("pm_card_visa".into()));
    let id = complete.id;
    let (plain_db, restored_db) = tokio::join!(database(), database());
    let repair_and_compare = async |event: Envelope| {
        repair(&restored_db, &event).await.unwrap();
        assert_eq!(
            rows_of_own_tables(&restored_db).await,
            rows_of_own_tables(&plain_db).await,
            "either {} lacks a value, src/repair.rs does not pass it on, or a write is not in src/store.rs",
            event.event_type
        );
    };

    place(&plain_db, &complete).await.unwrap();
    // This is the one thing that an event cannot bring back.
    run(&plain_db, "UPDATE idempotency_keys SET request = NULL").await;
    assert_eq!(
        columns_without_a_value(&plain_db, "orders").await,
        SET_BY_A_LATER_CHANGE,
        "either this test gives a column no value, or `insert` in src/store.rs does not store it. \
         If only a later change sets the column, list it in SET_BY_A_LATER_CHANGE"
    );
    let created = appended::<OrderCreated>(&plain_db, id).await.unwrap();
    repair_and_compare(envelope(id, 1, &created[0]).unwrap()).await;
    assert_eq!(replayed_order(&restored_db, &complete).await, id);

    let outbox = Outbox::new(plain_db.clone());
    cancel_order(&outbox, id, Caller::new(None), &complete.context)
        .await
        .unwrap();
    repair_and_compare(envelope(id, 2, &OrderCancelled { order_id: id }).unwrap()).await;
}

#[tokio::test]
async fn a_repeat_gets_its_order_although_the_price_has_changed() {
    let db = database().await;
    let request = request(100);
    place(&db, &request).await.unwrap();
    // Earlier releases have stored the body in this form.
    let store_body = sqlx::query("UPDATE idempotency_keys SET request = $1");
    let store_body = store_body.bind(body(Uuid::nil(), 100, "EUR"));
    store_body.execute(&db).await.unwrap();
    correct_by_hand(&db, request.id, "amount = 120").await;
    assert_eq!(replayed_order(&db, &request).await, request.id);
}

#[tokio::test]
async fn the_repairer_completes_an_order_whose_version_an_operator_has_set() {
    let db = database().await;
    let request = request(100);
    let order_id = request.id;
    place(&db, &request).await.unwrap();
    correct_by_hand(&db, order_id, "version = 2").await;

    let cancelled = envelope(order_id, 2, &OrderCancelled { order_id }).unwrap();
    repair(&db, &cancelled).await.unwrap();

    let order = store::find(&db, order_id).await.unwrap().unwrap();
    assert_eq!((order.status, order.version), (Cancelled, 2));
}

/// Repairs the order of `request`, as if the request had placed it `age` ago.
async fn repair_order(db: &PgPool, request: &Request, age: Duration) {
    let time = OffsetDateTime::now_utc() - age;
    let mut event = envelope(request.id, 1, &with_a_fee(request).event).unwrap();
    event.time = time.format(&Rfc3339).unwrap();
    repair(db, &event).await.unwrap();
}

/// Repeats `request`, and returns the order that the client gets.
async fn replayed_order(db: &PgPool, request: &Request) -> Uuid {
    let retry = Request {
        id: Uuid::now_v7(),
        ..request.clone()
    };
    let placed = place(db, &retry).await;
    assert!(placed.is_none(), "the retry has placed {placed:?}");
    let outbox = Outbox::new(db.clone());
    idempotency::replay(&outbox, &retry).await.unwrap().id
}

/// Runs the timeouts that the repairer has scheduled, and returns the orders that are then cancelled.
async fn cancelled_after_timeouts(db: &PgPool) -> Vec<Uuid> {
    let outbox = Outbox::new(db.clone());
    let dispatcher = Dispatcher::new(outbox, timeout_handlers(), Default::default()).unwrap();
    eventually(WAIT_TIMEOUT, "no repeated order is left", async || {
        dispatcher.run_once().await.unwrap();
        let left = sqlx::query("SELECT FROM inbox_timeouts WHERE event_type = 'OrderRepeated'");
        let left = left.fetch_all(db).await.unwrap().len();
        (left == 0).ok_or(left)
    })
    .await;
    let cancelled = "SELECT id FROM orders JOIN outbox_events ON aggregate_id = id::text
                     WHERE status = 'cancelled' AND event_type = 'OrderCancelled' ORDER BY id";
    sqlx::query_scalar(cancelled).fetch_all(db).await.unwrap()
}

#[tokio::test]
async fn a_restored_key_is_as_old_as_its_order() {
    let db = database().await;
    let lost = request(100);
    repair_order(&db, &lost, KEY_RETENTION / 2).await;

    assert_eq!(replayed_order(&db, &lost).await, lost.id);
    let has_same_age = "SELECT orders.created_at = key.created_at
                        FROM orders JOIN idempotency_keys key ON order_id = id";
    await_rows(&db, has_same_age, &["t"]).await;
    assert!(cancelled_after_timeouts(&db).await.is_empty());
}

#[tokio::test]
async fn a_restored_key_finds_its_order_for_its_customer_whatever_the_server_had_computed() {
    let db = database().await;
    let mut lost = request(100);
    repair_order(&db, &lost, Duration::from_secs(60)).await;
    // A field that the event lacks.
    lost.order.payment_method = Some(PaymentMethod("pm_card_visa".into()));

    assert_eq!(replayed_order(&db, &lost).await, lost.id);
    let stranger = request_of(Uuid::max(), 100, "EUR", &lost.key);
    let refused = idempotency::replay(&Outbox::new(db), &stranger).await;
    assert_matches!(refused, Err(OrderError::KeyMismatch));
}

#[tokio::test]
async fn a_retry_before_the_repair_cancels_the_lost_order_whatever_the_server_had_computed() {
    let db = database().await;
    let [lost, retry] = [(); 2].map(|()| request_with_key(100, "key"));
    place(&db, &retry).await.unwrap();

    repair_order(&db, &lost, Duration::from_secs(60)).await;

    assert_eq!(cancelled_after_timeouts(&db).await, [lost.id]);
    assert_eq!(replayed_order(&db, &retry).await, retry.id);
}

#[tokio::test]
async fn of_the_orders_of_one_request_only_the_newest_stays_in_any_order_of_repair() {
    let db = database().await;
    let mut repeated = Vec::new();
    for (key, repairs) in [("a", [0, 1, 2]), ("b", [2, 1, 0]), ("c", [1, 0, 2])] {
        let requests = [(); 3].map(|()| request_with_key(100, key));
        for n in repairs {
            let age = Duration::from_secs(600 * (3 - n as u64));
            repair_order(&db, &requests[n], age).await;
        }
        assert_eq!(replayed_order(&db, &requests[0]).await, requests[2].id);
        repeated.extend([requests[0].id, requests[1].id]);
    }
    assert_eq!(cancelled_after_timeouts(&db).await, repeated);
}

#[tokio::test]
async fn the_repairer_cancels_no_order_that_the_client_has_asked_for_or_that_is_declined() {
    let db = database().await;
    let a_moment = Duration::from_secs(60);
    for (key, customer, age) in [
        ("another-customer", Uuid::max(), a_moment),
        ("expired", Uuid::nil(), KEY_RETENTION + a_moment),
        ("declined", Uuid::nil(), a_moment),
    ] {
        let lost = request_with_key(100, key);
        let newer = request_of(customer, 100, "EUR", key);
        place(&db, &newer).await.unwrap();
        repair_order(&db, &lost, age).await;
        if key == "declined" {
            let decline = "status = 'declined', version = 2";
            correct_by_hand(&db, lost.id, decline).await;
        }
        assert_eq!(replayed_order(&db, &newer).await, newer.id, "{key}");
    }
    assert!(cancelled_after_timeouts(&db).await.is_empty());
}
