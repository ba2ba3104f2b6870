//! Orders that are charged at the same time, and so share the statement of their intents and the
//! transaction of their payments.

use std::sync::Arc;

use futures::future::join_all;
use outbox_core::{Envelope, ExternalHandler, HandlerError, Received};
use payment_gateway::SANDBOX;
use sqlx::PgPool;
use test_support::await_rows;
use test_support::rows::columns_without_a_value;
use test_support::things::{WAIT_TIMEOUT, run};
use tokio::time::timeout;
use uuid::Uuid;

use super::{begin, database, order_created, sandbox_settlement};
use crate::charge::ChargeHandler;
use crate::charge_intent::{self, NewIntent};
use crate::operator::write_off::{Options, write_off};
use crate::orders::OrderCreated;
use crate::payment::Report;
use crate::store;

/// What happens to all three orders of a case at the same time.
#[derive(Debug, Clone, Copy)]
enum Step {
    Call,
    /// Calls the handler with other events for the same orders.
    CallWithSecondEvents,
    /// A call has created each charge at the gateway, and has stored the charge's id.
    Prepare,
    WriteOff,
    /// The last call has got no answer, and the deadline has passed.
    Expire,
    /// Commits the results of the last call in one transaction.
    Store,
}

struct Case {
    name: &'static str,
    steps: &'static [Step],
    /// What becomes of each order, as [`PAYMENTS`] shows it.
    payments: [&'static str; 3],
}

const PAYMENTS: &str = "SELECT status, reason, charge_id IS NOT NULL, written_off_at IS NOT NULL
     FROM payments ORDER BY amount";

const CHARGED: [&str; 3] = [
    "captured,,t,f",
    "declined,insufficient_funds,t,f",
    "declined,expired,f,f",
];

const CASES: [Case; 7] = {
    use Step::*;
    [
        Case {
            name: "a first attempt",
            steps: &[Call, Store],
            payments: CHARGED,
        },
        Case {
            name: "a repeat, before and after the payment is stored",
            steps: &[Call, Call, Store, Call, Store],
            payments: CHARGED,
        },
        Case {
            name: "a second event, before and after the payment is stored",
            steps: &[Call, CallWithSecondEvents, Store, CallWithSecondEvents],
            payments: CHARGED,
        },
        Case {
            name: "a charge that an earlier call has prepared",
            steps: &[Call, Prepare, Call, Store],
            // The sandbox reports a charge as captured if it knows only the id.
            payments: [CHARGED[0], CHARGED[1], "captured,,t,f"],
        },
        Case {
            name: "a charge that another instance prepares during the call",
            steps: &[Call, Prepare, Store],
            payments: [CHARGED[0], CHARGED[1], "declined,expired,t,f"],
        },
        Case {
            name: "a write-off during the call",
            steps: &[Call, WriteOff, Store, Call, Store],
            payments: ["declined,expired,f,t"; 3],
        },
        Case {
            name: "a gateway that does not answer until the deadline",
            steps: &[Call, Expire, Store],
            payments: ["declined,expired,f,f"; 3],
        },
    ]
};

/// Returns the events of three orders: one that the sandbox captures, one that it declines, and
/// one that is past its deadline.
fn three_orders() -> [Received<OrderCreated>; 3] {
    let mut events = [100, 513, 900].map(|amount| order_created(Uuid::now_v7(), amount));
    events[0].data.customer_id = Some(Uuid::now_v7());
    events[1].data.total.currency = "USD".to_owned();
    Arc::make_mut(&mut events[2].envelope).time = "2020-01-01T00:00:00Z".to_owned();
    events
}

fn second_event(first: &Received<OrderCreated>) -> Received<OrderCreated> {
    let mut envelope = Envelope::clone(&first.envelope);
    envelope.id = Uuid::now_v7();
    Received::new(Arc::new(envelope), first.data.clone())
}

const KEEP_ROWS: &str = "
    CREATE TABLE IF NOT EXISTS all_intents (LIKE charge_intents INCLUDING DEFAULTS);
    CREATE TABLE IF NOT EXISTS all_payments (LIKE payments INCLUDING DEFAULTS);
    INSERT INTO all_intents TABLE charge_intents;
    INSERT INTO all_payments TABLE payments";

/// Takes three new orders through the steps of `case`.
async fn run_case(case: &Case, db: &PgPool, handler: &ChargeHandler) {
    let events = three_orders();
    let mut outputs = Vec::new();
    for step in case.steps {
        match step {
            Step::Call => {
                let results = join_all(events.iter().map(|event| handler.call(event))).await;
                outputs = results.into_iter().map(Result::unwrap).collect();
            }
            Step::CallWithSecondEvents => {
                let events = events.each_ref().map(second_event);
                for result in join_all(events.iter().map(|event| handler.call(event))).await {
                    let error = result.map(drop).unwrap_err().to_string();
                    assert_eq!(error, "rejected: the order has a payment already");
                }
            }
            Step::Prepare => {
                let prepare = "UPDATE charge_intents SET charge_id = 'sandbox-' || payment_id";
                run(db, prepare).await;
            }
            Step::WriteOff => {
                run(db, "UPDATE charge_intents SET is_dead_letter = true").await;
                for event in &events {
                    let options = Options {
                        payment_id: event.envelope.id,
                        yes: true,
                    };
                    let mut tx = begin(db).await;
                    write_off(&mut tx, &options).await.unwrap();
                    tx.commit().await.unwrap();
                }
            }
            Step::Expire => {
                for (_, report) in outputs.iter_mut().flatten() {
                    *report = Report::Expired("timeout".to_owned());
                }
            }
            Step::Store => {
                let store = async {
                    let mut tx = begin(db).await;
                    for (event, output) in std::iter::zip(&events, &outputs) {
                        handler.handle(&mut tx, event, output).await?;
                    }
                    Ok::<_, HandlerError>(tx.commit().await?)
                };
                if let Err(error) = store.await {
                    assert!(error.to_string().contains("written off"), "{error}");
                }
            }
        }
        run(db, KEEP_ROWS).await;
    }
}

#[tokio::test]
async fn orders_that_are_charged_together_each_get_their_own_payment() {
    let db = database().await;
    let handler = ChargeHandler::new(sandbox_settlement(&db).await);
    for case in &CASES {
        println!("{}", case.name);
        run_case(case, &db, &handler).await;
        await_rows(&db, PAYMENTS, &case.payments).await;
        await_rows(&db, "SELECT count(*) FROM charge_intents", &["0"]).await;
        run(&db, "DELETE FROM payments").await;
    }

    for (table, set_by_an_update) in [
        ("all_intents", ["rejected_at"]),
        ("all_payments", ["disputed_at"]),
    ] {
        assert_eq!(
            columns_without_a_value(&db, table).await,
            set_by_an_update,
            "{table}: either `three_orders` gives a column no value, or the handler does not store it. \
             If only an UPDATE sets the column, list it above, in alphabetical order"
        );
    }
}

#[tokio::test]
async fn intents_share_a_commit_and_a_second_event_fails_alone() {
    let db = database().await;
    let handler = ChargeHandler::new(sandbox_settlement(&db).await);
    let first = three_orders();
    join_all(first.iter().map(|event| handler.call(event))).await;
    let commits = "SELECT count(*), count(DISTINCT xmin::text) FROM charge_intents";
    await_rows(&db, commits, &["3,1"]).await;

    let [new, ..] = three_orders();
    let second = second_event(&first[0]);
    let (new, second) = tokio::join!(handler.call(&new), handler.call(&second));

    assert!(matches!(new, Ok(Some(_))));
    assert!(matches!(second, Err(HandlerError::Reject(_))));
}

/// The cases above cannot show this, because an event that no consumer has delivered always begins
/// with a look-up.
#[tokio::test]
async fn a_group_tells_each_event_whether_it_is_a_repeat() {
    let db = database().await;
    sandbox_settlement(&db).await;
    let intents = three_orders().map(|event| NewIntent::of(&event, SANDBOX));
    charge_intent::insert(&db, &intents[1..2]).await.unwrap();

    let rows = charge_intent::insert(&db, &intents).await.unwrap();

    let is_repeat: Vec<_> = rows.into_iter().map(|row| row.unwrap().is_repeat).collect();
    assert_eq!(is_repeat, [false, true, false]);
}

/// An instance learns of a move only with its next check, so the statement must stop it.
#[tokio::test]
async fn settings_that_have_just_been_revoked_record_no_intent() {
    let db = database().await;
    let handler = ChargeHandler::new(sandbox_settlement(&db).await);
    run(&db, "DELETE FROM accepted_gateways").await;

    let events = three_orders();
    for result in join_all(events.iter().map(|event| handler.call(event))).await {
        let error = result.map(drop).unwrap_err();
        assert!(matches!(error, HandlerError::Unavailable(_)), "{error}");
    }
    await_rows(&db, "SELECT count(*) FROM charge_intents", &["0"]).await;
}

/// Otherwise the time of a burst would grow with the square of its size.
#[tokio::test]
async fn a_payment_finds_its_intent_by_the_index_although_the_table_was_empty() {
    let db = database().await;
    run(&db, "VACUUM ANALYZE charge_intents").await;
    let handler = ChargeHandler::new(sandbox_settlement(&db).await);
    let event = order_created(Uuid::now_v7(), 100);
    let output = handler.call(&event).await.unwrap();
    let mut tx = begin(&db).await;
    let scans = "SELECT pg_stat_get_xact_numscans('charge_intents'::regclass)";
    let scans = || sqlx::query_scalar::<_, i64>(scans);
    let before = scans().fetch_one(&mut *tx).await.unwrap();

    handler.handle(&mut tx, &event, &output).await.unwrap();

    assert_eq!(scans().fetch_one(&mut *tx).await.unwrap(), before);
}

/// The pool of these tests has no lock timeout, so a statement that waited would wait for ever.
#[tokio::test]
async fn a_locked_intent_or_payment_holds_up_no_other_order() {
    let db = database().await;
    let handler = ChargeHandler::new(sandbox_settlement(&db).await);
    let [stored, locked, free] = [100; 3].map(|amount| order_created(Uuid::now_v7(), amount));
    let output = handler.call(&stored).await.unwrap();
    let mut tx = begin(&db).await;
    handler.handle(&mut tx, &stored, &output).await.unwrap();
    tx.commit().await.unwrap();
    handler.call(&locked).await.unwrap();
    let lock = "BEGIN; SELECT FROM charge_intents FOR UPDATE; SELECT FROM payments FOR UPDATE";
    let _lock = db.begin_with(lock).await.unwrap();

    let refund = store::request_refund(&db, stored.data.order_id);
    let calls = async { tokio::join!(handler.call(&locked), handler.call(&free), refund) };
    let (locked, free, refund) = timeout(WAIT_TIMEOUT, calls).await.unwrap();

    assert!(free.unwrap().is_some());
    assert!(matches!(locked, Err(HandlerError::Unavailable(_))));
    assert!(refund.unwrap_err().to_string().contains("lock timeout"));
}
