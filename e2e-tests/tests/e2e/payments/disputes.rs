//! An order's status follows its money through a dispute.

use std::time::Duration;

use e2e_tests::{MockGateway, Pair, Reply};
use test_support::await_rows;
use test_support::rows::run;

use super::money::audit_charges;
use super::providers::assert_settled;
use super::webhooks::{notify, pair};
use crate::support::orders::{await_payment, paid};

const PROBLEMS: &str = "SELECT problem FROM outboxctl_problems()";

fn count_refund_requests(gateway: &MockGateway) -> usize {
    gateway
        .calls()
        .iter()
        .filter(|call| call.is_refund())
        .count()
}

/// Waits until a look-up has shown the open dispute of the only payment, and lets two months pass.
async fn let_the_dispute_last(pair: &Pair) {
    let db = &pair.payments_db;
    let is_seen =
        "SELECT status, disputed_at > now() - interval '1 hour', refund_requested_at IS NOT NULL
                   FROM payments";
    await_rows(db, is_seen, &["captured,t,t"]).await;
    let months_pass = "UPDATE payments SET refund_requested_at = now() - interval '60 days',
                                           disputed_at = now() - interval '60 days'";
    run(db, months_pass).await;
    look_up_until(pair, is_seen, "captured,t,t").await;
}

/// Skips the wait for the next look-up, until `query` has this one row.
pub async fn look_up_until(pair: &Pair, query: &str, row: &str) {
    let db = &pair.payments_db;
    let hurry = async {
        loop {
            let due = "UPDATE inbox_timeouts SET due_at = now() WHERE due_at > now() + interval '5 seconds'";
            run(db, due).await;
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
    };
    let rows = [row];
    tokio::select! {
        () = await_rows(db, query, &rows) => {}
        () = hurry => {}
    }
}

#[tokio::test]
async fn an_order_whose_dispute_is_lost_is_no_longer_paid() {
    let gateway = MockGateway::start(|_| Reply::Done).await;
    let pair = pair(&gateway).start().await;
    let [lost, lost_unannounced, won] = [
        paid(&pair).await.id,
        paid(&pair).await.id,
        paid(&pair).await.id,
    ];
    for order in [lost, lost_unannounced, won] {
        gateway.set_status(order, "disputed");
    }
    assert_eq!(audit_charges(&pair, gateway.url(), &[]).await.code, 0);

    // Only the webhook about the end of this dispute arrives.
    gateway.set_status(lost, "refunded");
    notify(&pair, &gateway, "chargeback", &[lost]).await;
    pair.await_status(lost, "refunded").await;

    // For these, only one webhook about the beginning of both arrives.
    notify(&pair, &gateway, "chargeback", &[lost_unannounced, won]).await;
    let seen = "SELECT count(disputed_at) FROM payments WHERE status = 'captured'";
    await_rows(&pair.payments_db, seen, &["2"]).await;
    gateway.set_status(lost_unannounced, "refunded");
    gateway.set_status(won, "captured");
    look_up_until(&pair, "SELECT count(*) FROM inbox_timeouts", "0").await;
    pair.await_status(lost_unannounced, "refunded").await;
    assert_settled(&pair, &gateway, &[lost, lost_unannounced, won]).await;
    assert_eq!(pair.order(won).await.status, "paid");
    assert_eq!(count_refund_requests(&gateway), 0);
}

#[tokio::test]
async fn a_cancelled_order_waits_for_its_dispute_without_an_alert_and_is_refunded_after_a_win() {
    let gateway = MockGateway::start(|_| Reply::Done).await;
    let pair = pair(&gateway).start().await;
    let order = paid(&pair).await.id;
    gateway.set_status(order, "disputed");
    pair.cancel(order).await;
    let_the_dispute_last(&pair).await;
    await_rows(&pair.payments_db, PROBLEMS, &[]).await;
    let requests = count_refund_requests(&gateway);
    assert!(requests <= 1, "only a first call needs no look-up");

    // Without look-ups, the service could not know that the dispute is still open.
    let mut tx = pair.payments_db.begin().await.unwrap();
    let silence = sqlx::query("UPDATE payments SET disputed_at = now() - interval '2 hours'");
    silence.execute(&mut *tx).await.unwrap();
    let problems = sqlx::query(PROBLEMS).fetch_all(&mut *tx).await.unwrap();
    assert_eq!(problems.len(), 1);
    tx.rollback().await.unwrap();

    let half_a_year = "UPDATE payments SET refund_requested_at = now() - interval '181 days'";
    run(&pair.payments_db, half_a_year).await;
    let names_the_dispute = "SELECT problem LIKE '%dispute%' FROM outboxctl_problems()";
    look_up_until(&pair, names_the_dispute, "t").await;

    gateway.set_status(order, "captured");
    look_up_until(&pair, "SELECT status FROM payments", "refunded").await;
    assert_settled(&pair, &gateway, &[order]).await;
}

#[tokio::test]
async fn a_pending_refund_that_a_dispute_ends_is_requested_again_after_a_win() {
    let gateway = MockGateway::start(|call| match call.attempt {
        1 if call.is_refund() => Reply::Pending(Duration::from_hours(1)),
        _ => Reply::Done,
    });
    let gateway = gateway.await.showing_pending_refunds();
    let pair = pair(&gateway).start().await;
    let order = paid(&pair).await.id;
    pair.cancel(order).await;
    await_payment(&pair, order, "refund_pending").await;
    gateway.set_status(order, "disputed");
    let_the_dispute_last(&pair).await;
    await_rows(&pair.payments_db, PROBLEMS, &[]).await;

    gateway.set_status(order, "captured");
    look_up_until(&pair, "SELECT status FROM payments", "refunded").await;
    assert_eq!(count_refund_requests(&gateway), 2);
}
