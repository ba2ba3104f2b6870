//! The relay: no event is lost, each aggregate stays in order, and no aggregate delays another.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use async_nats::jetstream::stream;
use futures::future::join_all;
use outbox_core::config::{RelayConfig, StreamConfig};
use outbox_core::nats::OutboxStream;
use outbox_core::{Broker, EventContext, append};
use serde_json::json;
use test_support::things::{
    TestOutbox, TestRelay, ThingHappened, WAIT_TIMEOUT, drain, remove_stream_limits,
};
use test_support::{Nats, Proxy, eventually};
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use crate::support::{await_blocked, await_count};

const THING: &str = "ThingHappened";

/// Not one token of a subject, so that it can never be published.
const UNSENDABLE: &str = "Thing Happened";

async fn outbox_with_stream(limits: stream::Config) -> TestOutbox {
    let outbox = TestOutbox::without_stream(Nats::shared().await.unwrap()).await;
    let config = stream::Config {
        name: outbox.name.name.clone(),
        subjects: vec![outbox.name.subjects()],
        discard: stream::DiscardPolicy::New,
        ..limits
    };
    outbox.jetstream.create_stream(config).await.unwrap();
    outbox
}

#[tokio::test]
async fn three_relays_publish_every_event_once_and_each_aggregate_in_order() {
    let outbox = TestOutbox::new().await;
    let aggregates: Vec<Uuid> = (0..40).map(|_| Uuid::now_v7()).collect();
    let stop = CancellationToken::new();
    let mut relays = Vec::new();
    for _ in 0..3 {
        let relay = outbox.relay_with(|config| config.batch = 25);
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
async fn a_dead_relay_is_replaced_when_its_lease_expires_and_not_before() {
    let outbox = TestOutbox::new().await;
    let id = Uuid::now_v7();
    outbox.append(id, 1).await;
    outbox.lease_to_a_frozen_relay(id, 1, "4s").await;
    let relay = outbox.relay();
    assert_eq!(relay.run_once().await.unwrap().claimed, 0);
    assert!(outbox.state(id, 1).await.is_leased);
    eventually(
        WAIT_TIMEOUT,
        "another relay publishes it",
        async || match relay.run_once().await.unwrap() {
            batch if batch.published == 1 => Ok(()),
            batch => Err(batch),
        },
    )
    .await;
}

#[tokio::test]
async fn a_relay_that_lost_its_lease_changes_nothing() {
    let nats = Nats::start().await.unwrap();
    let outbox = TestOutbox::on(&nats).await;
    // One to be marked, one to be failed, and one to be released. One aggregate, so that all wait
    // for the broker.
    let id = Uuid::now_v7();
    outbox.append(id, 1).await;
    outbox.insert(id, 2..=2, UNSENDABLE).await;
    outbox.append(id, 3).await;
    let relay = outbox.relay_with(|config| {
        config.lease = Duration::from_secs(8);
        config.publish_timeout = Duration::from_secs(6);
    });

    nats.freeze().await.unwrap();
    let batch = tokio::spawn(async move { relay.run_once().await.unwrap() });
    await_count(&outbox, "lease_id IS NOT NULL", 3).await;
    let open = "SELECT count(*) FROM pg_stat_activity
                WHERE datname = current_database() AND state LIKE 'idle in transaction%'";
    let open: i64 = sqlx::query_scalar(open)
        .fetch_one(&outbox.db)
        .await
        .unwrap();
    assert_eq!(open, 0, "no transaction waits for the broker");
    // As if its lease had expired and another relay had taken them.
    for sequence in 1..=3 {
        outbox.lease_to_a_frozen_relay(id, sequence, "1h").await;
    }
    let held = outbox.rows().await;
    // Long enough for it to renew its lease, and not for its publish to time out.
    tokio::time::sleep(Duration::from_secs(2)).await;
    nats.thaw().await.unwrap();

    let batch = batch.await.unwrap();
    assert_eq!(
        (
            batch.claimed,
            batch.published,
            batch.failed,
            batch.released,
            batch.lost
        ),
        (3, 0, 0, 0, 3)
    );
    assert_eq!(
        outbox.published_of(id).await,
        [1],
        "there was something to be marked"
    );
    assert_eq!(outbox.rows().await, held);
}

#[tokio::test]
async fn a_relay_without_its_lease_starts_no_further_publish() {
    const EVENTS: i64 = 200;
    let nats = Nats::shared().await.unwrap();
    let outbox = TestOutbox::on(nats).await;
    let (url, network) = Proxy::of(nats.url()).await.unwrap();
    let broker = Broker::connect(&url, "things").await.unwrap();
    broker.connected().await.unwrap();
    let timeout = Duration::from_secs(5);
    let stream = OutboxStream::new(
        broker,
        outbox.name.clone(),
        StreamConfig::default(),
        timeout,
    );
    let mut config = RelayConfig::default();
    config.lease = Duration::from_secs(4);
    config.publish_timeout = Duration::from_secs(2);
    let relay = TestRelay::new(outbox.db.clone(), stream, config);
    relay.run_once().await.unwrap();

    // One after the other, they would take 20 seconds.
    outbox.insert(Uuid::now_v7(), 1..=EVENTS, THING).await;
    network.delay(Duration::from_millis(50));
    let batch = tokio::spawn(async move { relay.run_once().await.unwrap() });
    await_count(&outbox, "lease_id IS NOT NULL", EVENTS).await;
    let take_over = "UPDATE outbox_deliveries SET lease_id = gen_random_uuid(), lock_until = now() + interval '1 hour'";
    sqlx::query(take_over).execute(&outbox.db).await.unwrap();
    let batch = batch.await.unwrap();
    assert_eq!((batch.published, batch.lost), (0, EVENTS as usize));
    assert!(outbox.messages().await.len() < EVENTS as usize / 2);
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
    sqlx::query(lock)
        .bind(held)
        .execute(&mut *claim)
        .await
        .unwrap();

    let relay = outbox.relay();
    relay.run_once().await.unwrap();
    assert_eq!(outbox.published_of(free).await, [1, 2]);
    assert_eq!(outbox.published_of(held).await, [0; 0]);
    claim.rollback().await.unwrap();
    relay.run_once().await.unwrap();
    assert_eq!(outbox.published_of(held).await, [1, 2]);
}

#[tokio::test]
async fn a_failed_event_blocks_its_own_aggregate_and_no_other() {
    let outbox = TestOutbox::new().await;
    let [broken, healthy] = [(); 2].map(|()| Uuid::now_v7());
    outbox.append(broken, 1).await;
    outbox.insert(broken, 2..=2, UNSENDABLE).await;
    outbox.append(broken, 3).await;
    outbox.append(healthy, 1).await;

    let total = drain(&outbox.relay()).await;

    assert_eq!((total.published, total.failed), (2, 1));
    assert_eq!(outbox.published_of(broken).await, [1]);
    assert_eq!(outbox.published_of(healthy).await, [1]);
    let failed = outbox.state(broken, 2).await;
    assert!(
        failed.is_failed && !failed.is_leased && failed.attempts == 1,
        "{failed:?}"
    );
    assert!(failed.last_error.unwrap().contains(UNSENDABLE));
    let blocked = outbox.state(broken, 3).await;
    assert!(
        !blocked.is_published && !blocked.is_failed && blocked.attempts == 0,
        "{blocked:?}"
    );
}

#[tokio::test]
async fn ten_thousand_followers_of_a_failed_event_delay_no_other_aggregate() {
    let outbox = TestOutbox::new().await;
    let [broken, healthy] = [(); 2].map(|()| Uuid::now_v7());
    outbox.insert(broken, 1..=1, UNSENDABLE).await;
    outbox.insert(broken, 2..=10_001, THING).await;
    outbox.append(healthy, 1).await;
    let relay = outbox.relay_with(|config| config.batch = 500);
    let mut batches = 0;
    while outbox.published_of(healthy).await.is_empty() {
        relay.run_once().await.unwrap();
        batches += 1;
        assert!(
            batches <= 25,
            "the followers must be postponed, not rescanned"
        );
    }
    assert_eq!(
        outbox
            .count("published_at IS NULL AND next_attempt_at <= now()")
            .await,
        1,
        "only the failed one is due"
    );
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
async fn a_transient_error_is_retried_and_its_followers_wait() {
    // One message of each type: a second one of the same type is refused until there is room.
    let outbox = outbox_with_stream(stream::Config {
        max_messages_per_subject: 1,
        discard_new_per_subject: true,
        ..Default::default()
    })
    .await;
    let [first, second, other] = [(); 3].map(|()| Uuid::now_v7());
    outbox.insert(first, 1..=1, "Full").await;
    drain(&outbox.relay()).await;
    outbox.insert(second, 1..=1, "Full").await;
    outbox.insert(second, 2..=2, "Roomy").await;
    outbox.insert(other, 1..=1, "Wide").await;

    let relay = outbox.relay_with(|config| {
        config.backoff.base = Duration::from_hours(1);
        config.backoff.max = Duration::from_hours(1);
    });
    let batch = relay.run_once().await.unwrap();
    assert_eq!(
        (
            batch.published,
            batch.rescheduled,
            batch.failed,
            batch.outage
        ),
        (1, 1, 0, false)
    );
    // The jitter may have chosen a short wait.
    let later = "UPDATE outbox_deliveries SET next_attempt_at = now() + interval '1 hour' WHERE next_attempt_at > scheduled_at";
    sqlx::query(later).execute(&outbox.db).await.unwrap();
    let refused = outbox.state(second, 1).await;
    assert!(
        refused.attempts == 0 && !refused.is_due && !refused.is_leased,
        "{refused:?}"
    );
    assert!(
        refused
            .last_error
            .unwrap()
            .contains("maximum messages per subject")
    );
    let follower = outbox.state(second, 2).await;
    assert!(
        follower.attempts == 0 && !follower.is_leased,
        "{follower:?}"
    );
    relay.run_once().await.unwrap();
    assert!(
        !outbox.state(second, 2).await.is_due,
        "it is postponed to when its head is tried again"
    );

    // Free the stream and end the backoff.
    outbox
        .jetstream
        .get_stream(&outbox.name.name)
        .await
        .unwrap()
        .purge()
        .await
        .unwrap();
    sqlx::query("UPDATE outbox_deliveries SET next_attempt_at = now()")
        .execute(&outbox.db)
        .await
        .unwrap();
    assert_eq!(drain(&relay).await.published, 2);
    assert_eq!(outbox.published_of(second).await, [1, 2]);
}

#[tokio::test]
async fn an_oversized_event_fails_at_once_and_delays_no_other() {
    let outbox = outbox_with_stream(stream::Config {
        max_message_size: 2000,
        ..Default::default()
    })
    .await;
    let [for_stream, for_broker, healthy] = [(); 3].map(|()| Uuid::now_v7());
    outbox
        .append_payload(for_stream, 1, json!("x".repeat(3000)))
        .await;
    outbox
        .append_payload(for_broker, 1, json!("x".repeat(1_100_000)))
        .await;
    outbox.append(healthy, 1).await;
    let total = drain(&outbox.relay()).await;
    assert_eq!((total.published, total.failed), (1, 2));
    for (id, reason) in [(for_stream, "size exceeds"), (for_broker, "payload")] {
        let state = outbox.state(id, 1).await;
        let says_why = state
            .last_error
            .as_ref()
            .is_some_and(|error| error.contains(reason));
        assert!(
            state.is_failed && state.attempts == 1 && says_why,
            "{state:?}"
        );
    }
}

#[tokio::test]
async fn an_unsendable_row_fails_at_once_and_delays_no_other() {
    let outbox = TestOutbox::new().await;
    let [no_context, no_date, large_header, long_type, healthy] = [(); 5].map(|()| Uuid::now_v7());
    let mut tx = outbox.db.begin().await.unwrap();
    let context = EventContext::new("x".repeat(70_000));

    append(
        &mut tx,
        large_header,
        1,
        &ThingHappened(json!({})),
        &context,
    )
    .await
    .unwrap();
    tx.commit().await.unwrap();
    for id in [no_context, no_date] {
        outbox.insert(id, 1..=1, THING).await;
    }
    outbox.insert(long_type, 1..=1, &"x".repeat(5_000)).await;
    // Past the trigger, as only a superuser's mistake could.
    let damage = "SET session_replication_role = replica;
        UPDATE outbox_events SET headers = '{\"correlationid\": 7}' WHERE aggregate_id = '{no_context}';
        UPDATE outbox_events SET created_at = 'infinity' WHERE aggregate_id = '{no_date}';
        RESET session_replication_role";
    let damage = damage
        .replace("{no_context}", &no_context.to_string())
        .replace("{no_date}", &no_date.to_string());
    sqlx::raw_sql(sqlx::AssertSqlSafe(damage))
        .execute(&outbox.db)
        .await
        .unwrap();
    outbox.append(healthy, 1).await;
    let total = drain(&outbox.relay()).await;
    assert_eq!((total.published, total.failed), (1, 4));
    assert!(outbox.state(long_type, 1).await.is_failed);
    assert!(
        outbox
            .state(large_header, 1)
            .await
            .last_error
            .unwrap()
            .contains("header size exceeds")
    );
    assert!(
        outbox
            .state(no_context, 1)
            .await
            .last_error
            .unwrap()
            .contains("not an object of strings")
    );
    assert!(
        outbox
            .state(no_date, 1)
            .await
            .last_error
            .unwrap()
            .contains("created_at")
    );
}

#[tokio::test]
async fn an_unknown_error_counts_as_an_attempt() {
    let outbox = TestOutbox::without_stream(Nats::shared().await.unwrap()).await;
    let name = &outbox.name.name;
    let prefix = &outbox.name.subject_prefix;
    // The ack of another stream is no ack.
    for (name, event_type) in [
        (name.clone(), "ThingHappened"),
        (format!("{name}-2"), "OddHappened"),
    ] {
        let subjects = vec![format!("{prefix}.{event_type}")];
        outbox
            .jetstream
            .create_stream(stream::Config {
                name,
                subjects,
                ..Default::default()
            })
            .await
            .unwrap();
    }
    let odd = Uuid::now_v7();
    outbox.insert(odd, 1..=1, "OddHappened").await;
    let relay = outbox.relay_with(|config| {
        config.max_attempts = 3;
        config.backoff.base = Duration::from_millis(1);
        config.backoff.max = Duration::from_millis(1);
    });
    eventually(WAIT_TIMEOUT, "it is failed", async || {
        relay.run_once().await.unwrap();
        let state = outbox.state(odd, 1).await;
        if state.is_failed { Ok(()) } else { Err(state) }
    })
    .await;
    assert_eq!(outbox.state(odd, 1).await.attempts, 3);
}

#[tokio::test]
async fn an_outage_costs_no_attempt_and_all_events_follow_it() {
    let nats = Nats::start().await.unwrap();
    let outbox = TestOutbox::on(&nats).await;
    let [one, two] = [(); 2].map(|()| Uuid::now_v7());
    for sequence in 1..=3 {
        outbox.append(one, sequence).await;
        outbox.append(two, sequence).await;
    }
    nats.freeze().await.unwrap();
    let relay = outbox.relay_with(|config| {
        config.publish_timeout = Duration::from_millis(300);
        config.backoff.base = Duration::from_millis(10);
    });
    let batch = relay.run_once().await.unwrap();
    assert!(batch.rescheduled == 2 && batch.released == 4, "{batch:?}");
    assert_eq!(outbox.count("attempts = 0 AND lease_id IS NULL").await, 6);

    let stop = CancellationToken::new();
    let running = tokio::spawn(outbox.quick_relay().run(stop.clone()));
    nats.thaw().await.unwrap();
    outbox.await_all_published().await;
    stop.cancel();
    running.await.unwrap();
    assert_eq!(outbox.count("attempts > 0").await, 0);
    for id in [one, two] {
        let mut first_publications = outbox.published_of(id).await;
        let mut seen = std::collections::HashSet::new();
        first_publications.retain(|sequence| seen.insert(*sequence));
        assert_eq!(first_publications, [1, 2, 3]);
    }
}

#[tokio::test]
async fn a_missing_stream_is_recreated_and_no_waiting_event_fails() {
    let outbox = TestOutbox::without_stream(Nats::shared().await.unwrap()).await;
    let id = Uuid::now_v7();
    outbox.append(id, 1).await;
    let relay = outbox.relay_with(|config| config.backoff.base = Duration::from_millis(10));
    assert!(relay.run_once().await.unwrap().outage);
    let stop = CancellationToken::new();
    let running = tokio::spawn(relay.run(stop.clone()));
    outbox.await_all_published().await;
    stop.cancel();
    running.await.unwrap();
    assert_eq!(outbox.state(id, 1).await.attempts, 0);
}

#[tokio::test]
#[ignore = "long drill"]
async fn a_batch_that_outlives_its_lease_renews_it_and_loses_nothing() {
    let nats = Nats::start().await.unwrap();
    let outbox = TestOutbox::on(&nats).await;
    // One aggregate, so that each event waits for the ack of the one before, on a broker that
    // stutters.
    let id = Uuid::now_v7();
    outbox.insert(id, 1..=10_000, THING).await;
    let settings = |config: &mut RelayConfig| {
        config.batch = 10_000;
        config.lease = Duration::from_secs(9);
        config.publish_timeout = Duration::from_secs(3);
    };
    let relay = outbox.relay_with(settings);
    let started = Instant::now();
    let batch = tokio::spawn(async move { (relay.run_once().await.unwrap(), started.elapsed()) });
    while started.elapsed() < Duration::from_secs(11) {
        nats.freeze().await.unwrap();
        tokio::time::sleep(Duration::from_millis(700)).await;
        nats.thaw().await.unwrap();
        // The broker must have run before it freezes again, or the freezes add up to a timeout.
        outbox
            .jetstream
            .get_stream(&outbox.name.name)
            .await
            .unwrap();
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    let (batch, took) = batch.await.unwrap();
    assert!(
        took > Duration::from_secs(10),
        "the batch must outlive its lease to prove anything"
    );
    assert_eq!(
        (batch.published, batch.lost, batch.released),
        (10_000, 0, 0)
    );
}

#[tokio::test]
#[ignore = "long drill: large volumes"]
async fn a_stopped_relay_releases_unsent_events() {
    let outbox = TestOutbox::new().await;
    let id = Uuid::now_v7();
    outbox.insert(id, 1..=10_000, THING).await;
    let stop = CancellationToken::new();
    let relay = outbox.relay_with(|config| {
        config.batch = 10_000;
        config.lease = Duration::from_hours(1);
    });
    let running = tokio::spawn(relay.run(stop.clone()));
    // A release that has waited for a renewal of the lease checks each row again, which takes half
    // a minute with the wrong plan. This transaction stands for such a renewal.
    await_count(&outbox, "lease_id IS NOT NULL", 10_000).await;
    let renewal = "BEGIN; UPDATE outbox_deliveries SET lock_until = lock_until WHERE aggregate_sequence > 4000";
    let renewal = outbox.db.begin_with(renewal).await.unwrap();
    // The first 1,000 are an atomic batch, which the stream may store although its ack comes too
    // late.
    eventually(WAIT_TIMEOUT, "the relay has an ack", async || {
        let mut stream = outbox
            .jetstream
            .get_stream(&outbox.name.name)
            .await
            .unwrap();
        if stream.info().await.unwrap().state.messages > 1_000 {
            Ok(())
        } else {
            Err(())
        }
    })
    .await;
    stop.cancel();
    await_blocked(&outbox, "the relay waits for the rows").await;
    renewal.commit().await.unwrap();
    tokio::time::timeout(Duration::from_secs(5), running)
        .await
        .expect("it stops soon")
        .unwrap();
    let published = outbox.count("published_at IS NOT NULL").await;
    assert!((1..10_000).contains(&published), "{published}");
    assert_eq!(outbox.count("lease_id IS NOT NULL").await, 0);
    // Another relay claims the released events at once, and sends nothing twice.
    drain(&outbox.relay_with(|config| config.batch = 10_000)).await;
    let mut stream = outbox
        .jetstream
        .get_stream(&outbox.name.name)
        .await
        .unwrap();
    assert_eq!(stream.info().await.unwrap().state.messages, 10_000);
}

#[tokio::test]
async fn a_wakeup_starts_an_idle_relay_at_once() {
    let outbox = TestOutbox::new().await;
    let relay = outbox.relay_with(|config| {
        config.poll_min = Duration::from_hours(1);
        config.poll_max = Duration::from_hours(1);
    });
    let wakeup = relay.wakeup();
    let stop = CancellationToken::new();
    let running = tokio::spawn(relay.run(stop.clone()));
    for sequence in 1..=3 {
        let id = Uuid::now_v7();
        outbox.append(id, sequence).await;
        wakeup.notify();
        outbox.await_all_published().await;
    }
    stop.cancel();
    running.await.unwrap();
}

#[tokio::test]
async fn after_a_large_claim_the_relay_lingers_despite_wakeups() {
    let nats = Nats::start().await.unwrap();
    let outbox = TestOutbox::on(&nats).await;
    let relay = outbox.relay_with(|config| {
        config.poll_min = Duration::from_hours(1);
        config.poll_max = Duration::from_hours(1);
    });
    let wakeup = relay.wakeup();
    let stop = CancellationToken::new();
    let running = tokio::spawn(relay.run(stop.clone()));
    outbox.append(Uuid::now_v7(), 1).await;
    wakeup.notify();
    outbox.await_all_published().await;

    // Without acks the leases stay, which tell when each claim was.
    nats.freeze().await.unwrap();
    outbox.insert(Uuid::now_v7(), 1..=25, THING).await;
    wakeup.notify();
    let mut claims: Vec<i64> = Vec::new();
    let until = Instant::now() + WAIT_TIMEOUT;
    while claims.len() < 2 {
        assert!(Instant::now() < until, "{claims:?}");
        outbox.append(Uuid::now_v7(), 1).await;
        wakeup.notify();
        let claimed_at =
            "SELECT DISTINCT (extract(epoch FROM lock_until) * 1000)::bigint FROM outbox_deliveries
                          WHERE lock_until IS NOT NULL ORDER BY 1";
        claims = sqlx::query_scalar(claimed_at)
            .fetch_all(&outbox.db)
            .await
            .unwrap();
    }
    assert!(claims[1] - claims[0] >= 25, "{claims:?}");

    nats.thaw().await.unwrap();
    outbox.await_all_published().await;
    stop.cancel();
    running.await.unwrap();
}

#[tokio::test]
async fn polling_finds_every_event_without_wakeups() {
    let outbox = TestOutbox::new().await;
    let stop = CancellationToken::new();
    let running = tokio::spawn(outbox.quick_relay().run(stop.clone()));
    let id = Uuid::now_v7();
    for sequence in 1..=3 {
        outbox.append(id, sequence).await;
        outbox.await_all_published().await;
    }
    stop.cancel();
    running.await.unwrap();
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
async fn in_a_full_stream_unsendable_events_fail_and_the_rest_wait() {
    let outbox = TestOutbox::on(Nats::shared().await.unwrap()).await;
    let stream = outbox
        .jetstream
        .get_stream(&outbox.name.name)
        .await
        .unwrap();
    let config = stream.cached_info().config.clone();
    outbox
        .jetstream
        .update_stream(async_nats::jetstream::stream::Config {
            max_messages: 1,
            ..config
        })
        .await
        .unwrap();
    let [first, good, large, unsendable] = [(); 4].map(|()| Uuid::now_v7());
    let settings = |config: &mut RelayConfig| {
        config.max_attempts = 1;
        config.backoff.base = Duration::from_millis(1);
        config.backoff.max = Duration::from_millis(10);
    };
    let relay = outbox.relay_with(settings);
    outbox.append(first, 1).await;
    assert_eq!(relay.run_once().await.unwrap().published, 1);

    for sequence in 1..=3 {
        outbox.append(good, sequence).await;
        outbox.append(large, sequence).await;
    }
    outbox
        .append_payload(large, 4, json!("x".repeat(1_100_000)))
        .await;
    outbox.insert(unsendable, 1..=1, "Thing Happened").await;
    outbox.append(unsendable, 2).await;

    let stop = CancellationToken::new();
    let running = tokio::spawn(relay.run(stop.clone()));
    eventually(WAIT_TIMEOUT, "the unsendable one is failed", async || {
        let unsendable = outbox.state(unsendable, 1).await;
        if unsendable.is_failed {
            Ok(())
        } else {
            Err(unsendable)
        }
    })
    .await;
    assert_eq!(outbox.state(good, 1).await.attempts, 0);
    assert_eq!(outbox.published().await.len(), 1);
    remove_stream_limits(&outbox.jetstream, &outbox.name.name).await;
    await_count(&outbox, "published_at IS NULL", 3).await;
    stop.cancel();
    running.await.unwrap();

    assert_eq!(outbox.published_of(good).await, [1, 2, 3]);
    assert_eq!(outbox.published_of(large).await, [1, 2, 3]);
    let too_large = outbox.state(large, 4).await;
    assert!(
        too_large.is_failed && too_large.last_error.is_some(),
        "{too_large:?}"
    );
    let behind = outbox.state(unsendable, 2).await;
    assert!(
        !behind.is_published && !behind.is_failed && behind.attempts == 0,
        "{behind:?}"
    );
}

#[tokio::test]
#[ignore = "long drill"]
async fn events_on_a_forbidden_subject_back_off_and_delay_no_other() {
    let outbox = TestOutbox::new().await;
    let deny = format!("{}.Forbidden", outbox.name.subject_prefix);
    let nats = Nats::start_with(&format!("no_auth_user: test\nauthorization {{ users: [{{user: test, password: test, permissions: {{publish: {{deny: \"{deny}\"}}}}}}] }}")).await.unwrap();
    let stream = OutboxStream::new(
        test_support::things::broker(&nats, "things").await,
        outbox.name.clone(),
        StreamConfig::default(),
        Duration::from_secs(5),
    );
    let forbidden =
        "SELECT outbox_append('thing', n, 1, 'Forbidden', '{}') FROM generate_series(1, 2000) n";
    sqlx::query(forbidden).execute(&outbox.db).await.unwrap();
    let stop = CancellationToken::new();
    let running = tokio::spawn(
        TestRelay::new(outbox.db.clone(), stream, RelayConfig::default()).run(stop.clone()),
    );

    let id = Uuid::now_v7();
    for sequence in 1..=3 {
        outbox.append(id, sequence).await;
        eventually(WAIT_TIMEOUT, "the other event is published", async || {
            outbox
                .state(id, sequence)
                .await
                .is_published
                .then_some(())
                .ok_or(())
        })
        .await;
    }
    await_count(
        &outbox,
        "retries > 0 AND attempts = 0 AND last_error IS NOT NULL",
        2000,
    )
    .await;
    running.abort();
}

#[tokio::test]
async fn invalid_settings_are_refused_before_the_relay_runs() {
    let outbox = TestOutbox::new().await;
    let mut config = RelayConfig::default();
    config.lease = config.publish_timeout;
    let error = outbox_core::relay::Relay::new(
        outbox_core::Outbox::new(outbox.db.clone()),
        outbox.stream(),
        config,
    )
    .unwrap_err();
    assert!(
        error.to_string().starts_with("RELAY_LEASE is 5s"),
        "{error}"
    );
}

#[tokio::test]
async fn the_claim_runs_in_psql_as_its_comment_says() {
    let outbox = TestOutbox::new().await;
    let id = outbox.append(Uuid::now_v7(), 1).await;
    let claim = include_str!("../../../migrations/0002_relay.sql");
    let sql = claim
        .lines()
        .find_map(|line| line.strip_prefix("--     "))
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
