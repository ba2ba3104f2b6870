//! Claims: relays share the work, and none takes an event before its predecessor.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use futures::future::join_all;
use serde_json::json;
use test_support::sql::run_with;
use test_support::things::{TestOutbox, WAIT_TIMEOUT, drain};
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use super::THING;

#[tokio::test]
async fn three_relays_publish_every_event_once_and_each_aggregate_in_order() {
    let outbox = TestOutbox::new().await;
    let aggregates: Vec<Uuid> = (0..40).map(|_| Uuid::now_v7()).collect();
    let stop = CancellationToken::new();
    let mut relays = Vec::new();
    for _ in 0..3 {
        let relay = outbox.relay_with(|config| {
            config.batch = 25;
            // A relay releases its events if the lease runs low, and they would count twice.
            config.lease = Duration::from_hours(1);
        });
        let stop = stop.clone();

        relays.push(tokio::spawn(async move {
            let mut claimed = 0;
            while !stop.is_cancelled() {
                claimed += relay.run_once().await.unwrap().claimed;
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            claimed
        }));
    }

    // While they run, every aggregate's events are appended one after the other.
    join_all(aggregates.iter().map(async |aggregate| {
        for sequence in 1..=25 {
            outbox.append(*aggregate, sequence).await;
        }
    }))
    .await;
    outbox.await_all_published().await;
    stop.cancel();
    let claimed: usize = join_all(relays).await.into_iter().map(Result::unwrap).sum();
    assert_eq!(
        claimed, 1_000,
        "no relay claims what another one has claimed"
    );

    let mut published: HashMap<Uuid, Vec<i64>> = HashMap::new();
    for event in outbox.published().await {
        published
            .entry(event.aggregate.key.parse::<Uuid>().unwrap())
            .or_default()
            .push(event.sequence);
    }
    for aggregate in aggregates {
        assert_eq!(published.remove(&aggregate), Some((1..=25).collect()));
    }
}

#[tokio::test]
async fn an_event_behind_another_relays_claim_waits_for_it() {
    let outbox = TestOutbox::new().await;
    let [held, free] = [(); 2].map(|()| Uuid::now_v7());
    for id in [held, free] {
        outbox.append(id, 1).await;
        outbox.append(id, 2).await;
    }
    // As another relay's claim does, for as long as its statement runs.
    let mut claim = outbox.db.begin().await.unwrap();
    let lock = "SELECT FROM outbox_deliveries WHERE aggregate_id = $1::text AND aggregate_sequence = 1 FOR UPDATE";
    run_with(&mut *claim, lock, held).await;

    let relay = outbox.relay();
    relay.run_once().await.unwrap();
    assert_eq!(outbox.published_of(free).await, [1, 2]);
    assert_eq!(outbox.published_of(held).await, [0; 0]);
    claim.rollback().await.unwrap();
    relay.run_once().await.unwrap();
    assert_eq!(outbox.published_of(held).await, [1, 2]);
}

#[tokio::test]
async fn ten_thousand_blocked_followers_do_not_delay_other_aggregates() {
    let outbox = TestOutbox::new().await;
    let [frozen, healthy] = [(); 2].map(|()| Uuid::now_v7());
    outbox.insert(frozen, 1..=10_001, THING).await;
    outbox.lease_to_a_frozen_relay(frozen, 1, "1h").await;
    outbox.append(healthy, 1).await;
    let relay = outbox.relay_with(|config| config.batch = 500);
    let started_at = Instant::now();
    while outbox.published_of(healthy).await.is_empty() {
        relay.run_once().await.unwrap();
        assert!(
            started_at.elapsed() < WAIT_TIMEOUT,
            "the search must move past the followers"
        );
    }
    assert_eq!(outbox.published_of(frozen).await, [0; 0]);
}

#[tokio::test]
#[ignore = "long drill: large volumes"]
async fn a_claim_of_large_events_takes_only_some_of_them_into_memory() {
    const EVENTS: usize = 60;
    let outbox = TestOutbox::new().await;
    let large = "x".repeat(900_000);
    for _ in 0..EVENTS {
        outbox.append_payload(Uuid::now_v7(), 1, json!(large)).await;
    }
    let relay = outbox.relay_with(|config| config.batch = EVENTS);
    let first = relay.run_once().await.unwrap();
    assert!((1..EVENTS / 2).contains(&first.published), "{first:?}");
    assert_eq!(
        outbox.count("lease_id IS NOT NULL").await,
        0,
        "another relay may have the others at once"
    );
    let second = relay.run_once().await.unwrap();
    assert_eq!(
        (second.seen, second.published),
        (first.published, first.published),
        "it claims only what fits"
    );
    assert_eq!(
        first.published + second.published + drain(&relay).await.published,
        EVENTS
    );
}

#[tokio::test]
async fn the_claim_runs_in_psql_as_its_comment_says() {
    let outbox = TestOutbox::new().await;
    let id = outbox.append(Uuid::now_v7(), 1).await;
    let sql = include_str!("../../../schema.sql")
        .lines()
        .filter_map(|line| line.strip_prefix("--     "))
        .find(|example| example.contains("outbox_claim"))
        .unwrap();
    let rows = sqlx::raw_sql(sql).fetch_all(&outbox.db).await.unwrap();
    assert_eq!(sqlx::Row::get::<Uuid, _>(&rows[0], "event_id"), id);
}

#[tokio::test]
async fn a_claim_during_a_requeue_does_not_postpone_the_followers() {
    let outbox = TestOutbox::new().await;
    let id = Uuid::now_v7();
    outbox.insert(id, 1..=3, THING).await;
    let set_failed = |is_failed: bool| {
        sqlx::query("UPDATE outbox_deliveries SET failed_at = CASE WHEN $1 THEN now() END WHERE aggregate_sequence = 1")
            .bind(is_failed)
    };
    set_failed(true).execute(&outbox.db).await.unwrap();
    let relay = outbox.relay();

    let mut requeue = outbox.db.begin().await.unwrap();
    set_failed(false).execute(&mut *requeue).await.unwrap();
    assert_eq!(relay.run_once().await.unwrap().claimed, 0);
    requeue.commit().await.unwrap();

    drain(&relay).await;
    assert_eq!(outbox.published_of(id).await, [1, 2, 3]);
}
