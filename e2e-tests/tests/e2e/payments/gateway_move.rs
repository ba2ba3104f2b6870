//! The service calls only the account that has its charges, until an operator confirms a move.

use std::time::Duration;

use e2e_tests::{MockGateway, Pair, Reply, Service};
use test_support::outboxctl::{CtlOutput, capture};
use test_support::processes::{await_metric, await_readiness, run_to_end};
use test_support::rows::run;
use test_support::{Postgres, await_rows, free_port, private_folder};
use uuid::Uuid;

use super::money::pair;
use crate::support::WAIT_TIMEOUT;
use crate::support::health::await_unhealthy;
use crate::support::orders::{event_of, paid};
use crate::support::outboxctl::payments_ctl;
use crate::support::write_off::write_off;

const URL: &str = "PAYMENT_GATEWAY_URL";
const SANDBOX: [(&str, &str); 1] = [(URL, "sandbox")];

const IS_SANDBOX: &str = "PAYMENT_GATEWAY_URL is sandbox, but";
pub const IS_OTHER_ACCOUNT: &str = "an account that knows no charge";

const LOST_RESPONSE: i64 = 501;
const PENDING: i64 = 502;

/// Leaves the database as a release that does not record its gateway would.
const FORGET_GATEWAY: &str = "DELETE FROM accepted_gateways";

/// As after a restart of the database, each attempt for an earlier order then begins with a look-up.
const RESTART_DATABASE: &str = "UPDATE inbox_epochs SET first_seen_at = now()";

pub async fn start(pair: &Pair, gateway: &[(&str, &str)]) -> Service {
    let common = [
        ("DATABASE_URL", &*pair.payments_url),
        ("DATABASE_POOL", "10"),
        ("NATS_URL", pair.nats.url()),
        ("CONSUMER_BACKOFF_MAX", "200ms"),
        ("CONSUMER_MAX_ATTEMPTS", "2"),
    ];
    let settings = [&common, gateway].concat();
    Service::start("payment-service", &settings).await.unwrap()
}

async fn stop(service: &Service) {
    service.terminate(WAIT_TIMEOUT).await.unwrap();
}

async fn confirm_move(pair: &Pair, gateway_url: &str, flags: &[&str]) -> CtlOutput {
    let arguments = [&["confirm-move"], flags].concat();
    let settings = [("DATABASE_URL", &*pair.payments_url), (URL, gateway_url)];
    capture(run_to_end("payment-service", &arguments, &settings).await)
}

/// Waits until the order's event has failed for this reason, more often than a dead letter takes.
async fn await_waiting(pair: &Pair, order: Uuid, reason: &str) {
    let sql = format!(
        "SELECT failures > 2, last_error LIKE '%{reason}%' FROM parked_events WHERE aggregate_id = '{order}'"
    );
    await_rows(&pair.payments_db, &sql, &["t,t"]).await;
}

/// A gateway that answers no look-up, so a lost response stays in doubt.
async fn failing_gateway() -> MockGateway {
    let gateway = MockGateway::start(|call| match call.amount() {
        LOST_RESPONSE => Reply::DoneWithTruncatedResponse,
        PENDING => Reply::Pending(Duration::from_hours(1)),
        _ => Reply::Done,
    })
    .await;
    gateway.forbid_look_ups();
    gateway
}

async fn place_in_doubt(pair: &Pair, gateway: &MockGateway) -> Uuid {
    let order = pair.place(LOST_RESPONSE, "EUR").await.id;
    super::providers::await_statuses(gateway, order, &["captured"]).await;
    order
}

#[tokio::test]
async fn the_sandbox_and_another_account_charge_nothing_for_a_shop_with_a_real_gateway() {
    let gateway = MockGateway::start(|_| Reply::Done).await;
    let other = MockGateway::start(|_| Reply::Done).await;
    let pair = pair(&gateway).start().await;
    paid(&pair).await;
    stop(&pair.payments[0]).await;

    let mut waiting = Vec::new();
    for is_recorded in [true, false] {
        if !is_recorded {
            run(&pair.payments_db, FORGET_GATEWAY).await;
        }
        for (settings, reason) in [
            (&SANDBOX[..], IS_SANDBOX),
            (&[(URL, other.url())], IS_OTHER_ACCOUNT),
        ] {
            let wrong = start(&pair, settings).await;
            let order = pair.place(100, "EUR").await.id;
            await_readiness(&wrong, 503, reason).await;
            await_waiting(&pair, order, reason).await;
            stop(&wrong).await;
            waiting.push(order);
        }
    }
    let stored = "SELECT count(*), (SELECT count(*) FROM charge_intents) FROM payments";
    await_rows(&pair.payments_db, stored, &["1,0"]).await;
    assert_eq!(other.calls(), []);

    pair.payments[0].restart().await.unwrap();
    for order in waiting {
        pair.await_status(order, "paid").await;
    }
    assert_eq!(gateway.charges().len(), 5);
}

#[tokio::test]
async fn a_charge_in_doubt_keeps_other_gateways_out_although_no_payment_is_stored() {
    let old = failing_gateway().await;
    let new = MockGateway::start(|_| Reply::Done).await;
    let pair = pair(&old).start().await;
    let order = place_in_doubt(&pair, &old).await;
    stop(&pair.payments[0]).await;

    for is_recorded in [true, false] {
        if !is_recorded {
            run(&pair.payments_db, FORGET_GATEWAY).await;
        }
        for (url, reason) in [(new.url(), IS_OTHER_ACCOUNT), ("sandbox", IS_SANDBOX)] {
            let wrong = start(&pair, &[(URL, url)]).await;
            await_readiness(&wrong, 503, reason).await;
            await_waiting(&pair, order, reason).await;
            stop(&wrong).await;
        }
    }
    assert_eq!(new.calls(), []);

    old.allow_look_ups();
    let new_address = format!("{}/v2", old.url());
    let _service = start(&pair, &[(URL, &new_address)]).await;
    pair.await_status(order, "paid").await;
    assert_eq!(old.statuses_of(order), ["captured"]);
}

#[tokio::test]
async fn a_charge_in_doubt_keeps_another_merchant_account_out() {
    let gateway = failing_gateway().await;
    let folder = private_folder("merchant").unwrap();
    let file = folder.path().join("name");
    std::fs::write(&file, "shop").unwrap();
    let setting = format!("file:{}", file.display());
    let pair = super::webhooks::pair(&gateway).payment_setting("MERCHANT_ACCOUNT", &setting);
    let pair = pair.start().await;
    let order = place_in_doubt(&pair, &gateway).await;

    std::fs::write(&file, "other").unwrap();
    await_waiting(&pair, order, "cannot tell yet").await;
    gateway.allow_look_ups();
    await_readiness(&pair.payments[0], 503, IS_OTHER_ACCOUNT).await;

    std::fs::write(&file, "shop").unwrap();
    pair.await_status(order, "paid").await;
    assert_eq!(gateway.calls().len(), 1);
}

#[tokio::test]
async fn the_first_real_gateway_and_its_new_key_need_no_confirmation() {
    let pair = Pair::start().await;
    paid(&pair).await;

    let wrong_key = MockGateway::start(|_| Reply::Status(401)).await;
    let mistyped = start(&pair, &[(URL, wrong_key.url())]).await;
    await_readiness(&pair.payments[0], 503, IS_SANDBOX).await;
    stop(&pair.payments[0]).await;
    let order = pair.place(100, "EUR").await.id;
    await_waiting(&pair, order, "401").await;
    stop(&mistyped).await;

    let gateway = MockGateway::start(|_| Reply::Done).await;
    let old_key = start(&pair, &[(URL, gateway.url())]).await;
    pair.await_status(order, "paid").await;
    let new_key = start(&pair, &[(URL, gateway.url()), ("GATEWAY_API_KEY", "new")]).await;
    for service in [&new_key, &old_key] {
        service.wait_until_ready(WAIT_TIMEOUT).await.unwrap();
    }
    stop(&old_key).await;
    paid(&pair).await;
    assert_eq!(gateway.charges().len(), 2);
}

#[tokio::test]
async fn the_orders_of_a_mistyped_first_key_are_paid_once_the_key_is_corrected() {
    let gateway = MockGateway::start(|_| Reply::Done)
        .await
        .with_api_key("right");
    let with_key = |key| [(URL, gateway.url()), ("GATEWAY_API_KEY", key)];
    let pair = Pair::start().await;
    paid(&pair).await;
    stop(&pair.payments[0]).await;
    let mut orders = vec![pair.place(100, "EUR").await.id];
    run(&pair.payments_db, RESTART_DATABASE).await;
    let mistyped = start(&pair, &with_key("rihgt")).await;
    for _ in 0..4 {
        orders.push(pair.place(100, "EUR").await.id);
    }
    for order in &orders {
        await_waiting(&pair, *order, "401").await;
    }
    stop(&mistyped).await;

    let _corrected = start(&pair, &with_key("right")).await;

    for order in orders {
        pair.await_status(order, "paid").await;
    }
    assert_eq!(gateway.charges().len(), 5);
}

#[tokio::test]
async fn a_first_key_that_is_corrected_after_the_deadline_needs_no_operator() {
    let gateway = MockGateway::start(|_| Reply::Done)
        .await
        .with_api_key("right");
    let with_key = |key| [(URL, gateway.url()), ("GATEWAY_API_KEY", key)];
    let pair = Pair::start().await;
    paid(&pair).await;
    stop(&pair.payments[0]).await;
    let overdue = pair.place(100, "EUR").await.id;
    run(&pair.payments_db, RESTART_DATABASE).await;
    let mistyped = [&with_key("rihgt")[..], &[("PAYMENT_DEADLINE", "1ms")]].concat();
    let mistyped = start(&pair, &mistyped).await;
    await_waiting(&pair, overdue, "401").await;
    stop(&mistyped).await;

    let _corrected = start(&pair, &with_key("right")).await;

    paid(&pair).await;
}

#[tokio::test]
async fn the_orders_of_a_wrong_first_url_are_paid_although_the_database_has_restarted() {
    let gateway = MockGateway::start(|_| Reply::Done).await;
    let pair = Pair::start().await;
    paid(&pair).await;
    stop(&pair.payments[0]).await;
    let order = pair.place(100, "EUR").await.id;
    run(&pair.payments_db, RESTART_DATABASE).await;
    let wrong_port = format!("http://127.0.0.1:{}", free_port());
    let wrong = start(&pair, &[(URL, &wrong_port)]).await;
    await_waiting(&pair, order, "no connection").await;
    stop(&wrong).await;

    let _corrected = start(&pair, &[(URL, gateway.url())]).await;

    pair.await_status(order, "paid").await;
}

#[tokio::test]
async fn a_mistyped_later_key_keeps_its_instance_unready_and_cannot_be_confirmed() {
    let gateway = MockGateway::start(|_| Reply::Done).await;
    let pair = pair(&gateway).payment_setting("GATEWAY_API_KEY", "right");
    let gateway = gateway.with_api_key("right");
    let pair = pair.start().await;
    await_readiness(&pair.payments[0], 200, "ready").await;
    let settings = [
        ("DATABASE_URL", &*pair.payments_url),
        (URL, gateway.url()),
        ("GATEWAY_API_KEY", "rihgt"),
    ];

    for _ in ["before the first charge", "after it"] {
        let mistyped = start(&pair, &settings).await;
        await_readiness(&mistyped, 503, "Correct GATEWAY_API_KEY").await;
        stop(&mistyped).await;
        paid(&pair).await;
    }
    // Right after a move, there is no charge to ask for.
    for moved_at in ["NULL", "now()"] {
        run(
            &pair.payments_db,
            &format!("UPDATE accepted_gateways SET moved_at = {moved_at}"),
        )
        .await;
        let output =
            capture(run_to_end("payment-service", &["confirm-move", "--yes"], &settings).await);
        output.assert_err(1, "401");
    }
}

#[tokio::test]
async fn a_mistyped_key_in_a_file_leaves_running_instances_ready_and_raises_the_alert() {
    let gateway = MockGateway::start(|_| Reply::Done).await;
    let gateway = gateway.with_api_key("right");
    let folder = private_folder("key").unwrap();
    let file = folder.path().join("key");
    std::fs::write(&file, "right").unwrap();
    let key = format!("file:{}", file.display());
    let pair = pair(&gateway).payment_setting("GATEWAY_API_KEY", &key);
    let pair = pair.instances(1, 2).start().await;
    paid(&pair).await;

    std::fs::write(&file, "rihgt").unwrap();
    let order = pair.place(100, "EUR").await.id;
    await_waiting(&pair, order, "401").await;
    for service in &pair.payments {
        await_unhealthy(service, "payment gateway").await;
        await_readiness(service, 200, "ready").await;
        await_metric(service, "gateway_wrong_key 1").await;
    }
    let new = start(&pair, &[(URL, gateway.url()), ("GATEWAY_API_KEY", &key)]).await;
    await_readiness(&new, 503, "Correct GATEWAY_API_KEY").await;
    assert_eq!(gateway.charges().len(), 1);

    std::fs::write(&file, "right").unwrap();
    pair.await_status(order, "paid").await;
    await_metric(&pair.payments[0], "gateway_wrong_key 0").await;

    std::fs::remove_file(&file).unwrap();
    await_metric(&pair.payments[0], "gateway_wrong_key 1").await;
}

#[tokio::test]
async fn an_error_for_the_newest_charge_alone_decides_no_check() {
    let right = MockGateway::start(|_| Reply::Done).await;
    let other = MockGateway::start(|_| Reply::Done).await;
    let pair = pair(&right).start().await;
    paid(&pair).await;
    let newest = paid(&pair).await.id;
    let payment_id = event_of(&pair, newest, "OrderCreated").await;
    right.erase(payment_id);
    other.erase(payment_id);
    stop(&pair.payments[0]).await;

    let wrong = start(&pair, &[(URL, other.url())]).await;
    await_readiness(&wrong, 503, IS_OTHER_ACCOUNT).await;
    stop(&wrong).await;

    let _new_key = start(&pair, &[(URL, right.url()), ("GATEWAY_API_KEY", "new")]).await;
    paid(&pair).await;
}

#[tokio::test]
async fn an_operator_can_confirm_a_new_key_if_the_only_charge_keeps_failing() {
    let gateway = MockGateway::start(|_| Reply::Done).await;
    let pair = pair(&gateway).start().await;
    let only = paid(&pair).await.id;
    gateway.erase(event_of(&pair, only, "OrderCreated").await);
    stop(&pair.payments[0]).await;
    let new_address = format!("{}/v2", gateway.url());
    let service = start(&pair, &[(URL, &new_address)]).await;
    await_readiness(&service, 503, IS_OTHER_ACCOUNT).await;

    let confirmed = confirm_move(&pair, &new_address, &["--yes"]).await;

    assert!(confirmed.out.contains("is confirmed"), "{confirmed:?}");
    paid(&pair).await;
}

#[tokio::test]
async fn an_instance_with_the_real_settings_does_not_undo_a_move_to_the_sandbox() {
    let gateway = MockGateway::start(|_| Reply::Done).await;
    let pair = pair(&gateway).start().await;
    paid(&pair).await;

    let confirmed = confirm_move(&pair, "sandbox", &["--yes"]).await;

    assert!(confirmed.out.contains("is confirmed"), "{confirmed:?}");
    await_readiness(&pair.payments[0], 503, IS_OTHER_ACCOUNT).await;
    let order = pair.place(100, "EUR").await.id;
    await_waiting(&pair, order, IS_OTHER_ACCOUNT).await;
    assert_eq!(gateway.charges().len(), 1);
}

#[tokio::test]
async fn a_gateway_that_does_not_answer_stops_no_start_and_proves_nothing() {
    let gateway = failing_gateway().await;
    let pair = pair(&gateway).start().await;
    paid(&pair).await;
    let service = &pair.payments[0];

    // Settings that are on record need no look-up.
    stop(service).await;
    service.restart().await.unwrap();
    paid(&pair).await;

    stop(service).await;
    run(&pair.payments_db, FORGET_GATEWAY).await;
    service.restart().await.unwrap();
    let order = pair.place(100, "EUR").await.id;
    await_waiting(&pair, order, "cannot tell yet").await;
    await_unhealthy(service, "payment gateway").await;
    await_readiness(service, 200, "ready").await;
    let undecided = confirm_move(&pair, gateway.url(), &["--yes"]).await;
    undecided.assert_err(1, "403");

    gateway.allow_look_ups();
    pair.await_status(order, "paid").await;
}

#[tokio::test]
async fn a_url_that_changes_in_its_file_is_checked_before_the_next_charge() {
    let right = MockGateway::start(|_| Reply::Done).await;
    let wrong = MockGateway::start(|_| Reply::Done).await;
    let folder = private_folder("gateway").unwrap();
    let file = folder.path().join("url");
    std::fs::write(&file, right.url()).unwrap();
    let setting = format!("file:{}", file.display());
    let pair = pair(&right).payment_setting(URL, &setting).start().await;
    paid(&pair).await;

    std::fs::write(&file, wrong.url()).unwrap();
    let order = pair.place(100, "EUR").await.id;
    await_waiting(&pair, order, IS_OTHER_ACCOUNT).await;
    await_readiness(&pair.payments[0], 503, IS_OTHER_ACCOUNT).await;

    std::fs::write(&file, right.url()).unwrap();
    pair.await_status(order, "paid").await;
    await_readiness(&pair.payments[0], 200, "ready").await;
    assert_eq!(wrong.calls(), []);
}

#[tokio::test]
async fn a_copy_for_staging_can_move_to_the_sandbox_unless_a_loss_is_open() {
    let gateway = MockGateway::start(|_| Reply::Done).await;
    let pair = pair(&gateway).start().await;
    let db = &pair.payments_db;
    paid(&pair).await;
    stop(&pair.payments[0]).await;

    let loss = "INSERT INTO data_loss_incidents (incident_id, kind, stream, first_sequence, last_sequence, events)
                VALUES (gen_random_uuid(), 'outbox_rolled_back', 'PAYMENTS', 1, 1, 1)";
    run(db, loss).await;
    let refused = confirm_move(&pair, "sandbox", &["--yes"]).await;
    refused.assert_err(1, "lost changes");
    run(db, "DELETE FROM data_loss_incidents").await;

    let staging = start(&pair, &SANDBOX).await;
    await_readiness(&staging, 503, IS_SANDBOX).await;
    let confirmed = confirm_move(&pair, "sandbox", &["--yes"]).await;
    assert!(confirmed.out.contains("is confirmed"), "{confirmed:?}");
    paid(&pair).await;
    assert_eq!(gateway.charges().len(), 1);
}

#[tokio::test]
#[ignore = "long drill"]
async fn a_move_that_a_restore_has_lost_is_confirmed_again_and_charges_nobody_twice() {
    let old = MockGateway::start(|_| Reply::Done).await;
    let new = MockGateway::start(|_| Reply::Done).await;
    let pair = pair(&old).start().await;
    let db = &pair.payments_db;
    paid(&pair).await;
    stop(&pair.payments[0]).await;
    let postgres = Postgres::shared().await.unwrap();
    let backup = postgres.save_database(&pair.payments_url).await.unwrap();
    let moved = start(&pair, &[(URL, new.url())]).await;
    await_readiness(&moved, 503, IS_OTHER_ACCOUNT).await;
    assert_eq!(confirm_move(&pair, new.url(), &["--yes"]).await.code, 0);
    paid(&pair).await;

    postgres.restore_database(&backup).await.unwrap();
    await_readiness(&moved, 503, IS_OTHER_ACCOUNT).await;
    let is_open = "SELECT count(*) > 0 FROM data_loss_incidents WHERE resolved_at IS NULL";
    await_rows(db, is_open, &["t"]).await;
    let refused = confirm_move(&pair, new.url(), &["--yes"]).await;
    assert!(refused.err.contains("add --again"), "{refused:?}");
    let confirmed = confirm_move(&pair, new.url(), &["--again", "--yes"]).await;
    assert!(confirmed.out.contains("is confirmed"), "{confirmed:?}");

    await_rows(db, "SELECT status FROM payments", &["captured"; 2]).await;
    await_rows(db, is_open, &["f"]).await;
    assert_eq!((old.charges().len(), new.charges().len()), (1, 1));
}

/// Follows docs/rare/move-gateway.md, but leaves an old instance running.
#[tokio::test]
#[ignore = "long drill"]
async fn a_move_from_a_gateway_that_does_not_answer_charges_nobody_twice() {
    let old = failing_gateway().await;
    let pair = pair(&old).start().await;
    let db = &pair.payments_db;
    let paid_before = paid(&pair).await.id;
    let pending = pair.place(PENDING, "EUR").await.id;
    let in_doubt = place_in_doubt(&pair, &old).await;
    await_rows(db, "SELECT count(*) FROM payments", &["2"]).await;

    let new = MockGateway::start(|_| Reply::Done).await;
    let moved = start(&pair, &[(URL, new.url())]).await;
    await_readiness(&moved, 503, IS_OTHER_ACCOUNT).await;
    for (flags, conclusion) in [
        (&[][..], "Nothing was changed"),
        (&["--yes"], "The move is confirmed"),
    ] {
        let open = "SELECT count(*) FROM charge_intents WHERE closed_at IS NULL";
        await_rows(db, open, &["1"]).await;
        let output = confirm_move(&pair, new.url(), flags).await;
        for text in [
            "at the old gateway: 2",
            "501 minor units of EUR",
            &pending.to_string(),
            &in_doubt.to_string(),
            conclusion,
        ] {
            output.assert_out(0, text);
        }
    }
    // The old gateway is back, and knows all stored charges. Its instance must not take over again.
    old.allow_look_ups();
    await_readiness(&pair.payments[0], 503, IS_OTHER_ACCOUNT).await;
    await_readiness(&moved, 200, "ready").await;
    let placed_later = paid(&pair).await.id;
    pair.await_status(in_doubt, "declined").await;
    let repeat = confirm_move(&pair, new.url(), &["--yes"]).await;
    assert!(repeat.out.contains("need no confirmation"), "{repeat:?}");
    stop(&pair.payments[0]).await;

    // The operator ends the pending order, and a customer cancels one that was paid at the old gateway.
    for order in [pending, paid_before] {
        pair.cancel(order).await;
        let problem = format!("{order} is not refunded: the gateway does not know the charge");
        payments_ctl(&pair).await_problem(&problem).await;
        write_off(&pair, event_of(&pair, order, "OrderCreated").await).await;
    }
    await_rows(db, "SELECT * FROM outboxctl_problems()", &[]).await;
    let charged: Vec<Uuid> = new.charges().iter().map(|charge| charge.order_id).collect();
    assert_eq!(charged, [placed_later]);
    assert_eq!(old.charges().len(), 3);
}
