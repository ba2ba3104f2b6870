//! Follows "Move to another gateway or account" in docs/gateway.md.

use std::collections::BTreeSet;
use std::time::Duration;

use e2e_tests::{MockGateway, Reply, Service};
use sqlx::AssertSqlSafe;
use test_support::await_rows;
use test_support::rows::run;
use uuid::Uuid;

use super::money::pair;
use crate::support::WAIT_TIMEOUT;
use crate::support::orders::{event_of, paid};
use crate::support::outboxctl::payments_ctl;
use crate::support::pages::sql_blocks;
use crate::support::write_off::write_off;

const LOST_RESPONSE: i64 = 501;
const PENDING: i64 = 502;

#[tokio::test]
#[ignore = "long drill"]
async fn a_move_from_a_gateway_that_does_not_answer_charges_nobody_twice() {
    let [list, write_intents_off] =
        sql_blocks("docs/gateway.md", "Move to another gateway or account");
    let old = MockGateway::start(|call| match call.amount() {
        LOST_RESPONSE => Reply::DoneWithTruncatedResponse,
        PENDING => Reply::Pending(Duration::from_hours(1)),
        _ => Reply::Done,
    })
    .await;
    old.forbid_look_ups();
    let pair = pair(&old).start().await;
    let db = &pair.payments_db;
    let paid_before = paid(&pair).await.id;
    let pending = pair.place(PENDING, "EUR").await.id;
    let in_doubt = pair.place(LOST_RESPONSE, "EUR").await.id;
    await_rows(db, "SELECT count(*) FROM payments", &["2"]).await;
    await_rows(db, "SELECT is_repeat FROM charge_intents", &["t"]).await;
    assert_eq!(old.statuses_of(in_doubt), ["captured"]);

    // Steps 2 to 4.
    pair.payments[0].terminate(WAIT_TIMEOUT).await.unwrap();
    let placed_meanwhile = pair.place(100, "EUR").await.id;
    let listed: Vec<Uuid> = sqlx::query_scalar(AssertSqlSafe(list))
        .fetch_all(db)
        .await
        .unwrap();
    assert_eq!(BTreeSet::from_iter(listed), [pending, in_doubt].into());
    run(db, &write_intents_off).await;

    // Step 6.
    let new = MockGateway::start(|_| Reply::Done).await;
    let settings = [
        ("DATABASE_URL", &*pair.payments_url),
        ("NATS_URL", pair.nats.url()),
        ("PAYMENT_GATEWAY_URL", new.url()),
    ];
    let _moved = Service::start("payment-service", &settings).await.unwrap();
    pair.await_status(placed_meanwhile, "paid").await;
    pair.await_status(in_doubt, "declined").await;

    // Steps 7 and 8, and a later cancellation of an order that was paid at the old gateway.
    for order in [pending, paid_before] {
        pair.cancel(order).await;
        let problem = format!("{order} is not refunded: the gateway does not know the charge");
        payments_ctl(&pair).await_problem(&problem).await;
        write_off(&pair, event_of(&pair, order, "OrderCreated").await).await;
    }
    await_rows(db, "SELECT * FROM outboxctl_problems()", &[]).await;
    let charged: Vec<Uuid> = new.charges().iter().map(|charge| charge.order_id).collect();
    assert_eq!(charged, [placed_meanwhile]);
}
