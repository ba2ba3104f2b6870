//! outboxctl requeue, release and purge.

use futures::future::join_all;
use outbox_core::config::RetentionConfig;
use outbox_core::internal::Retention;
use serde_json::{Value, json};
use test_support::outboxctl::{Ctl, by_aggregate, fail, published_outbox};
use test_support::rows::insert_published;
use test_support::sql::run;
use test_support::things::{TestOutbox, drain};
use test_support::{assert_contains, await_eq};
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

#[tokio::test]
async fn a_requeued_head_lets_its_successors_flow_in_order() {
    let outbox = TestOutbox::new().await;
    let ctl = Ctl::of(&outbox).await;
    let broken = Uuid::now_v7();
    let other = Uuid::now_v7();
    for sequence in 1..=4 {
        outbox.append(broken, sequence).await;
    }
    outbox.append(other, 1).await;
    fail(&outbox, broken, 1).await;
    let relay = outbox.relay();
    drain(&relay).await;
    assert!(
        !outbox.state(broken, 2).await.is_due,
        "what waits behind a failed event is put off"
    );

    let (dry, applied) = ctl
        .dry_run_then_apply(&["requeue", "--aggregate", &broken.to_string()])
        .await;
    for response in [dry, applied] {
        let result = &response["result"];
        assert_eq!(
            (&result["impact"]["events"], &result["successors"]),
            (&json!(1), &json!(3)),
            "{response}"
        );
        assert_eq!(result["impact"]["types"][0]["event_type"], "ThingHappened");
    }
    let state = outbox.state(broken, 1).await;
    assert!(
        !state.is_failed && state.is_due && state.attempts == 0,
        "{state:?}"
    );
    assert_eq!(
        state.last_error.as_deref(),
        Some("refused by the Broker"),
        "it stays readable"
    );
    assert_eq!(
        ctl.last_action().await,
        ("alice".into(), "requeue".into(), 1, true)
    );
    drain(&relay).await;
    assert_eq!(outbox.published_of(broken).await, [1, 2, 3, 4]);

    let again = ctl.json(&["requeue", "--all-failed", "--yes"]).await;
    assert_eq!(again["result"]["impact"]["events"], 0);
    assert_eq!(
        ctl.actions().await.len(),
        1,
        "nothing was done, and nothing is in the audit log"
    );
}

#[tokio::test]
async fn requeue_takes_events_by_id_and_type_and_says_which_it_cannot() {
    let outbox = TestOutbox::new().await;
    let ctl = Ctl::of(&outbox).await;
    let aggregate = Uuid::now_v7();
    let first = outbox.append(aggregate, 1).await;
    let second = outbox.append(aggregate, 2).await;
    fail(&outbox, aggregate, 1).await;
    fail(&outbox, aggregate, 2).await;
    // An event behind another failed one stays blocked, and is requeued all the same.
    ctl.dry_run_then_apply(&["requeue", &second.to_string()])
        .await;
    assert!(
        outbox.state(aggregate, 1).await.is_failed && !outbox.state(aggregate, 2).await.is_failed
    );

    let unknown = Uuid::now_v7().to_string();
    let output = ctl
        .run(&[
            "requeue",
            &first.to_string(),
            &second.to_string(),
            &unknown,
            "--yes",
        ])
        .await;
    assert_eq!(output.code, 1, "{output:?}");
    assert_contains(&output.out, &["requeued 1 event", &unknown]);
    assert!(!outbox.state(aggregate, 1).await.is_failed);

    fail(&outbox, aggregate, 1).await;
    assert_eq!(
        ctl.json(&["requeue", "--type", "Other", "--yes"]).await["result"]["impact"]["events"],
        0
    );
    assert_eq!(
        ctl.json(&["requeue", "--type", "ThingHappened", "--yes"])
            .await["result"]["impact"]["events"],
        1
    );
}

#[tokio::test]
async fn two_operators_requeue_each_event_once_while_relays_run() {
    let outbox = TestOutbox::new().await;
    let ctl = Ctl::of(&outbox).await;
    let aggregates: Vec<Uuid> = (0..100).map(|_| Uuid::now_v7()).collect();
    for aggregate in &aggregates {
        for sequence in 1..=3 {
            outbox.append(*aggregate, sequence).await;
        }
        fail(&outbox, *aggregate, 1).await;
    }
    let stop = CancellationToken::new();
    let relays: Vec<_> = (0..2)
        .map(|_| tokio::spawn(outbox.quick_relay().run(stop.clone())))
        .collect();
    let requeue = ["requeue", "--all-failed", "--yes"];
    let output = join_all((0..3).map(|_| ctl.run(&requeue))).await;
    assert!(output.iter().all(|output| output.code == 0), "{output:?}");
    let requeued: i64 = ctl
        .actions()
        .await
        .iter()
        .map(|(_, _, event_count, ..)| event_count)
        .sum();
    assert_eq!(requeued, 100);

    outbox.await_all_published().await;
    stop.cancel();
    join_all(relays).await;
    let published = by_aggregate(&outbox.published().await);
    assert!(
        aggregates.iter().all(|id| published[id] == [1, 2, 3]),
        "{published:?}"
    );
}

#[tokio::test]
async fn a_dead_workers_leases_are_released_while_relays_run() {
    let outbox = TestOutbox::new().await;
    let ctl = Ctl::of(&outbox).await;
    let held = Uuid::now_v7();
    let free = Uuid::now_v7();
    for aggregate in [held, free] {
        outbox.append(aggregate, 1).await;
        outbox.append(aggregate, 2).await;
    }
    outbox.lease_to_a_frozen_relay(held, 1, "1h").await;
    let stop = CancellationToken::new();
    let relay = tokio::spawn(outbox.quick_relay().run(stop.clone()));
    let marked = async || outbox.count("published_at IS NOT NULL").await;
    await_eq("the others flow", 2, marked).await;
    assert_eq!(outbox.published_of(free).await, [1, 2]);

    let status = ctl.run(&["status", "--json"]).await.json();
    assert_eq!(
        (
            &status["leases"][0]["worker"],
            &status["leases"][0]["events"]
        ),
        (&json!("frozen"), &json!(1))
    );
    let unknown = ctl.json(&["release", "unknown-worker", "--yes"]).await;
    assert_eq!(unknown["result"]["impact"]["events"], 0);
    let (dry, applied) = ctl.dry_run_then_apply(&["release", "frozen"]).await;
    assert_eq!(
        (
            &dry["result"]["impact"]["events"],
            &applied["result"]["impact"]["events"]
        ),
        (&json!(1), &json!(1))
    );
    assert_eq!(
        ctl.last_action().await,
        ("alice".into(), "release".into(), 1, true)
    );
    let published = async || outbox.published_of(held).await;
    await_eq("they are published", [1, 2], published).await;
    stop.cancel();
    relay.await.unwrap();
}

#[tokio::test]
#[ignore = "long drill"]
async fn purge_removes_only_old_published_events() {
    let (outbox, ctl) = published_outbox(700).await;
    let [failed, waiting] = std::array::from_fn(|_| Uuid::now_v7());
    for aggregate in [failed, waiting] {
        outbox.append(aggregate, 1).await;
    }
    fail(&outbox, failed, 1).await;
    let aged = "UPDATE outbox_deliveries SET created_at = created_at - interval '15 days',
                published_at = published_at - interval '15 days' WHERE aggregate_sequence < 3 OR published_at IS NULL";
    run(&outbox.db, aged).await;

    let longer = ctl
        .command(&["purge", "--json"])
        .await
        .env("OUTBOX_RETENTION", "30d")
        .output()
        .await
        .unwrap();
    assert!(
        String::from_utf8_lossy(&longer.stdout).contains("\"events\": 0"),
        "{longer:?}"
    );
    let (dry, applied) = ctl.dry_run_then_apply(&["purge", "--older-than=14d"]).await;
    assert_eq!(dry["result"]["impact"]["events"], 1400);
    assert_eq!(applied["result"]["removed"], 1400);
    assert_eq!(
        (
            outbox.count("published_at IS NOT NULL").await,
            outbox.count("published_at IS NULL").await
        ),
        (700, 2)
    );
    let (who, what, event_count, has_ended, details) = ctl.actions().await.pop().unwrap();
    assert_eq!(
        (who.as_str(), what.as_str(), event_count, has_ended),
        ("alice", "purge", 1400, true)
    );
    assert!(details["cutoff"].is_string(), "{details}");
    let all = ctl.json(&["purge", "--older-than", "1ms", "--yes"]).await;
    assert_eq!(all["result"]["removed"], 700);
    assert_eq!(outbox.count("published_at IS NULL").await, 2);
}

#[tokio::test]
async fn operators_release_and_purge_concurrently_with_retention_and_a_relay() {
    const EXPIRED_EVENTS: i64 = 5_000;
    let outbox = TestOutbox::new().await;
    let ctl = Ctl::of(&outbox).await;
    insert_published(
        &mut outbox.db.acquire().await.unwrap(),
        EXPIRED_EVENTS,
        "15 days",
    )
    .await;
    let held: Vec<Uuid> = (0..50).map(|_| Uuid::now_v7()).collect();
    for aggregate in &held {
        outbox.append(*aggregate, 1).await;
        outbox.append(*aggregate, 2).await;
        outbox.lease_to_a_frozen_relay(*aggregate, 1, "1h").await;
    }
    let stop = CancellationToken::new();
    let relay = tokio::spawn(outbox.quick_relay().run(stop.clone()));

    let purge = ["purge", "--older-than=14d", "--yes", "--json"];
    let release = ["release", "frozen", "--yes", "--json"];
    let retention = Retention::new(outbox.db.clone(), &RetentionConfig::default());
    let (first, second, third, fourth, cleaned) = futures::join!(
        ctl.run(&purge),
        ctl.run(&purge),
        ctl.run(&release),
        ctl.run(&release),
        retention.run_once()
    );
    let output = [first, second, third, fourth];
    assert!(output.iter().all(|output| output.code == 0), "{output:?}");
    let removed: i64 = output[..2]
        .iter()
        .map(|output| output.json()["result"]["removed"].as_i64().unwrap())
        .sum();
    assert_eq!(
        removed + cleaned.unwrap() as i64,
        EXPIRED_EVENTS,
        "each event once: {output:?}"
    );
    let done = |what: &str, actions: &[(String, String, i64, bool, Value)]| -> i64 {
        actions
            .iter()
            .filter(|(_, action, ..)| action == what)
            .map(|(_, _, event_count, ..)| event_count)
            .sum()
    };
    let actions = ctl.actions().await;
    assert_eq!(
        (done("purge", &actions), done("release", &actions)),
        (removed, 50),
        "{actions:?}"
    );

    outbox.await_all_published().await;
    stop.cancel();
    relay.await.unwrap();
    let published = by_aggregate(&outbox.published().await);
    assert!(
        held.iter().all(|id| published[id] == [1, 2]),
        "{published:?}"
    );
}
