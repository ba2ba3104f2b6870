//! The order's transitions, handlers and repairer, without a broker.

use std::time::Duration;

use axum::response::IntoResponse;
use outbox_core::testing::{TestInbox, envelope};
use outbox_core::{BoxError, DomainEvent, Envelope, EventContext, Outbox, Outcome, Repairer};
use service_kit::http::Caller;
use sqlx::postgres::PgPoolOptions;
use sqlx::{AssertSqlSafe, PgPool};
use strum::VariantArray;
// This is an internal of test-support, which any release may change.
use test_support::catalog::Contract;
use test_support::contracts::assert_handlers;
use time::OffsetDateTime;
use tokio::task::JoinSet;
use uuid::Uuid;

use crate::commands::{Placed, Request, cancel_order, place_order};
use crate::events::{Money, OrderCancelled, OrderCreated};
use crate::group_commit::GroupCommit;
use crate::handler::{self, PaymentCaptured, PaymentEventHandler};
use crate::order::Status::{self, Cancelled, Declined, Paid, Pending, Refunded};
use crate::order::{NewOrder, Order};
use crate::repair::OrderRepairer;
use crate::store;

fn request(amount: i64, key: Option<&str>) -> Request {
    let order = NewOrder {
        customer_id: Uuid::nil(),
        total: Money {
            amount,
            currency: "EUR".into(),
        },
        payment_method: None,
    };
    Request {
        id: Uuid::now_v7(),
        order,
        key: key.map(str::to_owned),
        context: EventContext::new("test"),
    }
}

async fn database() -> PgPool {
    let db = PgPool::connect(&test_support::new_database("orders").await.unwrap())
        .await
        .unwrap();
    service_kit::migrate(&db, &sqlx::migrate!("../migrations/order-service"))
        .await
        .unwrap();
    db
}

/// Returns the status to which a transition leads from `status`.
fn after<E>(status: Status, transition: impl Fn(&mut Order) -> Option<E>) -> Status {
    let new = request(1, None).order;
    let mut order = Order {
        status,
        ..Order::new(Uuid::nil(), &new, OffsetDateTime::UNIX_EPOCH)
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
    assert_handlers(&handler::stream(), &crate::handlers(PaymentEventHandler));
}

#[tokio::test]
async fn two_payments_in_one_commit_pay_their_order_once() {
    let db = database().await;
    let outbox = Outbox::new(db.clone());
    let request = request(100, None);
    place_order(&outbox, &request).await.unwrap();

    let inbox = TestInbox::new(db.clone(), crate::handlers(handler::PaymentEventHandler))
        .await
        .unwrap();
    let captured = PaymentCaptured {
        payment_id: Uuid::now_v7(),
        order_id: request.id,
    };
    let outcomes = tokio::try_join!(
        inbox.deliver("one", 1, &captured),
        inbox.deliver("other", 1, &captured)
    );
    assert_eq!(outcomes.unwrap(), (Outcome::Applied, Outcome::Applied));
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

#[tokio::test]
async fn the_database_refuses_a_change_that_has_no_event() {
    let db = database().await;
    let outbox = Outbox::new(db.clone());
    for (status, change) in [
        ("paid", "status = 'cancelled'"),
        ("paid", "status = 'refunded'"),
        ("declined", "status = 'paid'"),
        ("declined", "status = 'pending'"),
        ("pending", "amount = 50"),
        ("pending", "currency = 'USD'"),
    ] {
        let request = request(100, None);
        place_order(&outbox, &request).await.unwrap();
        let start = format!("status = '{status}', version = 2");
        update_by_hand(&db, request.id, &start).await.unwrap();

        let error = update_by_hand(&db, request.id, change).await.unwrap_err();

        for text in ["has no event", "order-service cancel"] {
            assert!(error.to_string().contains(text), "{change}: {error}");
        }
        // Other columns may change, for example to erase personal data.
        let erase = "customer_id = gen_random_uuid()";
        update_by_hand(&db, request.id, erase).await.unwrap();
    }
}

/// Gives the repairer an event, as the library does after a restore.
async fn repair(db: &PgPool, event: &Envelope) -> Result<(), BoxError> {
    let mut tx = Outbox::new(db.clone()).begin(&event.context).await?;
    OrderRepairer.repair(&mut tx, event).await?;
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

#[tokio::test]
async fn the_repairer_completes_an_order_whose_version_an_operator_has_set() {
    let db = database().await;
    let request = request(100, None);
    let order_id = request.id;
    place_order(&Outbox::new(db.clone()), &request)
        .await
        .unwrap();
    update_by_hand(&db, order_id, "version = 2").await.unwrap();

    let cancelled = envelope(order_id, 2, &OrderCancelled { order_id }).unwrap();
    repair(&db, &cancelled).await.unwrap();

    let order = store::find(&db, order_id).await.unwrap().unwrap();
    assert_eq!((order.status, order.version), (Cancelled, 2));
}

#[tokio::test]
async fn a_group_shares_its_commit_but_not_its_keys_or_its_errors() {
    let db = database().await;
    let group = GroupCommit::new(Outbox::new(db.clone()));
    let place = |amount, key| group.place_order(request(amount, key));
    let placed =
        tokio::try_join!(place(1, None), place(2, Some("key")), place(2, Some("key"))).unwrap();
    assert!(
        matches!(&placed, (Placed::New(_), Placed::New(a), Placed::Replayed(b)) if a.id == b.id),
        "{placed:?}"
    );
    let commits = sqlx::query_as::<_, (i64, i64)>(
        "SELECT count(*), count(DISTINCT xmin::text) FROM outbox_events",
    );
    assert_eq!(commits.fetch_one(&db).await.unwrap(), (2, 1));

    let (valid, invalid) = tokio::join!(place(1, None), place(0, None));
    assert!(valid.is_ok() && invalid.is_err(), "{valid:?} {invalid:?}");
}

#[tokio::test]
async fn a_group_without_a_connection_fails_as_one_and_does_not_queue_again() {
    let options = database().await.connect_options().as_ref().clone();
    let db = PgPoolOptions::new()
        .max_connections(1)
        .acquire_timeout(Duration::from_secs(3))
        .connect_lazy_with(options);
    let connection = db.acquire().await.unwrap();
    let group = std::sync::Arc::new(GroupCommit::new(Outbox::new(db)));
    let place = |group: std::sync::Arc<GroupCommit>| async move {
        group.place_order(request(1, None)).await
    };
    let requests: JoinSet<_> = std::iter::repeat_n(group, 20).map(place).collect();
    // An order that queued for the pool again would get this connection.
    tokio::time::sleep(Duration::from_secs(4)).await;
    drop(connection);
    for result in requests.join_all().await {
        assert_eq!(result.unwrap_err().into_response().status(), 503);
    }
}
