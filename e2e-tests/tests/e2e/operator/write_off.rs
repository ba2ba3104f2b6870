//! `payment-service write-off`, which needs the service's database and no gateway. The races with a
//! running attempt are tested in payment-service.

use std::time::Duration;

use e2e_tests::{MockGateway, Pair, Reply};
use reqwest::StatusCode;
use test_support::outboxctl::{CtlOutput, uuid};
use test_support::rows::run;
use test_support::sql::query_values;
use test_support::ui_server::{UiServer, WITH_CHANGES};
use test_support::{await_rows, new_database};
use uuid::Uuid;

use crate::payments::money::{
    allow_payments, await_alert, charged_dead_letter, pair, resolve_dead_letter,
};
use crate::support::WAIT_TIMEOUT;
use crate::support::orders::{await_payment, event_of, paid};
use crate::support::outboxctl::payments_ctl;
use crate::support::write_off::{Mode, run_write_off, write_off};

/// Makes everything that waits for the gateway old enough to be reported.
const WEEKS_PASS: &str = "
    UPDATE charge_intents SET created_at = created_at - interval '3 weeks';
    UPDATE payments SET checked_at = checked_at - interval '3 weeks',
                        refund_requested_at = refund_requested_at - interval '3 weeks'";

#[track_caller]
fn assert_prints(output: &CtlOutput, code: i32, texts: &[&str]) {
    assert_eq!(output.code, code, "{output:?}");
    let printed = if code == 0 { &output.out } else { &output.err };
    for text in texts {
        assert!(printed.contains(text), "{text} is missing from {output:?}");
    }
}

/// Every column of both tables of money.
async fn rows(pair: &Pair) -> Vec<String> {
    query_values(&pair.payments_db, "SELECT payments::text FROM payments UNION SELECT charge_intents::text FROM charge_intents ORDER BY 1").await
}

/// Writes off twice, as in the runbook, while the service is stopped so that only the command can
/// change a row. `details` is what the command must show.
async fn assert_written_off_once_and_only_with_yes(pair: &Pair, payment: Uuid, details: &[&str]) {
    pair.payments[0].kill().await.unwrap();
    // PostgreSQL still completes a commit that the service has sent just before it was killed.
    let busy_sessions = "SELECT pid FROM pg_stat_activity
        WHERE datname = current_database() AND application_name = 'payment-service' AND state <> 'idle'";
    await_rows(&pair.payments_db, busy_sessions, &[]).await;
    let url = &pair.payments_url;

    let before = rows(pair).await;
    let dry_run = run_write_off(url, payment, Mode::DryRun).await;
    assert_prints(&dry_run, 0, details);
    assert_prints(&dry_run, 0, &["Nothing was changed. Add --yes"]);
    assert_eq!(rows(pair).await, before);

    let real = run_write_off(url, payment, Mode::Yes).await;
    assert_prints(&real, 0, details);
    assert_prints(&real, 0, &["is now written off"]);
    await_rows(&pair.payments_db, "SELECT * FROM outboxctl_problems()", &[]).await;

    let after = rows(pair).await;
    for mode in [Mode::DryRun, Mode::Yes] {
        let repeat = run_write_off(url, payment, mode).await;
        assert_prints(&repeat, 0, &["is already written off"]);
    }
    assert_eq!(rows(pair).await, after);
}

#[tokio::test]
async fn an_operator_writes_a_payment_off_once_and_only_with_yes() {
    let pair = Pair::start().await;
    let order = pair.place(12500, "EUR").await.id;
    pair.await_status(order, "paid").await;
    // The sandbox refuses to refund a charge that it has not made.
    let db = &pair.payments_db;
    run(db, "UPDATE payments SET charge_id = 'pi_real'").await;
    pair.cancel(order).await;
    payments_ctl(&pair).await_problem("is not refunded").await;

    let payment = pair.payment_of(order).await.unwrap().id;
    let details = [
        &*format!("order:   {order}"),
        "amount:  12500 minor units of EUR",
        "charge:  pi_real",
        &format!(
            "problem: payment {payment} of 12500 minor units of EUR for order {order} is not refunded: the"
        ),
    ];
    assert_written_off_once_and_only_with_yes(&pair, payment, &details).await;
}

#[tokio::test]
async fn an_operator_writes_a_charge_without_a_payment_off_once_and_only_with_yes() {
    let gateway = MockGateway::start(|_| Reply::Done).await;
    let pair = pair(&gateway).start().await;
    let (order, created) = charged_dead_letter(&pair).await;
    await_alert(&pair, order).await;
    let ctl = payments_ctl(&pair);
    let ui = UiServer::start(&ctl, &WITH_CHANGES).await;
    let timeline = format!("/timeline?of={order}");
    let discard = format!("/change?service=payment-service&repair=discard&of={created}");
    let listed = ctl.json(&["dead-letters", "list"]).await;
    let of_dead_letter = format!("/timeline?of={}", uuid(&listed[0]["dead_letter_id"]));
    for path in [&timeline, &of_dead_letter, &discard] {
        ui.await_text(path, "the customer may have been charged")
            .await;
    }
    for command in [&["show"][..], &["dead-letters", "discard"]] {
        let printed = ctl
            .run(&[command, &[&created.to_string()]].concat())
            .await
            .out;
        let words = Vec::from_iter(printed.split_whitespace()).join(" ");
        assert!(words.contains("may have been charged"), "{printed}");
    }

    let details = [
        &*format!("order:   {order}"),
        "amount:  777 minor units of EUR",
        "charge:  unknown",
        "of 777 minor units of EUR for order",
        "its event became a dead letter. Retry the event, or if it is discarded, follow",
    ];
    assert_written_off_once_and_only_with_yes(&pair, created, &details).await;
    ui.await_text(&timeline, "the charge is written off").await;
}

#[tokio::test]
async fn the_timeline_of_a_retried_dead_letter_does_not_date_the_charge_to_the_retry() {
    let gateway = MockGateway::start(|_| Reply::Done).await;
    let pair = pair(&gateway).start().await;
    let (order, created) = charged_dead_letter(&pair).await;
    let steps = format!("outboxctl_timeline('{{{created}}}')");
    let is_dated_to_first_attempt = format!("SELECT at = created_at FROM {steps}, charge_intents");
    await_rows(&pair.payments_db, &is_dated_to_first_attempt, &["t"]).await;

    allow_payments(&pair).await;
    resolve_dead_letter(&pair, "retry", created).await;
    pair.await_status(order, "paid").await;

    let claims = format!("SELECT split_part(description, ':', 1) FROM {steps}");
    await_rows(
        &pair.payments_db,
        &claims,
        &[r#""took the money by this time""#],
    )
    .await;
}

#[tokio::test]
async fn a_write_off_refuses_an_unknown_id_and_a_healthy_payment() {
    let pair = Pair::start().await;
    let url = &pair.payments_url;
    let order = paid(&pair).await.id;
    let payment = pair.payment_of(order).await.unwrap().id;

    for mode in [Mode::DryRun, Mode::Yes] {
        let unknown = run_write_off(url, order, mode).await;
        assert_prints(&unknown, 1, &["no such payment"]);
        let healthy = run_write_off(url, payment, mode).await;
        assert_prints(&healthy, 1, &["does not report this payment"]);
    }

    pair.cancel(order).await;
    pair.await_status(order, "refunded").await;
}

/// Each order gets another kind of line from `outboxctl_problems()`, and its amount tells the gateway
/// what to do.
#[tokio::test]
#[ignore = "long drill"]
async fn no_kind_of_problem_lets_a_charge_that_is_written_off_pay_for_its_order() {
    const REJECTED_REFUND: i64 = 101;
    const UNANSWERED_REFUND: i64 = 102;
    const PENDING_REFUND: i64 = 103;
    const PENDING_CHARGE: i64 = 104;
    const UNANSWERED_CHARGE: i64 = 105;
    const NEVER: Duration = Duration::from_hours(1);
    let gateway = MockGateway::start(|call| match (call.amount(), call.is_refund()) {
        (REJECTED_REFUND, true) => Reply::Rejected("balance_insufficient"),
        (UNANSWERED_REFUND, true) => Reply::Status(503),
        (PENDING_REFUND, true) | (PENDING_CHARGE, false) => Reply::Pending(NEVER),
        (UNANSWERED_CHARGE, false) => Reply::DoneWithStatus(500),
        _ => Reply::Done,
    })
    .await;
    let pair = pair(&gateway).start().await;
    let db = &pair.payments_db;

    let (dead_letter, created) = charged_dead_letter(&pair).await;
    allow_payments(&pair).await;
    gateway.forbid_look_ups();
    let unanswered = pair.place(UNANSWERED_CHARGE, "EUR").await.id;
    let pending = pair.place(PENDING_CHARGE, "EUR").await.id;
    let mut lines = vec![
        (dead_letter, "has no payment and is not refunded"),
        (unanswered, "has no known outcome"),
    ];
    for (amount, line) in [
        (REJECTED_REFUND, "is not refunded: balance_insufficient"),
        (UNANSWERED_REFUND, "is not refunded: no outcome yet"),
        (PENDING_REFUND, "is not refunded: the refund is pending"),
    ] {
        let order = pair.place(amount, "EUR").await.id;
        pair.await_status(order, "paid").await;
        pair.cancel(order).await;
        lines.push((order, line));
    }
    let payments = "SELECT status, refund_requested_at IS NOT NULL AS is_requested,
                           refund_error IS NOT NULL AS has_error FROM payments ORDER BY amount";
    let expected = [
        "captured,t,t",
        "captured,t,f",
        "refund_pending,t,f",
        "pending,f,f",
    ];
    await_rows(db, payments, &expected).await;
    await_rows(db, "SELECT count(*) FROM charge_intents", &["2"]).await;
    run(db, WEEKS_PASS).await;

    // The operator tries to write each line off.
    let ctl = payments_ctl(&pair);
    for (order, line) in &lines {
        ctl.await_problem(&format!("for order {order} {line}"))
            .await;
        write_off(&pair, event_of(&pair, *order, "OrderCreated").await).await;
    }
    let payment = event_of(&pair, pending, "OrderCreated").await;
    let refusal = run_write_off(&pair.payments_url, payment, Mode::Yes).await;
    assert_prints(&refusal, 1, &["can still pay for its order"]);

    // The gateway answers again, and has the money of every order.
    gateway.set_status(pending, "captured");
    gateway.allow_look_ups();
    resolve_dead_letter(&pair, "retry", created).await;
    pair.await_status(pending, "paid").await;

    // Only the payment that was refused has paid for its order, and it is still refundable.
    pair.cancel(pending).await;
    pair.await_status(pending, "refunded").await;
    assert_eq!(gateway.statuses_of(pending), ["refunded"]);
    pair.await_status(dead_letter, "declined").await;
    pair.await_status(unanswered, "declined").await;
    let waiting =
        "SELECT event_type FROM inbox_timeouts UNION ALL SELECT event_type FROM parked_events";
    await_rows(db, waiting, &[]).await;
    for (order, line) in lines {
        if [dead_letter, unanswered].contains(&order) {
            assert!(pair.api.cancel(order).await.is_err(), "{line}");
        } else {
            assert_eq!(pair.cancel(order).await.status, "cancelled", "{line}");
        }
        assert_eq!(gateway.statuses_of(order), ["captured"], "{line}");
    }
    await_rows(db, "SELECT * FROM outboxctl_problems()", &[]).await;
}

#[tokio::test]
async fn a_pending_payment_is_written_off_only_after_its_order_is_cancelled() {
    let gateway = MockGateway::start(|call| match call.is_refund() {
        true => Reply::Status(403),
        false => Reply::Pending(Duration::from_hours(1)),
    })
    .await;
    gateway.forbid_look_ups();
    let pair = pair(&gateway).start().await;
    let db = &pair.payments_db;
    let order = pair.place(100, "EUR").await.id;
    let state = "SELECT status, refund_requested_at IS NOT NULL FROM payments";
    await_rows(db, state, &["pending,f"]).await;
    run(db, WEEKS_PASS).await;
    let payment = pair.payment_of(order).await.unwrap().id;

    for mode in [Mode::DryRun, Mode::Yes] {
        let refusal = run_write_off(&pair.payments_url, payment, mode).await;
        let cancel = format!("order-service cancel {order}");
        assert_prints(&refusal, 1, &["Repair the gateway", &cancel]);
    }
    pair.cancel(order).await;
    await_rows(db, state, &["pending,t"]).await;
    write_off(&pair, payment).await;

    gateway.set_status(order, "captured");
    gateway.allow_look_ups();
    let answered = "SELECT status FROM payments WHERE checked_at > now() - interval '1 hour'";
    await_rows(db, answered, &["pending"]).await;
}

#[tokio::test]
async fn a_refund_that_completes_after_its_write_off_is_found_despite_failed_look_ups() {
    let gateway = MockGateway::start(|call| match call.is_refund() {
        true => Reply::Pending(Duration::from_hours(1)),
        false => Reply::Done,
    });
    let gateway = gateway.await.showing_pending_refunds();
    let pair = pair(&gateway).start().await;
    let order = paid(&pair).await.id;
    pair.cancel(order).await;
    await_payment(&pair, order, "refund_pending").await;
    pair.payments[0].terminate(WAIT_TIMEOUT).await.unwrap();
    run(&pair.payments_db, WEEKS_PASS).await;
    write_off(&pair, event_of(&pair, order, "OrderCreated").await).await;

    gateway.set_status(order, "refunded");
    gateway.fail_look_ups([StatusCode::TOO_MANY_REQUESTS, StatusCode::BAD_GATEWAY]);
    pair.payments[0].restart().await.unwrap();

    pair.await_status(order, "refunded").await;
}

#[tokio::test]
async fn a_write_off_does_not_migrate_a_wrong_database() {
    let url = new_database("empty").await.unwrap();

    let output = run_write_off(&url, Uuid::nil(), Mode::Yes).await;

    assert_prints(&output, 1, &["outbox_check_write"]);
    let tables = "SELECT tablename FROM pg_tables WHERE schemaname = 'public'";
    await_rows(&sqlx::PgPool::connect(&url).await.unwrap(), tables, &[]).await;
}
