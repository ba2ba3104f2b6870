//! What real providers document: keys that expire, replayed errors, calls in flight, and pending
//! outcomes.

use std::time::Duration;

use e2e_tests::{Call, MockGateway, Pair, PairBuilder, Reply};
use test_support::outboxctl::kinds;
use test_support::sql::{query_value, run};
use test_support::{Postgres, await_eq, await_rows, eventually, http_client};
use uuid::Uuid;

use super::disputes::look_up_until;
use super::money::audit_charges;
use crate::support::WAIT_TIMEOUT;
use crate::support::orders::paid;
use crate::support::outboxctl::payments_ctl;
use crate::support::write_off::write_off;

const FOREVER: Duration = Duration::from_hours(1);

fn pair(gateway: &MockGateway) -> PairBuilder {
    Pair::builder()
        .payment_setting("PAYMENT_GATEWAY_URL", gateway.url())
        .payment_setting("CONSUMER_BACKOFF_MAX", "200ms")
}

async fn await_payment(pair: &Pair, order: Uuid, status_and_reason: &str) {
    eventually(
        WAIT_TIMEOUT,
        &format!("the payment of {order} is {status_and_reason}"),
        async || {
            let payment = pair.payment_of(order).await.ok_or("missing")?;
            let found = [Some(payment.status), payment.reason]
                .into_iter()
                .flatten()
                .collect::<Vec<_>>()
                .join(": ");
            (found == status_and_reason).ok_or(found)
        },
    )
    .await;
}

pub async fn await_statuses(gateway: &MockGateway, order: Uuid, expected: &[&str]) {
    await_eq("the gateway agrees", expected, async || {
        gateway.statuses_of(order)
    })
    .await;
}

/// The ledger agrees with the orders, and nothing waits.
pub async fn assert_settled(pair: &Pair, gateway: &MockGateway, orders: &[Uuid]) {
    pair.assert_guarantees(&orders.iter().copied().collect())
        .await;
    assert_eq!(
        pair.checker().await.check_gateway(gateway).await.unwrap(),
        [""; 0]
    );
}

#[tokio::test]
#[ignore = "long drill"]
async fn a_call_in_doubt_moves_money_once_although_its_key_has_expired() {
    let script = |call: &Call| match (call.attempt, call.amount()) {
        (1, 1) => Reply::DoneWithoutResponse,
        (1, _) => Reply::DoneWithStatus(500),
        _ => Reply::Done,
    };
    for key_lifetime in [Duration::ZERO, FOREVER] {
        let gateway = MockGateway::start(script)
            .await
            .with_key_lifetime(key_lifetime);
        let pair = pair(&gateway)
            .payment_setting("GATEWAY_TIMEOUT", "500ms")
            .start()
            .await;
        let orders = [pair.place(1, "EUR").await.id, pair.place(2, "EUR").await.id];
        for order in orders {
            pair.await_status(order, "paid").await;
            pair.cancel(order).await;
        }
        assert_settled(&pair, &gateway, &orders).await;
        assert_eq!(
            gateway.calls().len(),
            4,
            "one charge and one refund for each order"
        );
    }
}

#[tokio::test]
#[ignore = "long drill"]
async fn a_rejection_of_a_call_that_is_in_flight_declines_nothing() {
    let gateway = MockGateway::start(|_| Reply::InFlightFor(Duration::from_secs(3))).await;
    let pair = pair(&gateway)
        .payment_setting("GATEWAY_TIMEOUT", "500ms")
        .start()
        .await;
    let order = pair.place(100, "EUR").await.id;
    pair.await_status(order, "paid").await;
    assert!(gateway.calls().len() > 1, "a repeat was rejected");
    pair.cancel(order).await;
    assert_settled(&pair, &gateway, &[order]).await;
}

#[tokio::test]
#[ignore = "long drill"]
async fn a_charge_that_outlasts_the_processing_time_is_refunded() {
    let gateway = MockGateway::start(|call| match call.is_refund() {
        false => Reply::InFlightFor(Duration::from_secs(6)),
        true => Reply::Done,
    });
    let gateway = gateway.await;
    let pair = pair(&gateway).payment_setting("GATEWAY_TIMEOUT", "300ms");
    let pair = pair
        .payment_setting("GATEWAY_PROCESSING_TIME", "300ms")
        .start()
        .await;
    let order = pair.place(100, "EUR").await.id;
    pair.await_status(order, "declined").await;
    await_statuses(&gateway, order, &["refunded"]).await;
    assert_settled(&pair, &gateway, &[order]).await;
}

#[tokio::test]
#[ignore = "long drill"]
async fn a_refused_order_is_declined_with_the_providers_reason_also_after_a_call_in_doubt() {
    let gateway = MockGateway::start(|call| match (call.attempt, call.amount()) {
        (1, 2) => Reply::Status(503),
        (_, 3) => Reply::Rejected("no such payment method: tok_private"),
        _ => Reply::Rejected("amount_too_small"),
    });
    let gateway = gateway.await;
    let pair = pair(&gateway)
        .setting("RUST_LOG", "debug")
        .payment_setting("GATEWAY_PROCESSING_TIME", "1s");
    let pair = pair.start().await;
    let mut orders = Vec::new();
    for (amount, reason) in [
        (1, "amount_too_small"),
        (2, "amount_too_small"),
        (3, "no such payment method: …"),
    ] {
        let order = pair
            .api
            .place_with(Uuid::new_v4(), amount, "EUR", Some("tok_private"))
            .await
            .unwrap()
            .id;
        await_payment(&pair, order, &format!("declined: {reason}")).await;
        orders.push(order);
    }
    assert_settled(&pair, &gateway, &orders).await;
    assert_eq!(
        gateway
            .calls()
            .iter()
            .filter(|call| call.amount() == 1)
            .count(),
        1,
        "no request is repeated"
    );
    assert_eq!(gateway.calls()[0].json()["payment_method"], "tok_private");
    for service in pair.orders.iter().chain(&pair.payments) {
        assert!(
            !service.log().contains("tok_private"),
            "it is in {}",
            service.log_path().display()
        );
    }
}

#[tokio::test]
#[ignore = "long drill"]
async fn a_pending_charge_is_followed_until_it_is_final_or_cancelled() {
    let gateway = MockGateway::start(|call| {
        if call.is_refund() {
            Reply::Done
        } else {
            Reply::Pending(FOREVER)
        }
    })
    .await;
    let pair = pair(&gateway).start().await;
    let mut orders = Vec::new();
    for _ in 0..3 {
        let order = pair.place(100, "EUR").await.id;
        await_payment(&pair, order, "pending").await;
        assert_eq!(pair.order(order).await.status, "pending");
        orders.push(order);
    }
    payments_ctl(&pair).json(&["status"]).await;
    payments_ctl(&pair).json(&["audit"]).await;

    gateway.set_status(orders[0], "captured");
    gateway.set_status(orders[1], "declined");
    pair.cancel(orders[2]).await;
    pair.await_status(orders[0], "paid").await;
    pair.await_status(orders[1], "declined").await;
    await_payment(&pair, orders[2], "declined: cancelled").await;
    assert_settled(&pair, &gateway, &orders).await;
    await_rows(
        &pair.payments_db,
        "SELECT count(*) FROM inbox_timeouts",
        &["0"],
    )
    .await;
    assert_eq!(
        gateway.calls().len(),
        4,
        "three charges and one cancellation"
    );
}

#[tokio::test]
#[ignore = "long drill"]
async fn a_charge_that_is_pending_at_the_deadline_is_cancelled_and_its_order_declined() {
    let gateway = MockGateway::start(|call| {
        if call.is_refund() {
            Reply::Done
        } else {
            Reply::Pending(FOREVER)
        }
    })
    .await;
    let pair = pair(&gateway)
        .payment_setting("PAYMENT_DEADLINE", "4s")
        .start()
        .await;
    let order = pair.place(100, "EUR").await.id;
    await_payment(&pair, order, "declined: expired").await;
    assert_settled(&pair, &gateway, &[order]).await;
}

#[tokio::test]
#[ignore = "long drill"]
async fn the_deadline_declines_an_order_whose_charge_never_gets_an_answer() {
    let gateway = MockGateway::start(|_| Reply::Status(500)).await;
    let pair = pair(&gateway).payment_setting("PAYMENT_DEADLINE", "4s");
    let pair = pair.start().await;
    let order = pair.place(100, "EUR").await.id;
    await_payment(&pair, order, "declined: expired").await;
    assert_settled(&pair, &gateway, &[order]).await;
}

#[tokio::test]
#[ignore = "long drill"]
async fn an_order_is_refunded_only_when_its_pending_refund_has_completed() {
    let gateway = MockGateway::start(|call| {
        if call.is_refund() {
            Reply::Pending(FOREVER)
        } else {
            Reply::Done
        }
    })
    .await;
    let pair = pair(&gateway).start().await;
    let order = paid(&pair).await.id;
    pair.cancel(order).await;
    await_payment(&pair, order, "refund_pending").await;
    eventually(WAIT_TIMEOUT, "it is looked up", async || {
        gateway.look_ups().pop().ok_or("not yet")
    })
    .await;
    assert_eq!(pair.order(order).await.status, "cancelled");

    gateway.set_status(order, "refunded");
    assert_settled(&pair, &gateway, &[order]).await;
    assert_eq!(gateway.calls().len(), 2);
}

#[tokio::test]
#[ignore = "long drill"]
async fn a_refund_that_is_in_flight_during_a_restore_and_fails_is_requested_again() {
    let gateway = MockGateway::start(|call| match call.attempt {
        1 if call.is_refund() => Reply::Declined("bank_unavailable"),
        _ => Reply::Done,
    });
    let gateway = gateway.await;
    let pair = pair(&gateway).payment_setting("GATEWAY_PROCESSING_TIME", "1s");
    let pair = pair.start().await;
    let order = paid(&pair).await.id;
    let postgres = Postgres::shared().await.unwrap();
    let backup = postgres.save_database(&pair.payments_url).await.unwrap();

    gateway.hold();
    pair.cancel(order).await;
    eventually(WAIT_TIMEOUT, "the refund is in flight", async || {
        gateway.calls().pop().filter(Call::is_refund).ok_or(())
    })
    .await;
    postgres.restore_database(&backup).await.unwrap();
    gateway.release();

    pair.await_status(order, "refunded").await;
    assert_settled(&pair, &gateway, &[order]).await;
}

#[tokio::test]
#[ignore = "long drill"]
async fn a_pending_refund_that_fails_unseen_is_requested_again_after_the_deadline() {
    let gateway = MockGateway::start(|call| match call.attempt {
        1 if call.is_refund() => Reply::PendingThenDeclined(Duration::ZERO),
        _ => Reply::Done,
    });
    let gateway = gateway.await;
    let pair = pair(&gateway).payment_setting("PAYMENT_DEADLINE", "4s");
    let pair = pair
        .payment_setting("GATEWAY_PROCESSING_TIME", "1s")
        .start()
        .await;
    let order = paid(&pair).await.id;
    pair.cancel(order).await;
    assert_settled(&pair, &gateway, &[order]).await;
}

#[tokio::test]
#[ignore = "long drill"]
async fn the_audit_reports_a_refund_in_the_providers_dashboard_and_a_cancellation_records_it() {
    let gateway = MockGateway::start(|_| Reply::Done).await;
    let pair = pair(&gateway).start().await;
    let order = paid(&pair).await.id;
    gateway.set_status(order, "refunded");
    let audit = audit_charges(&pair, gateway.url(), &["--json"]).await;
    assert_eq!(
        (audit.code, kinds(&audit.json())["charge_differs"].len()),
        (1, 1)
    );
    pair.cancel(order).await;
    assert_settled(&pair, &gateway, &[order]).await;
}

/// Before the restore, timeouts appended most of these events. Afterwards, other handlers repeat
/// them.
#[tokio::test]
#[ignore = "long drill"]
async fn a_restore_repeats_no_charge_and_no_event_although_every_key_has_expired() {
    let gateway = MockGateway::start(|call| match call.amount() {
        100 => Reply::Done,
        _ => Reply::Pending(FOREVER),
    });
    let gateway = gateway.await.with_key_lifetime(Duration::ZERO);
    let pair = pair(&gateway).start().await;
    let place_pending = async || {
        let order = pair.place(200, "EUR").await.id;
        await_payment(&pair, order, "pending").await;
        order
    };
    let paid_before = paid(&pair).await.id;
    let pending_before = place_pending().await;
    let postgres = Postgres::shared().await.unwrap();
    let backup = postgres.save_database(&pair.payments_url).await.unwrap();

    let paid_after = paid(&pair).await.id;
    let [captured, refunded, cancelled] = [
        place_pending().await,
        place_pending().await,
        place_pending().await,
    ];
    for order in [pending_before, captured, refunded] {
        gateway.set_status(order, "captured");
    }
    for order in [pending_before, refunded] {
        pair.await_status(order, "paid").await;
        pair.cancel(order).await;
        await_payment(&pair, order, "refund_pending").await;
        gateway.set_status(order, "refunded");
    }
    pair.cancel(paid_before).await;
    pair.cancel(cancelled).await;
    let orders = [
        paid_before,
        pending_before,
        paid_after,
        captured,
        refunded,
        cancelled,
    ];
    assert_settled(&pair, &gateway, &orders).await;
    let calls = gateway.calls().len();

    postgres.restore_database(&backup).await.unwrap();
    assert_settled(&pair, &gateway, &orders).await;
    assert_eq!(gateway.calls().len(), calls, "look-ups suffice");
    await_rows(
        &pair.payments_db,
        "SELECT count(*) FROM recovered_events WHERE resolved_at IS NULL",
        &["0"],
    )
    .await;
}

#[tokio::test]
async fn the_refund_of_a_declined_payment_is_a_problem_once_it_has_been_pending_for_14_days() {
    let gateway = MockGateway::start(|call| match call.attempt {
        _ if call.is_refund() => Reply::Pending(FOREVER),
        _ if call.key == "late" => Reply::Done,
        1 => Reply::Status(503),
        _ => Reply::Rejected("in_flight"),
    });
    let gateway = gateway.await.showing_pending_refunds();
    let pair = pair(&gateway).payment_setting("GATEWAY_PROCESSING_TIME", "10ms");
    let pair = pair.start().await;
    let db = &pair.payments_db;
    let order = pair.place(100, "EUR").await.id;
    pair.await_status(order, "declined").await;
    // The first request takes the money after all.
    let late = http_client().post(format!("{}/charges", gateway.url()));
    let late = late.header("Idempotency-Key", "late");
    late.json(&gateway.calls()[0].json()).send().await.unwrap();
    let is_accepted = "SELECT charge_id IS NOT NULL, refund_error FROM payments";
    await_rows(db, is_accepted, &["t,"]).await;
    let problems = "SELECT count(*) FROM outboxctl_problems()";
    await_rows(db, problems, &["0"]).await;

    let days_pass = "UPDATE payments SET refund_requested_at = now() - interval '15 days'";
    run(db, days_pass).await;
    look_up_until(&pair, problems, "1").await;
    let problem = format!("for order {order} is not refunded: the refund is pending");
    payments_ctl(&pair).await_problem(&problem).await;

    gateway.set_status(order, "refunded");
    look_up_until(&pair, problems, "0").await;
}

#[tokio::test]
async fn a_gateway_on_this_machine_is_called_without_the_proxy() {
    let gateway = MockGateway::start(|_| Reply::Done).await;
    let pair = pair(&gateway)
        .payment_setting("HTTP_PROXY", "http://127.0.0.1:1")
        .payment_setting("NO_PROXY", "example.com")
        .start()
        .await;
    let order = pair.place(100, "EUR").await.id;
    pair.await_status(order, "paid").await;
}

#[tokio::test]
async fn a_pending_payment_is_a_problem_only_while_its_calls_keep_failing() {
    let gateway = MockGateway::start(|_| Reply::Pending(Duration::from_hours(1))).await;
    gateway.forbid_look_ups();
    let pair = pair(&gateway).start().await;
    let db = &pair.payments_db;
    let order = pair.place(100, "EUR").await.id;
    await_payment(&pair, order, "pending").await;
    run(
        db,
        "UPDATE payments SET checked_at = now() - interval '1 hour'",
    )
    .await;
    let problems = "SELECT problem LIKE '%no answer from the gateway%' FROM outboxctl_problems()";
    await_rows(db, problems, &["t"]).await;

    gateway.allow_look_ups();
    await_rows(db, problems, &[]).await;
    await_payment(&pair, order, "pending").await;
}

#[tokio::test]
#[ignore = "long drill"]
async fn only_an_operator_learns_that_a_card_is_reported_stolen() {
    const CODES: [&str; 5] = [
        "stolen_card",
        "lost_card",
        "fraudulent",
        "merchant_blacklist",
        "expired_card",
    ];
    let gateway =
        MockGateway::start(|call| Reply::Declined(CODES[call.amount() as usize - 1])).await;
    let pair = pair(&gateway).start().await;
    for (amount, code) in (1..).zip(CODES) {
        let order = pair.place(amount, "EUR").await.id;
        pair.await_status(order, "declined").await;
        let public = if code == "expired_card" {
            code
        } else {
            "generic_decline"
        };
        assert_eq!(
            pair.payment_of(order).await.unwrap().reason.as_deref(),
            Some(public)
        );
        let stored = format!(
            "SELECT reason, payload ->> 'reason' FROM payments JOIN outbox_events ON aggregate_id = id::text
             WHERE order_id = '{order}'"
        );
        await_rows(&pair.payments_db, &stored, &[&format!("{code},{public}")]).await;
    }
}

#[tokio::test]
async fn a_write_off_ends_the_look_ups_that_keep_failing() {
    let gateway = MockGateway::start(|call| match call.is_refund() {
        true => Reply::Rejected("card_closed"),
        false => Reply::Done,
    });
    let gateway = gateway.await;
    gateway.forbid_look_ups();
    let pair = pair(&gateway).start().await;
    let order = paid(&pair).await.id;
    pair.cancel(order).await;
    let parked = "SELECT event_type FROM parked_events WHERE failures > 0";
    await_rows(&pair.payments_db, parked, &["CheckPayment"]).await;

    write_off(&pair, pair.payment_of(order).await.unwrap().id).await;

    let half_an_hour_passes = "UPDATE inbox_timeouts
        SET payload = convert_to(jsonb_set(convert_from(payload, 'UTF8')::jsonb, '{errors}', '11')::text, 'UTF8')";
    let left = "SELECT count(*) + (SELECT count(*) FROM inbox_timeouts) FROM parked_events";
    await_eq("no look-up is left", 0, async || {
        run(&pair.payments_db, half_an_hour_passes).await;
        query_value::<i64>(&pair.payments_db, left).await
    })
    .await;
}
