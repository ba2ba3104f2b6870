//! Events that wait cost nothing, delay no other aggregate, and are never dropped.

use std::num::NonZeroU32;
use std::time::{Duration, Instant};

use outbox_core::CallLimits;
use outbox_core::Outcome::{Applied, Dead, Parked};
use outbox_core::nats::WireMessage;
use outboxctl::admin::{self, Operator};
use serde_json::json;
use sqlx::postgres::PgPoolOptions;
use test_support::sql::query_value;
use test_support::things::{TestOutbox, WAIT_TIMEOUT, drain, replication, run};
use test_support::{await_rows, eventually};
use uuid::Uuid;

use crate::support::{
    Inbox, Transactions, deliver, message, retry_until_applied, test_with_both_choices, with_header,
};

/// The first events of `count` new aggregates.
fn first_events(count: usize, instruction: &str) -> Vec<WireMessage> {
    (0..count)
        .map(|_| message(Uuid::now_v7(), 1, instruction))
        .collect()
}

const A_DAY_LATER: &str = "
    UPDATE parked_events SET parked_at = parked_at - interval '1 day', scheduled_at = scheduled_at - interval '1 day',
                             next_attempt_at = next_attempt_at - interval '1 day'";

/// The key and the missing sequences of each gap that `status` reports.
async fn gaps(inbox: &Inbox) -> Vec<(Uuid, i64, i64)> {
    run(
        &inbox.db,
        "INSERT INTO outbox_source (stream, subject_prefix, source) VALUES ('T', 't', '/t') ON CONFLICT DO NOTHING",
    )
    .await;
    let status = admin::status(&Operator::new(inbox.db.clone(), "DATABASE_URL", "test"))
        .await
        .unwrap();
    let gaps = status.gaps.iter();
    gaps.map(|gap| {
        (
            gap.aggregate_id.parse().unwrap(),
            gap.first_missing_sequence,
            gap.last_missing_sequence,
        )
    })
    .collect()
}

#[tokio::test]
async fn a_gap_is_reported_and_never_polled_and_heals_when_its_event_arrives() {
    let inbox = Inbox::new().await;
    let consumer = inbox.consumer();
    let id = Uuid::now_v7();
    deliver(
        &consumer,
        &[1, 4, 5].map(|sequence| message(id, sequence, "apply")),
    )
    .await;
    run(&inbox.db, A_DAY_LATER).await;
    assert_eq!(consumer.deliver_parked().await.unwrap(), 0);
    assert_eq!(gaps(&inbox).await, [(id, 2, 3)]);

    assert_eq!(
        deliver(&consumer, &[message(id, 2, "apply")]).await,
        [Applied]
    );
    assert_eq!(gaps(&inbox).await, [(id, 3, 3)]);
    assert_eq!(
        deliver(&consumer, &[message(id, 3, "apply")]).await,
        [Applied]
    );
    assert_eq!(gaps(&inbox).await, []);
    retry_until_applied(&inbox, &consumer, id, &[1, 2, 3, 4, 5]).await;
    assert_eq!(inbox.dead_letters().await, []);
}

#[tokio::test]
async fn a_retry_or_a_dead_letter_explains_a_gap_in_any_order_of_arrival() {
    let inbox = Inbox::new().await;
    let consumer = inbox.consumer();
    for instruction in ["fail_to_call", "reject_when_called"] {
        let [one, other] = [(); 2].map(|()| Uuid::now_v7());
        for event in [
            message(one, 1, instruction),
            message(one, 2, "apply"),
            message(other, 2, "apply"),
            message(other, 1, instruction),
        ] {
            deliver(&consumer, &[event]).await;
        }
    }
    run(&inbox.db, A_DAY_LATER).await;
    await_rows(
        &inbox.db,
        "SELECT count(*) FROM parked_events WHERE reason = 'gap'",
        &["4"],
    )
    .await;
    assert_eq!(gaps(&inbox).await, []);
}

#[tokio::test]
async fn both_events_with_one_sequence_are_woken() {
    let inbox = Inbox::new().await;
    let consumer = inbox.consumer();
    let id = Uuid::now_v7();
    assert_eq!(
        deliver(
            &consumer,
            &[message(id, 2, "apply"), message(id, 2, "apply")]
        )
        .await,
        [Parked; 2]
    );
    deliver(&consumer, &[message(id, 1, "apply")]).await;
    assert_eq!(consumer.deliver_parked().await.unwrap(), 2);
    assert_eq!(inbox.effects(id).await, [1, 2]);
    assert_eq!(
        inbox.dead_letters().await.len(),
        1,
        "the other one is a conflict"
    );
}

#[tokio::test]
#[ignore = "long drill"]
async fn thousands_of_events_behind_a_dead_letter_are_not_touched_by_another_retry() {
    let inbox = Inbox::with_real_lock_timeouts().await;
    let consumer = inbox.consumer();
    let [stuck, other] = [(); 2].map(|()| Uuid::now_v7());
    assert_eq!(
        deliver(&consumer, &[message(stuck, 1, "reject_when_called")]).await,
        [Dead]
    );
    for first in (2..6_002).step_by(500) {
        let followers: Vec<_> = (first..first + 500)
            .map(|sequence| message(stuck, sequence, "apply"))
            .collect();
        assert_eq!(deliver(&consumer, &followers).await, [Parked; 500]);
    }
    inbox.set_dependency_down(true);
    assert_eq!(
        deliver(&consumer, &[message(other, 1, "apply")]).await,
        [Parked]
    );
    inbox.set_dependency_down(false);

    run(&inbox.db, A_DAY_LATER).await;
    assert_eq!(consumer.deliver_parked().await.unwrap(), 1);
    assert_eq!(inbox.effects(other).await, [1]);
    assert_eq!(consumer.deliver_parked().await.unwrap(), 0);
}

#[tokio::test]
#[ignore = "long drill"]
async fn events_that_stop_waiting_at_the_same_time_do_not_compete_for_their_aggregate() {
    let inbox = Inbox::with_real_lock_timeouts().await;
    // Five of these in a row take longer than the inbox waits for a lock.
    let slow_parking = "
        CREATE FUNCTION slow() RETURNS trigger LANGUAGE plpgsql AS
            $$ BEGIN PERFORM pg_sleep(0.6); RETURN NEW; END $$;
        CREATE TRIGGER slow BEFORE INSERT ON parked_events FOR EACH ROW EXECUTE FUNCTION slow()";
    run(&inbox.db, slow_parking).await;
    let consumer = inbox.consumer();
    let aggregate = Uuid::now_v7();
    let first = [message(aggregate, 1, "call_until_released")];
    let followers: Vec<_> = (2..=6)
        .map(|sequence| message(aggregate, sequence, "apply"))
        .collect();

    let park_followers = async {
        inbox.await_calls(1).await;
        assert_eq!(deliver(&consumer, &followers).await, [Parked; 5]);
        inbox.handler.released.notify_waiters();
    };
    let (outcomes, ()) = tokio::join!(consumer.deliver(&first), park_followers);

    assert_eq!(outcomes.unwrap(), [Applied]);
    retry_until_applied(&inbox, &consumer, aggregate, &[1, 2, 3, 4, 5, 6]).await;
}

#[tokio::test]
#[ignore = "long drill"]
async fn in_an_outage_each_event_gets_its_first_call_and_retries_stay_within_the_budget() {
    const EVENTS: usize = 300;
    let outbox = TestOutbox::new().await;
    let inbox = Inbox::subscribed_to(&outbox).await;
    inbox.set_dependency_down(true);
    assert_eq!(
        deliver(&inbox.consumer(), &first_events(EVENTS, "apply")).await,
        [Parked; EVENTS]
    );
    assert_eq!(inbox.calls(), EVENTS);

    // All are due again after 50 ms. The budget starts with two tokens.
    let started_at = Instant::now();
    let running = inbox.run(|_| ()).await;
    eventually(WAIT_TIMEOUT, "retries go on", async || {
        let retries = inbox.calls() - EVENTS;
        assert!(
            retries as f64 <= 2.0 + 5.0 * started_at.elapsed().as_secs_f64(),
            "{retries} retries"
        );
        if retries >= 20 { Ok(()) } else { Err(retries) }
    })
    .await;

    // Without the tokens of its successes, the backlog would take more than a minute.
    inbox.set_dependency_down(false);
    await_rows(
        &inbox.db,
        "SELECT count(*) FROM effects",
        &[&EVENTS.to_string()],
    )
    .await;
    running.stop().await;
}

#[tokio::test]
#[ignore = "long drill"]
async fn healthy_events_pay_for_few_retries_of_the_events_that_keep_failing() {
    const BAD_EVENTS: usize = 300;
    const GOOD_EVENTS: usize = 200;
    let outbox = TestOutbox::new().await;
    let inbox = Inbox::subscribed_to(&outbox).await;
    let consumer = inbox.consumer();
    let bad = first_events(BAD_EVENTS, "query_unavailable_database");
    assert_eq!(deliver(&consumer, &bad).await, [Parked; BAD_EVENTS]);
    let await_more_calls_than = async |calls| {
        eventually(WAIT_TIMEOUT, "retries go on", async || {
            (inbox.calls() > calls).ok_or(inbox.calls())
        })
        .await
    };

    // Successes earn tokens only while retries are due. Both consumers have the same budget.
    let started_at = Instant::now();
    let running = inbox.run(|_| ()).await;
    await_more_calls_than(BAD_EVENTS).await;
    let good = first_events(GOOD_EVENTS, "apply");
    assert_eq!(deliver(&consumer, &good).await, [Applied; GOOD_EVENTS]);

    // The last of these retries have to wait for the budget's minimum rate.
    let earned = GOOD_EVENTS / 5;
    await_more_calls_than(BAD_EVENTS + GOOD_EVENTS + earned + 20).await;
    let retries = inbox.calls() - BAD_EVENTS - GOOD_EVENTS;
    let minimum = 2.0 + 5.0 * started_at.elapsed().as_secs_f64();
    assert!(retries <= earned + minimum as usize, "{retries} retries");
    running.stop().await;
}

#[tokio::test]
#[ignore = "long drill"]
async fn an_event_that_fails_once_is_retried_before_hundreds_that_always_fail() {
    const BAD_EVENTS: usize = 600;
    let outbox = TestOutbox::new().await;
    let inbox = Inbox::subscribed_to(&outbox).await;
    let consumer = inbox.consumer();
    deliver(
        &consumer,
        &first_events(BAD_EVENTS, "query_unavailable_database"),
    )
    .await;
    run(&inbox.db, A_DAY_LATER).await;
    let good = Uuid::now_v7();
    inbox.set_dependency_down(true);
    assert_eq!(
        deliver(&consumer, &[message(good, 1, "apply")]).await,
        [Parked]
    );
    inbox.set_dependency_down(false);

    let running = inbox.run(|_| ()).await;
    inbox.await_effects_of(good, &[1]).await;
    running.stop().await;
    assert!(inbox.calls() < BAD_EVENTS + 100, "{} calls", inbox.calls());
}

#[tokio::test]
async fn a_paused_handler_gets_no_call_and_holds_back_no_other_type() {
    let inbox = Inbox::new().await;
    let consumer = inbox.consumer_with(|config| config.max_attempts = 1);
    assert_eq!(
        deliver(&consumer, &first_events(1, "ask_for_a_pause")).await,
        [Parked]
    );
    assert_eq!(
        deliver(&consumer, &first_events(20, "apply")).await,
        [Parked; 20]
    );
    let other_type = with_header(
        message(Uuid::now_v7(), 1, "apply"),
        "ce-type",
        Some("Ignored"),
    );
    assert_eq!(deliver(&consumer, &[other_type]).await, [Applied]);

    assert_eq!(inbox.calls(), 1);
    let waiting = "SELECT reason, attempts, count(*) FROM parked_events
                   WHERE next_attempt_at > now() + interval '9 minutes' GROUP BY 1, 2 ORDER BY 1";
    await_rows(&inbox.db, waiting, &["ready,0,20", "retry,0,1"]).await;
}

#[tokio::test]
async fn calls_keep_to_the_rate() {
    let limits = CallLimits::from_timeout(WAIT_TIMEOUT)
        .with_concurrency(100)
        .with_rate(NonZeroU32::new(20).unwrap());
    let inbox = Inbox {
        limits,
        ..Inbox::new().await
    };
    let started_at = Instant::now();
    assert_eq!(
        deliver(&inbox.consumer(), &first_events(21, "apply")).await,
        [Applied; 21]
    );
    assert!(started_at.elapsed() >= Duration::from_secs(1));
}

test_with_both_choices!(retries_commit_alone_and_leave_connections_to_new_events);
async fn retries_commit_alone_and_leave_connections_to_new_events(transactions: Transactions) {
    assert_retries_use_half_of(4, transactions).await;
}

/// service-kit gives its handlers two connections if `DATABASE_POOL` is 10.
#[tokio::test]
async fn retries_leave_one_of_two_connections_to_new_events() {
    assert_retries_use_half_of(2, Transactions::Own).await;
}

async fn assert_retries_use_half_of(connections: u32, transactions: Transactions) {
    let mut inbox = Inbox::new().await.with(transactions);
    let small_pool = PgPoolOptions::new()
        .max_connections(connections)
        .connect_with(replication(&inbox.db))
        .await
        .unwrap();
    let admin = std::mem::replace(&mut inbox.db, small_pool);
    let consumer = inbox.consumer();
    inbox.set_dependency_down(true);
    assert_eq!(
        deliver(&consumer, &first_events(10, "apply")).await,
        [Parked; 10]
    );
    inbox.set_dependency_down(false);

    // The statement of each retry hangs until this lock is released.
    let hang = "CREATE TABLE slow AS SELECT event_id FROM parked_events;
                CREATE FUNCTION hang() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
                    WHILE NEW.event_id IN (TABLE slow) AND NOT pg_try_advisory_xact_lock_shared(1) LOOP
                        PERFORM pg_sleep(0.05);
                    END LOOP;
                    RETURN NEW;
                END $$;
                CREATE TRIGGER hang BEFORE INSERT ON effects FOR EACH ROW EXECUTE FUNCTION hang()";
    run(&admin, hang).await;
    run(&admin, A_DAY_LATER).await;
    let mut holder = admin.begin().await.unwrap();
    run(&mut *holder, "SELECT pg_advisory_xact_lock(1)").await;
    let (retried, ()) = tokio::join!(consumer.deliver_parked(), async {
        inbox.await_calls(20).await;
        let hanging = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND wait_event = 'PgSleep'";
        await_rows(&admin, hanging, &[&(connections / 2).to_string()]).await;
        assert_eq!(
            deliver(&consumer, &first_events(5, "apply")).await,
            [Applied; 5]
        );
        holder.rollback().await.unwrap();
    });
    assert_eq!(retried.unwrap(), 10);
    await_rows(
        &admin,
        "SELECT count(DISTINCT effects.xmin::text) FROM effects JOIN slow USING (event_id)",
        &["10"],
    )
    .await;
}

#[tokio::test]
async fn the_sql_error_of_one_event_closes_no_connection() {
    let outbox = TestOutbox::new().await;
    let inbox = Inbox::subscribed_to(&outbox).await;
    // In turn: undefined table, privilege, unsupported feature, read-only transaction, internal
    // error.
    let fail = "CREATE SEQUENCE failures;
                CREATE FUNCTION fail() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
                    RAISE 'refused' USING ERRCODE = (ARRAY['42P01', '42501', '0A000', '25006', 'XX000'])[1 + nextval('failures') % 5];
                END $$;
                CREATE TRIGGER fail BEFORE INSERT ON effects FOR EACH ROW EXECUTE FUNCTION fail()";
    run(&inbox.db, fail).await;
    let running = inbox.run(|_| ()).await;
    await_rows(&inbox.db, "SELECT count(*) FROM stream_checkpoints", &["1"]).await;
    let mut held = inbox.db.acquire().await.unwrap();
    let backend: i32 = query_value(&mut *held, "SELECT pg_backend_pid()").await;
    drop(held);

    outbox
        .append_payload(Uuid::now_v7(), 1, json!("apply"))
        .await;
    drain(&outbox.relay()).await;
    await_rows(&inbox.db, "SELECT last_value >= 15 FROM failures", &["t"]).await;
    await_rows(
        &inbox.db,
        &format!("SELECT count(*) FROM pg_stat_activity WHERE pid = {backend}"),
        &["1"],
    )
    .await;
    running.stop().await;
}
