//! Orders that fail, wait or are locked delay no other order.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use e2e_tests::{MockGateway, Pair, PairBuilder, Reply};
use test_support::processes::get_admin;
use test_support::rows::run;
use test_support::sql::run_with;
use test_support::{await_rows, eventually};
use uuid::Uuid;

use crate::support::WAIT_TIMEOUT;
use crate::support::orders::event_of;
use crate::support::outboxctl::{orders_ctl, payments_ctl};

const GOOD: i64 = 100;
const BAD: i64 = 503;

fn pair(gateway: &MockGateway) -> PairBuilder {
    Pair::builder().payment_setting("PAYMENT_GATEWAY_URL", gateway.url())
}

async fn place_all(pair: &Pair, amounts: impl IntoIterator<Item = i64>) -> BTreeSet<Uuid> {
    let mut orders = BTreeSet::new();
    for amount in amounts {
        orders.insert(pair.place(amount, "EUR").await.id);
    }
    orders
}

async fn await_paid(pair: &Pair, orders: usize) {
    await_rows(
        &pair.orders_db,
        "SELECT count(*) FROM orders WHERE status = 'paid'",
        &[&orders.to_string()],
    )
    .await;
}

#[tokio::test]
#[ignore = "long drill"]
async fn each_good_order_is_paid_at_its_first_attempt_while_half_of_the_orders_fail() {
    let is_repaired = Arc::new(AtomicBool::new(false));
    let repaired = Arc::clone(&is_repaired);
    let gateway = MockGateway::start(move |call| match call.amount() {
        BAD if !repaired.load(Ordering::SeqCst) => Reply::Status(503),
        _ => Reply::Done,
    })
    .await;
    let pair = pair(&gateway).start().await;
    // Long series of failures too.
    let orders = place_all(
        &pair,
        (0..200).map(|n| if n / 20 % 2 == 0 { BAD } else { GOOD }),
    )
    .await;
    await_paid(&pair, 100).await;
    assert_eq!(
        gateway
            .calls()
            .iter()
            .filter(|call| call.amount() == GOOD)
            .count(),
        100
    );
    let metrics = get_admin(&pair.payments[0], "/metrics").await.body;
    assert!(
        !metrics.contains(r#"inbox_parked_total{event_type="OrderCreated",reason="ready"}"#),
        "{metrics}"
    );

    is_repaired.store(true, Ordering::SeqCst);
    pair.assert_guarantees(&orders).await;
}

#[tokio::test]
#[ignore = "long drill"]
async fn a_cancellation_outlasts_any_wait_of_its_order_for_the_gateway() {
    let gateway = MockGateway::start(|_| Reply::Done).await;
    let pair = pair(&gateway)
        .payment_setting("GATEWAY_CONCURRENCY", "1")
        .payment_setting("GATEWAY_TIMEOUT", "1h");
    let pair = pair.start().await;
    gateway.hold();
    place_all(&pair, [GOOD; 20]).await;
    let last = pair.place(GOOD, "EUR").await.id;
    pair.cancel(last).await;
    await_rows(
        &pair.payments_db,
        "SELECT event_type, reason FROM parked_events",
        &["OrderCancelled,gap"],
    )
    .await;
    run(
        &pair.payments_db,
        "UPDATE parked_events SET parked_at = now() - interval '1 day', next_attempt_at = now()",
    )
    .await;
    await_rows(
        &pair.payments_db,
        "SELECT reason FROM parked_events WHERE next_attempt_at IS NULL",
        &["gap"],
    )
    .await;
    let status = payments_ctl(&pair).run(&["status", "--json"]).await;
    assert!(
        !status.out.contains("is missing"),
        "its predecessor is in flight: {status:?}"
    );

    gateway.release();
    pair.await_status(last, "refunded").await;
}

#[tokio::test]
#[ignore = "long drill"]
async fn status_names_a_missing_event_and_the_command_that_repairs_it() {
    let pair = Pair::start().await;
    pair.payments[0].terminate(WAIT_TIMEOUT).await.unwrap();
    let earlier = pair.place(GOOD, "EUR").await.id;
    let order = pair.place(GOOD, "EUR").await.id;
    pair.cancel(order).await;
    await_rows(
        &pair.orders_db,
        "SELECT count(published_at) FROM outbox_deliveries",
        &["3"],
    )
    .await;
    let position: i64 =
        sqlx::query_scalar("SELECT stream_sequence FROM outbox_deliveries WHERE event_id = $1")
            .bind(event_of(&pair, order, "OrderCreated").await)
            .fetch_one(&pair.orders_db)
            .await
            .unwrap();
    let stream = pair.nats.stream("ORDERS").await;
    stream.delete_message(position as u64).await.unwrap();
    pair.payments[0].restart().await.unwrap();
    pair.await_status(earlier, "paid").await;
    await_rows(
        &pair.payments_db,
        "SELECT reason FROM parked_events",
        &["gap"],
    )
    .await;
    run(
        &pair.payments_db,
        "UPDATE parked_events SET parked_at = now() - interval '15 seconds'",
    )
    .await;

    let aggregate = format!("order/{order}");
    let problem = format!(
        "event 1 of order {order} is missing in payment-service. If order-service has skipped a sequence, \
         see docs/runbook.md#inboxeventsmissing. Otherwise, with the database of order-service: outboxctl replay --aggregate {aggregate}"
    );
    let ctl = payments_ctl(&pair);
    ctl.await_problem(&problem).await;

    orders_ctl(&pair)
        .json(&["replay", "--aggregate", &aggregate, "--yes"])
        .await;
    pair.await_status(order, "refunded").await;
    await_rows(
        &pair.payments_db,
        "SELECT aggregate_id FROM inbox_gaps",
        &[],
    )
    .await;
}

#[tokio::test]
#[ignore = "long drill"]
async fn orders_are_paid_while_one_transaction_locks_sixty_others() {
    let gateway = MockGateway::start(|_| Reply::Done).await;
    let pair = pair(&gateway)
        .payment_setting("GATEWAY_TIMEOUT", "1h")
        .start()
        .await;
    gateway.hold();
    let mut orders = place_all(&pair, (0..80).map(|n| if n % 4 == 0 { GOOD } else { BAD })).await;
    let mut lock = pair.orders_db.begin().await.unwrap();
    run_with(
        &mut *lock,
        "SELECT FROM orders WHERE amount = $1 FOR UPDATE",
        BAD,
    )
    .await;
    gateway.release();
    await_paid(&pair, 20).await;
    await_rows(
        &pair.orders_db,
        "SELECT count(*), max(attempts) FROM parked_events WHERE reason = 'retry'",
        &["60,0"],
    )
    .await;

    // From now on, the locked ones share no commit with these.
    let count_parked = "CREATE SEQUENCE parked;
                        CREATE FUNCTION count_parked() RETURNS trigger LANGUAGE plpgsql AS
                            $$ BEGIN PERFORM nextval('parked'); RETURN NULL; END $$;
                        CREATE TRIGGER count_parked AFTER INSERT ON parked_events FOR EACH ROW EXECUTE FUNCTION count_parked()";
    run(&pair.orders_db, count_parked).await;
    orders.extend(place_all(&pair, [GOOD; 40]).await);
    await_paid(&pair, 60).await;
    await_rows(&pair.orders_db, "SELECT is_called FROM parked", &["f"]).await;

    lock.rollback().await.unwrap();
    pair.assert_guarantees(&orders).await;
}

/// Allows some calls, then announces a wait of a second, and counts the calls that arrive within
/// it.
#[derive(Default)]
struct RateLimit {
    allowed: usize,
    wait_started_at: Option<Instant>,
    waits: usize,
    early_calls: usize,
}

impl RateLimit {
    fn reply(&mut self) -> Reply {
        if self
            .wait_started_at
            .is_some_and(|at| at.elapsed() < Duration::from_secs(1))
        {
            self.early_calls += 1;
            return Reply::RetryAfter(1);
        }
        if self.allowed < 25 {
            self.allowed += 1;
            return Reply::Done;
        }
        self.allowed = 0;
        self.waits += 1;
        self.wait_started_at = Some(Instant::now());
        Reply::RetryAfter(1)
    }
}

#[tokio::test]
#[ignore = "long drill"]
async fn no_call_starts_within_a_wait_that_the_gateway_announces_and_health_stays_green() {
    let limit = Arc::new(Mutex::new(RateLimit::default()));
    let shared = Arc::clone(&limit);
    let gateway = MockGateway::start(move |_| shared.lock().unwrap().reply()).await;
    // With more, a call that started before the announcement could arrive after it.
    let pair = pair(&gateway)
        .payment_setting("GATEWAY_CONCURRENCY", "1")
        .start()
        .await;
    place_all(&pair, [GOOD; 130]).await;
    eventually(2 * WAIT_TIMEOUT, "all are charged", async || {
        let health = get_admin(&pair.payments[0], "/health/status").await;
        assert!(!health.body.contains("handler"), "{}", health.body);
        match gateway.effects().len() {
            130 => Ok(()),
            charged => Err(charged),
        }
    })
    .await;
    await_paid(&pair, 130).await;
    let limit = limit.lock().unwrap();
    assert_eq!((limit.waits, limit.early_calls), (5, 0));
}
