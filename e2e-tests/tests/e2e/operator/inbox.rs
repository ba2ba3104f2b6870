//! What an operator does about dead letters and parked events.

use std::collections::BTreeSet;

use e2e_tests::Pair;
use serde_json::{Value, json};
use test_support::await_rows;
use test_support::outboxctl::{fits_80_columns, kinds, uuid};
use test_support::processes::await_log_line;
use test_support::things::run;
use uuid::Uuid;

use crate::support::orders::{
    allow_charges, await_processed, event_of, paid, publish_event, publish_order_event,
    refuse_charges_of,
};
use crate::support::outboxctl::payments_ctl;
use crate::support::pages::sql_blocks;

/// A pair that cannot charge until [`allow_charges`], with three orders whose charges are dead
/// letters, each with a cancellation behind it.
pub async fn with_dead_letters() -> (Pair, Vec<Uuid>) {
    let pair = Pair::builder()
        .payment_setting("CONSUMER_MAX_ATTEMPTS", "1")
        .start()
        .await;
    refuse_charges_of(&pair, 402).await;
    let mut orders = Vec::new();
    for _ in 0..3 {
        let order = pair.place(402, "EUR").await.id;
        pair.cancel(order).await;
        orders.push(order);
    }
    await_rows(
        &pair.payments_db,
        "SELECT count(*), (SELECT count(*) FROM dead_letters) AS dead FROM parked_events WHERE reason = 'gap'",
        &["3,3"],
    )
    .await;
    (pair, orders)
}

#[tokio::test]
async fn a_retried_dead_letter_takes_effect_and_its_successors_after_it() {
    let (pair, orders) = with_dead_letters().await;
    let ctl = payments_ctl(&pair);
    let status = ctl.run(&["status"]).await;
    assert_eq!(status.code, 1);
    let problem = "3 dead letters in payment-service:\n  outboxctl dead-letters list --subscription payment-service";
    assert!(status.out.contains(problem), "{}", status.out);
    let dead_letters = ctl.json(&["dead-letters", "list"]).await;
    let aggregates: BTreeSet<Uuid> = dead_letters
        .as_array()
        .unwrap()
        .iter()
        .map(|l| uuid(&l["aggregate_id"]))
        .collect();
    assert_eq!(aggregates, orders.iter().copied().collect());
    let dead_letter = &dead_letters[0]["dead_letter_id"].as_str().unwrap();
    let shown = ctl.json(&["dead-letters", "show", dead_letter]).await;
    assert_eq!(shown[0][1]["headers"]["ce-type"], "OrderCreated");
    assert!(
        shown[0][1]["payload"].as_str().unwrap().contains("EUR"),
        "{shown}"
    );
    assert!(
        ctl.run(&["dead-letters", "show", dead_letter])
            .await
            .out
            .contains("ce-type")
    );
    for arguments in [
        &["dead-letters", "list"][..],
        &["dead-letters", "show", dead_letter],
        &["status"],
    ] {
        fits_80_columns(&ctl.run(arguments).await.out);
    }

    await_log_line(&pair.payments[0], &["outboxctl dead-letters retry"]).await;

    allow_charges(&pair).await;
    let (dry, applied) = ctl
        .dry_run_then_apply(&["dead-letters", "retry", dead_letter])
        .await;
    for response in [dry, applied] {
        assert_eq!(
            response["result"]["resolved"].as_array().unwrap().len(),
            1,
            "{response}"
        );
    }
    assert_eq!(
        ctl.last_action().await,
        ("alice".into(), "dead-letters retry".into(), 1, true)
    );
    pair.await_status(uuid(&dead_letters[0]["aggregate_id"]), "refunded")
        .await;

    // The others, by two operators at once.
    let retry = ["dead-letters", "retry", "--all", "--yes"];
    let output = futures::join!(ctl.run(&retry), ctl.run(&retry));
    assert_eq!((output.0.code, output.1.code), (0, 0), "{output:?}");
    let retried: i64 = ctl
        .actions()
        .await
        .iter()
        .map(|(_, _, event_count, ..)| event_count)
        .sum();
    assert_eq!(retried, 3);
    for order in &orders {
        pair.await_status(*order, "refunded").await;
    }
    pair.assert_guarantees(&orders.into_iter().collect()).await;
    ctl.json(&["audit"]).await;
    assert_eq!(ctl.run(&["status"]).await.code, 0);
}

#[tokio::test]
#[ignore = "long drill"]
async fn a_discarded_dead_letter_stays_in_the_audit_log_and_its_successors_continue() {
    let (pair, orders) = with_dead_letters().await;
    let ctl = payments_ctl(&pair);
    let created = event_of(&pair, orders[0], "OrderCreated").await.to_string();
    let whole: Value =
        sqlx::query_scalar("SELECT to_jsonb(d) FROM dead_letters d WHERE event_id = $1::uuid")
            .bind(uuid(&json!(created)))
            .fetch_one(&pair.payments_db)
            .await
            .unwrap();

    for argument in [&created, "--help"] {
        let output = ctl.run(&["dead-letters", "discard", argument]).await;
        let text = Vec::from_iter(output.out.split_whitespace()).join(" ");
        let warning = "Nothing undoes a discard, not even a replay";
        assert!(text.contains(warning), "{output:?}");
    }
    ctl.dry_run_then_apply(&["dead-letters", "discard", &created])
        .await;
    let (_, what, event_count, _, details) = ctl.actions().await.pop().unwrap();
    assert_eq!((what.as_str(), event_count), ("dead-letters discard", 1));
    assert_eq!(details["events"], json!([whole]), "nothing of it is lost");
    let cancelled = event_of(&pair, orders[0], "OrderCancelled").await;
    await_processed(&pair, cancelled).await;
    assert_eq!(pair.order(orders[0]).await.status, "cancelled");
    assert_eq!(pair.payment_of(orders[0]).await, None);
    let unknown = ctl
        .run(&["dead-letters", "discard", &created, "--yes"])
        .await;
    assert_eq!(unknown.code, 1, "{unknown:?}");

    // Discarded events are not findings; unresolved ones are.
    let audit = ctl
        .run(&["audit", "--json", "--audit-recheck-delay=200ms"])
        .await;
    let lost = &kinds(&audit.json())["publication_without_effect"];
    assert_eq!(
        (audit.code, lost.len()),
        (1, 4),
        "two orders' creations, dead, and cancellations, parked: {audit:?}"
    );
    assert!(!lost.contains(&created), "{audit:?}");
    ctl.json(&["dead-letters", "discard", "--all", "--yes"])
        .await;
    for order in &orders {
        await_processed(&pair, event_of(&pair, *order, "OrderCancelled").await).await;
    }
    ctl.json(&["audit"]).await;
}

async fn await_dead_letters(pair: &Pair, expected: i64) {
    await_rows(
        &pair.payments_db,
        "SELECT count(*) FROM dead_letters",
        &[expected.to_string().as_str()],
    )
    .await;
}

#[tokio::test]
#[ignore = "long drill"]
async fn dead_letters_are_resolved_in_order_and_malformed_ones_only_discarded() {
    let pair = Pair::start().await;
    let ctl = payments_ctl(&pair);
    let jetstream = pair.nats.jetstream().await.unwrap();
    jetstream
        .publish("orders.Rubbish", "\u{0}\u{1}not an event".into())
        .await
        .unwrap()
        .await
        .unwrap();
    // Both lack a field, and the second waits behind the first.
    let order = Uuid::now_v7();
    let first = Uuid::now_v7();
    let second = Uuid::now_v7();
    for (event, sequence) in [(second, 2), (first, 1)] {
        let payload = serde_json::json!({});
        publish_event(&pair, "OrderCancelled", event, order, sequence, payload).await;
    }
    await_dead_letters(&pair, 2).await;
    await_rows(
        &pair.payments_db,
        "SELECT aggregate_sequence FROM parked_events",
        &["2"],
    )
    .await;
    // Until then the reconciler may deliver the malformed message again, which has no id to be
    // recognised by.
    await_rows(
        &pair.payments_db,
        "SELECT max(sequence) FROM stream_checkpoints WHERE stream = 'ORDERS'",
        &["3"],
    )
    .await;

    let first = first.to_string();
    let second = second.to_string();
    let early = ctl.run(&["parked", "discard", &second, "--yes"]).await;
    assert_eq!(early.code, 1);
    let unwrapped = Vec::from_iter(early.out.split_whitespace()).join(" ");
    assert!(
        unwrapped.contains("discard the earlier event first"),
        "{early:?}"
    );
    let all = ctl.run(&["dead-letters", "retry", "--all", "--json"]).await;
    assert_eq!(
        (
            all.code,
            all.json()["result"]["resolved"].as_array().unwrap().len()
        ),
        (1, 1),
        "{all:?}"
    );
    assert!(all.out.contains("it can only be discarded"), "{all:?}");
    // Its cause remains, so it becomes a dead letter again.
    ctl.json(&["dead-letters", "retry", &first, "--yes"]).await;
    await_dead_letters(&pair, 2).await;

    let discarded = ctl
        .json(&["dead-letters", "discard", "--all", "--yes"])
        .await;
    assert_eq!(
        discarded["result"]["resolved"].as_array().unwrap().len(),
        2,
        "{discarded}"
    );
    await_rows(
        &pair.payments_db,
        "SELECT event_id FROM dead_letters",
        &[&second],
    )
    .await;
    ctl.json(&["dead-letters", "discard", &second, "--yes"])
        .await;
    await_dead_letters(&pair, 0).await;
    let last: i64 = sqlx::query_scalar(
        "SELECT last_sequence FROM inbox_sequences WHERE aggregate_id = $1::text",
    )
    .bind(order)
    .fetch_one(&pair.payments_db)
    .await
    .unwrap();
    assert_eq!(last, 2);
    let counts: Vec<i64> = ctl
        .actions()
        .await
        .iter()
        .filter(|(_, what, ..)| what == "dead-letters discard")
        .map(|(_, _, count, ..)| *count)
        .collect();
    assert_eq!(counts, [2, 1], "one action for each command");
}

#[tokio::test]
async fn a_parked_event_behind_missing_events_is_discarded_with_them() {
    let pair = Pair::start().await;
    let ctl = payments_ctl(&pair);
    let order = Uuid::now_v7();
    let late = Uuid::now_v7();
    let successor = Uuid::now_v7();
    publish_order_event(&pair, late, order, 3).await;
    publish_order_event(&pair, successor, order, 4).await;
    await_rows(
        &pair.payments_db,
        "SELECT count(*) FROM parked_events",
        &["2"],
    )
    .await;

    let discard = ["parked", "discard", &late.to_string()];
    for discard in [&discard[..], &[&discard[..], &["--yes"]].concat()] {
        assert_eq!(
            ctl.json(discard).await["result"]["skipped"],
            json!([[format!("order/{order}"), 1, 2]])
        );
    }
    await_processed(&pair, successor).await;
}

#[tokio::test]
async fn the_runbook_fills_a_skipped_sequence_and_the_next_event_takes_effect() {
    let pair = Pair::start().await;
    let order = paid(&pair).await.id;
    let skip_version_3 = format!(
        "SET LOCAL orders.allow_change_without_event = on; UPDATE orders SET version = version + 1 WHERE id = '{order}'"
    );
    run(&pair.orders_db, &skip_version_3).await;
    pair.cancel(order).await;
    let parked = "SELECT aggregate_sequence, reason FROM parked_events";
    await_rows(&pair.payments_db, parked, &["4,gap"]).await;

    let [fill] = sql_blocks("docs/rare/missing-event.md", "Fill a skipped sequence");
    let fill = fill
        .replace("0197a5c0-0000-7000-8000-000000000001", &order.to_string())
        .replace("=> 2,", "=> 3,")
        .replace("Sequence2", "Sequence3");
    run(&pair.orders_db, &fill).await;

    pair.await_status(order, "refunded").await;
    let left =
        "SELECT count(*) FROM (SELECT FROM parked_events UNION ALL SELECT FROM dead_letters) event";
    await_rows(&pair.payments_db, left, &["0"]).await;
    let audit = payments_ctl(&pair).json(&["audit"]).await;
    assert_eq!(audit["findings"], json!([]));
}
