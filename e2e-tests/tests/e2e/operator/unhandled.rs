//! An event that waits for a handler, or for an earlier event, shows wherever an operator looks.

use e2e_tests::Pair;
use test_support::processes::{await_log_line, await_metric};
use test_support::things::run;
use test_support::ui_server::UiServer;
use test_support::{assert_contains, await_rows, eventually};

use crate::support::WAIT_TIMEOUT;
use crate::support::orders::paid;
use crate::support::outboxctl::{orders_ctl, payments_ctl};

#[tokio::test]
async fn the_log_the_gauge_the_status_and_the_ui_name_a_waiting_type_until_it_is_ignored() {
    let pair = Pair::start().await;
    let payments = &pair.payments[0];
    let append = "
        SELECT outbox_append('order', 'a'::text, 1, 'OrderGiftWrapped', '{}');
        SELECT outbox_append('order', 'a'::text, 2, 'OrderPaid', '{}');
        SELECT outbox_append('order', 'b'::text, 1, 'OrderCreated', '{}', event_version => 2)";
    run(&pair.orders_db, append).await;
    let parked = "SELECT event_type FROM parked_events ORDER BY 1";
    let waiting = ["OrderCreated", "OrderGiftWrapped", "OrderPaid"];
    await_rows(&pair.payments_db, parked, &waiting).await;
    paid(&pair).await;

    let gauge = |event_type, count| {
        format!(
            r#"inbox_unhandled_events{{consumer="payment-service",event_type="{event_type}"}} {count}"#
        )
    };
    await_metric(payments, &gauge("OrderGiftWrapped", 1)).await;
    await_metric(payments, &gauge("OrderCreated", 1)).await;
    await_log_line(
        payments,
        &["WARN", "OrderGiftWrapped", "`Handlers::ignoring`"],
    )
    .await;
    await_log_line(payments, &["WARN", "OrderCreated", "this type and version"]).await;

    let a_minute_later =
        "UPDATE parked_events SET next_attempt_at = next_attempt_at - interval '1 minute'";
    run(&pair.payments_db, a_minute_later).await;
    let ctl = payments_ctl(&pair);
    let command = "outboxctl ignore OrderGiftWrapped --subscription payment-service";
    ctl.await_problem(command).await;
    ctl.await_problem("OrderGiftWrapped in version 1, which holds up 2 events")
        .await;
    let pasted = Vec::from_iter(command.split(' ').skip(1));
    let refusal = orders_ctl(&pair).run(&pasted).await.err;
    assert_contains(&refusal, &["It belongs to payment-service"]);
    ctl.await_problem(
        "OrderCreated in version 2, which holds up 1 event: deploy a handler for that",
    )
    .await;
    let ui = UiServer::start(&ctl, &[]).await;
    eventually(WAIT_TIMEOUT, "the web UI names the type", async || {
        let page = ui.get("/").await;
        page.contains("handles OrderGiftWrapped").ok_or(page)
    })
    .await;

    for (event_type, subscription, refusal) in [
        ("OrderCreated", "payment-service", "handles OrderCreated"),
        ("*", "payment-service", "no event has the type"),
        (
            "OrderGiftWrapped v1",
            "payment-service",
            "without its version",
        ),
        ("OrderGiftWrapped", "payments", "no subscription payments"),
    ] {
        let output = ctl
            .run(&[
                "ignore",
                event_type,
                "--subscription",
                subscription,
                "--yes",
            ])
            .await;
        output.assert_err(1, refusal);
    }
    // The paid order's events must be through, because a dry run is checked by comparing the tables.
    await_rows(
        &pair.payments_db,
        "SELECT count(*) FROM processed_events",
        &["2"],
    )
    .await;
    await_rows(
        &pair.payments_db,
        "SELECT count(*) FROM outbox_deliveries WHERE published_at IS NULL",
        &["0"],
    )
    .await;
    let (dry, _) = ctl.dry_run_then_apply(&pasted).await;
    assert_eq!(dry["result"]["events"], 1);
    let (_, action, count, _) = ctl.last_action().await;
    assert_eq!((&*action, count), ("ignore", 1));
    await_rows(&pair.payments_db, parked, &["OrderCreated"]).await;
    await_metric(payments, &gauge("OrderGiftWrapped", 0)).await;
}

#[tokio::test]
#[ignore = "long drill"]
async fn the_log_names_an_aggregate_behind_a_gap_and_a_gauge_counts_a_renamed_timeout() {
    let pair = Pair::start().await;
    let old_row = "SELECT outbox_append('order', 'an-old-row'::text, 8, 'OrderPaid', '{}')";
    run(&pair.orders_db, old_row).await;
    let renamed = r#"
        INSERT INTO inbox_timeouts
        VALUES ('OldName', '42', gen_random_uuid(), now() - interval '2 minutes', '{"ce-dataschemaversion": "1"}', '{}')"#;
    // order-service has no handler for any timeout.
    for (db, service) in [
        (&pair.orders_db, &pair.orders[0]),
        (&pair.payments_db, &pair.payments[0]),
    ] {
        run(db, renamed).await;
        await_metric(service, "inbox_overdue_timeouts 1").await;
    }
    let line = ["WARN", "waits for an earlier event", "an-old-row"];
    await_log_line(&pair.payments[0], &line).await;
}
