//! Tests of the order: its transitions, and what is stored.

use sqlx::migrate::Migrator;

use super::*;

const ALL: [Status; 5] = [Status::Pending, Status::Paid, Status::Declined, Status::Cancelled, Status::Refunded];

fn context() -> EventContext {
    EventContext::new("test")
}

fn order(status: Status) -> Order {
    let now = OffsetDateTime::UNIX_EPOCH;
    Order {
        id: Uuid::now_v7(),
        customer_id: Uuid::now_v7(),
        status,
        total: Money { amount: 1, currency: "EUR".into() },
        version: 5,
        created_at: now,
        updated_at: now,
        events: PendingEvents::default(),
    }
}

fn event_types(order: &Order) -> Vec<&'static str> {
    order.events.events().iter().map(|event| event.event_type()).collect()
}

/// Applies a transition in every state and returns the states, versions and numbers of events it leads to.
fn after(transition: impl Fn(&mut Order)) -> Vec<(Status, i64, usize)> {
    let apply = |status| {
        let mut order = order(status);
        transition(&mut order);
        let sequences = order.events.events().iter().map(|event| event.aggregate().sequence);
        assert!(sequences.eq(6..=order.version), "each event has the version of its change");
        (order.status, order.version, order.events.events().len())
    };
    ALL.into_iter().map(apply).collect()
}

#[test]
fn a_payment_decides_a_pending_order_and_no_other() {
    let unchanged = |status| (status, 5, 0);
    let rest = ALL[1..].iter().copied().map(unchanged);
    let paid = after(|order| order.pay(Uuid::now_v7(), &context()));
    assert_eq!(paid, [(Status::Paid, 6, 1)].into_iter().chain(rest.clone()).collect::<Vec<_>>());
    let declined = after(|order| order.decline(Uuid::now_v7(), "no", &context()));
    assert_eq!(declined, [(Status::Declined, 6, 1)].into_iter().chain(rest).collect::<Vec<_>>());
}

#[test]
fn a_cancelled_order_stays_cancelled_until_its_payment_is_refunded() {
    let refunded = after(|order| order.refund(Uuid::now_v7(), &context()));
    assert_eq!(refunded[3], (Status::Refunded, 6, 1));
    assert!(refunded.iter().enumerate().all(|(n, (_, version, events))| n == 3 || (*version, *events) == (5, 0)));
}

#[test]
fn an_order_is_cancelled_once_and_never_when_declined() {
    let cancelled = after(|order| drop(order.cancel(&context())));
    let expected = [
        (Status::Cancelled, 6, 1),
        (Status::Cancelled, 6, 1),
        (Status::Declined, 5, 0),
        (Status::Cancelled, 5, 0),
        (Status::Refunded, 5, 0),
    ];
    assert_eq!(cancelled, expected);
    assert!(matches!(order(Status::Declined).cancel(&context()), Err(CancelError::Declined)));
}

async fn database() -> PgPool {
    let db = PgPool::connect(&test_support::new_database("orders").await.unwrap()).await.unwrap();
    let migrations: Migrator = sqlx::migrate!("../migrations/order-service");
    service_kit::migrate(&db, &migrations).await.unwrap();
    db
}

async fn stored_events(db: &PgPool, id: Uuid) -> Vec<(String, i64)> {
    let events = "SELECT event_type, aggregate_sequence FROM outbox_events WHERE aggregate_id = $1
                  ORDER BY aggregate_sequence";
    sqlx::query_as(events).bind(id).fetch_all(db).await.unwrap()
}

#[tokio::test]
async fn two_changes_of_one_order_store_the_last_state_and_both_events() {
    let db = database().await;
    let order = NewOrder { customer_id: Uuid::now_v7(), total: Money { amount: 100, currency: "EUR".into() } };
    let request = Request { id: Uuid::now_v7(), order, key: None, context: context() };
    let mut tx = db.begin().await.unwrap();
    let placed = place(&mut tx, &[request]).await.unwrap().remove(0);
    tx.commit().await.unwrap();

    let mut tx = db.begin().await.unwrap();
    let mut orders = lock(&mut tx, &[placed.id]).await.unwrap();
    orders[0].pay(Uuid::now_v7(), &context());
    orders[0].cancel(&context()).unwrap();
    assert_eq!(event_types(&orders[0]), ["OrderPaid", "OrderCancelled"]);
    store(&mut tx, &mut orders).await.unwrap();
    assert_eq!(event_types(&orders[0]), [""; 0], "nothing is appended twice");
    tx.commit().await.unwrap();

    let stored = find(&db, placed.id).await.unwrap().unwrap();
    assert_eq!((stored.status, stored.version), (Status::Cancelled, 3));
    let expected = [("OrderCreated".to_owned(), 1), ("OrderPaid".to_owned(), 2), ("OrderCancelled".to_owned(), 3)];
    assert_eq!(stored_events(&db, placed.id).await, expected);
}
