//! The handlers against a database and the sandbox, without a broker.

mod groups;
mod upgrade;

use std::sync::Arc;
use std::time::Duration;

use outbox_core::testing::{TestInbox, envelope};
use outbox_core::{CallLimits, EventContext, Handlers, Outbox, Outcome, Received, Transaction};
use payment_gateway::{GatewayConfig, SANDBOX};
use sqlx::PgPool;
use test_support::contracts::assert_handlers;
// These two are internals of test-support, which any release may change.
use test_support::{await_rows, things::run};
use uuid::Uuid;

use crate::events::Money;
use crate::gateway::guard::Guard;
use crate::orders::{self, OrderCancelled, OrderCreated};
use crate::settlement::Settlement;
use crate::{handlers, probe};

const TIMEOUT: Duration = Duration::from_secs(30);

/// Returns a settlement whose guard has not checked the sandbox yet.
fn unchecked_settlement(db: &PgPool) -> Settlement {
    let config = GatewayConfig::new(SANDBOX, None);
    Settlement {
        outbox: Outbox::new(db.clone()),
        guard: Arc::new(Guard::new(config, crate::gateway::connect).unwrap()),
        processing_time: TIMEOUT,
        deadline: Duration::from_hours(1),
    }
}

pub async fn sandbox_settlement(db: &PgPool) -> Settlement {
    let settlement = unchecked_settlement(db);
    settlement.guard.check(db).await.unwrap();
    settlement
}

fn handlers_of(settlement: Settlement) -> Handlers {
    let limits = CallLimits::from_timeout(TIMEOUT).with_concurrency(1);
    handlers(settlement, &limits)
}

pub async fn database() -> PgPool {
    let migrations = sqlx::migrate!("../migrations/payment-service");
    let migrate = async |db| Ok(service_kit::migrate(&db, &migrations).await?);
    let url = test_support::new_migrated_database(crate::SERVICE, migrate).await;
    PgPool::connect(&url.unwrap()).await.unwrap()
}

/// Returns the event of a new order, for a test that calls a handler itself.
pub fn order_created(order_id: Uuid, amount: i64) -> Received<OrderCreated> {
    let created = OrderCreated {
        order_id,
        customer_id: None,
        total: Money {
            amount,
            currency: "EUR".into(),
        },
        payment_method: None,
    };
    Received::new(Arc::new(envelope(order_id, 1, &created).unwrap()), created)
}

pub async fn begin(db: &PgPool) -> Transaction {
    let outbox = Outbox::new(db.clone());
    outbox.begin(&EventContext::new("test")).await.unwrap()
}

pub async fn inbox() -> (PgPool, TestInbox, OrderCreated) {
    let db = database().await;
    let inbox = TestInbox::new(db.clone(), handlers_of(sandbox_settlement(&db).await))
        .await
        .unwrap();
    (db, inbox, order_created(Uuid::now_v7(), 100).data)
}

async fn event_types(db: &PgPool) -> Vec<String> {
    sqlx::query_scalar("SELECT event_type FROM outbox_events ORDER BY aggregate_sequence")
        .fetch_all(db)
        .await
        .unwrap()
}

#[tokio::test]
async fn the_handlers_fit_the_contract_of_order_service() {
    let db = PgPool::connect_lazy("postgres://unused").unwrap();
    assert_handlers(&orders::stream(), &handlers_of(unchecked_settlement(&db)));
}

#[tokio::test]
async fn a_payment_is_refunded_once() {
    let (db, inbox, created) = inbox().await;
    let order_id = created.order_id;
    assert_eq!(
        inbox.deliver(order_id, 1, &created).await.unwrap(),
        Outcome::Applied
    );
    for sequence in [2, 3] {
        assert_eq!(
            inbox
                .deliver(order_id, sequence, &OrderCancelled { order_id })
                .await
                .unwrap(),
            Outcome::Applied
        );
    }
    assert_eq!(
        event_types(&db).await,
        ["PaymentCaptured", "PaymentRefunded"]
    );
}

#[tokio::test]
async fn a_charge_that_is_written_off_during_its_call_pays_no_order() {
    let (db, inbox, created) = inbox().await;
    let abandon = "CREATE FUNCTION abandon() RETURNS trigger LANGUAGE plpgsql AS
                       'BEGIN UPDATE charge_intents SET abandoned_at = now(), closed_at = now(), last_error = ''written off''; RETURN NULL; END';
                   CREATE TRIGGER abandon AFTER INSERT ON charge_intents EXECUTE FUNCTION abandon()";
    run(&db, abandon).await;
    assert_eq!(
        inbox.deliver(created.order_id, 1, &created).await.unwrap(),
        Outcome::Parked
    );
    assert!(inbox.errors().await.unwrap()[0].contains("written off during the call"));
    assert!(event_types(&db).await.is_empty());

    inbox.retry_parked().await.unwrap();
    let payment = "SELECT status, written_off_at IS NOT NULL FROM payments";
    await_rows(&db, payment, &["declined,t"]).await;
    assert_eq!(event_types(&db).await, ["PaymentDeclined"]);
}

#[tokio::test]
async fn a_collision_without_another_payment_is_retried() {
    let (db, inbox, created) = inbox().await;
    // The error that one of two instances can get when both insert the same intent.
    let collide = "CREATE FUNCTION collide() RETURNS trigger LANGUAGE plpgsql AS
                       $$ BEGIN RAISE unique_violation USING CONSTRAINT = 'charge_intents_one_per_order'; END $$;
                   CREATE TRIGGER collide BEFORE INSERT ON charge_intents EXECUTE FUNCTION collide()";
    run(&db, collide).await;
    assert_eq!(
        inbox.deliver(created.order_id, 1, &created).await.unwrap(),
        Outcome::Parked
    );
}

/// For example, an operator has stored the payment by hand.
#[tokio::test]
async fn an_events_own_payment_is_not_a_second_payment() {
    let (db, inbox, created) = inbox().await;
    inbox.deliver(created.order_id, 1, &created).await.unwrap();
    run(&db, "TRUNCATE processed_events, inbox_sequences").await;
    assert_eq!(
        inbox.deliver(created.order_id, 1, &created).await.unwrap(),
        Outcome::Applied
    );
    assert_eq!(event_types(&db).await, ["PaymentCaptured"]);
    await_rows(&db, "SELECT count(*) FROM charge_intents", &["0"]).await;
}

#[tokio::test]
async fn the_sandbox_refunds_no_charge_of_another_gateway() {
    let (db, inbox, created) = inbox().await;
    let order_id = created.order_id;
    inbox.deliver(order_id, 1, &created).await.unwrap();
    run(&db, "UPDATE payments SET charge_id = 'pi_real'").await;
    inbox
        .deliver(order_id, 2, &OrderCancelled { order_id })
        .await
        .unwrap();
    assert_eq!(event_types(&db).await, ["PaymentCaptured"]);
    let problem = "SELECT problem LIKE '%not refunded: the sandbox did not make this charge' FROM outboxctl_problems()";
    await_rows(&db, problem, &["t"]).await;
}

#[tokio::test]
async fn the_charge_intent_commits_synchronously() {
    let (db, inbox, created) = inbox().await;
    run(
        &db,
        "ALTER TABLE charge_intents ADD CHECK (current_setting('synchronous_commit') <> 'off')",
    )
    .await;
    db.set_connect_options(
        db.connect_options()
            .as_ref()
            .clone()
            .options([("synchronous_commit", "off")]),
    );
    while db.size() > 0 {
        db.acquire().await.unwrap().close().await.unwrap();
    }
    assert_eq!(
        inbox.deliver(created.order_id, 1, &created).await.unwrap(),
        Outcome::Applied
    );
}

#[tokio::test]
async fn the_probe_fails_if_a_row_of_a_charge_cannot_be_stored_and_leaves_no_row() {
    let db = database().await;
    let outbox = Outbox::new(db.clone());
    run(&db, "CREATE TABLE shops (id int PRIMARY KEY)").await;
    for table in ["charge_intents", "payments", "outbox_events"] {
        for rule in ["NOT NULL", "DEFAULT 1 REFERENCES shops INITIALLY DEFERRED"] {
            run(&db, &format!("ALTER TABLE {table} ADD shop int {rule}")).await;
            let result = format!("{:?}", probe::run(outbox.clone()).await);
            assert!(result.contains("shop"), "{table}, {rule}: {result}");
            run(&db, &format!("ALTER TABLE {table} DROP shop")).await;
        }
        probe::run(outbox.clone()).await.unwrap();
        await_rows(&db, &format!("SELECT count(*) FROM {table}"), &["0"]).await;
    }
}
