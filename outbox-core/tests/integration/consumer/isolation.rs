//! Guarantee 5: a slow or failing aggregate delays no other.

use std::time::Duration;

use futures::future::join_all;
use outbox_core::CallLimits;
use outbox_core::Outcome::{Applied, Dead, Parked};
use outbox_core::config::ConsumerConfig;
use outbox_core::nats::WireMessage;
use serde_json::json;
use sqlx::postgres::PgPoolOptions;
use test_support::sql::{run, run_with};
use test_support::things::{TestOutbox, WAIT_TIMEOUT, drain, replication};
use test_support::{await_eq, await_row, await_rows, eventually};
use uuid::Uuid;

use crate::support::{
    Inbox, Transactions, deliver, message, retry_until_applied, retry_until_dead,
    test_with_both_choices, with_header,
};

test_with_both_choices!(an_event_that_needs_another_database_waits_for_it_and_delays_no_other);
async fn an_event_that_needs_another_database_waits_for_it_and_delays_no_other(
    transactions: Transactions,
) {
    let inbox = Inbox::new().await.with(transactions);
    let consumer = inbox.consumer_with(|config| config.max_attempts = 1);
    let id = Uuid::now_v7();
    let batch = [
        message(id, 1, "query_unavailable_database"),
        message(Uuid::now_v7(), 1, "apply"),
    ];
    assert_eq!(deliver(&consumer, &batch).await, [Parked, Applied]);
    for _ in 0..3 {
        run(
            &inbox.db,
            "UPDATE parked_events SET next_attempt_at = now()",
        )
        .await;
        assert_eq!(consumer.deliver_parked().await.unwrap(), 1);
    }
    assert_eq!(inbox.parked(id).await, [(1, "retry".to_owned(), 0)]);
}

test_with_both_choices!(a_poison_event_becomes_a_dead_letter_and_delays_no_other);
async fn a_poison_event_becomes_a_dead_letter_and_delays_no_other(transactions: Transactions) {
    for instruction in ["fail_to_apply", "fail_to_call", "panic"] {
        let inbox = Inbox::new().await.with(transactions);
        let consumer = inbox.consumer_with(|config| config.max_attempts = 3);
        let [before, poison, after] = [(); 3].map(|()| Uuid::now_v7());
        let poisoned = message(poison, 1, instruction);
        let batch = [
            message(before, 1, "apply"),
            poisoned.clone(),
            message(after, 1, "apply"),
            message(poison, 2, "apply"),
        ];
        assert_eq!(
            deliver(&consumer, &batch).await,
            [Applied, Parked, Applied, Parked]
        );
        assert_eq!(inbox.parked(poison).await[0], (1, "retry".to_owned(), 1));
        // A redelivery does not hurry it.
        let calls = || inbox.calls();
        let calls_before = calls();
        assert_eq!(
            deliver(&consumer, std::slice::from_ref(&poisoned)).await,
            [Parked]
        );
        assert_eq!(calls(), calls_before);
        assert_eq!(inbox.parked(poison).await[0], (1, "retry".to_owned(), 1));

        retry_until_dead(&inbox, &consumer).await;
        let [(reason, 3)] = &inbox.dead_letters().await[..] else {
            panic!("one dead letter after three attempts")
        };
        let cause = if instruction == "panic" {
            "the handler panicked: told to panic"
        } else {
            "the instruction says: fail"
        };
        assert_eq!(*reason, format!("failed 3 times: {cause}"));
        assert_eq!(inbox.effects(before).await, [1]);
        assert_eq!(inbox.effects(after).await, [1]);
        assert_eq!(inbox.effects(poison).await, [0; 0]);
        assert_eq!(
            inbox.parked(poison).await,
            [(2, "gap".to_owned(), 0)],
            "its follower waits"
        );
        assert_eq!(deliver(&consumer, &[poisoned]).await, [Dead]);
    }
}

#[tokio::test]
#[ignore = "long drill: large volumes"]
async fn more_poison_than_a_batch_holds_does_not_stop_the_good_ones() {
    let outbox = TestOutbox::new().await;
    let inbox = Inbox::subscribed_to(&outbox)
        .await
        .with(Transactions::Shared);
    let poison: Vec<Uuid> = (0..100).map(|_| Uuid::now_v7()).collect();
    let good: Vec<Uuid> = (0..20).map(|_| Uuid::now_v7()).collect();
    // The second of each good aggregate waits among the poison for its first.
    let early: Vec<WireMessage> = good.iter().map(|id| message(*id, 2, "apply")).collect();
    assert_eq!(deliver(&inbox.consumer(), &early).await, [Parked; 20]);
    for (id, instruction) in poison
        .iter()
        .map(|id| (id, "fail_to_apply"))
        .chain(good.iter().map(|id| (id, "apply")))
    {
        outbox.append_payload(*id, 1, json!(instruction)).await;
    }
    drain(&outbox.relay()).await;

    // A poison event without a limit of attempts is due again and again.
    let settings = |config: &mut ConsumerConfig| {
        config.prefetch = 8;
        config.max_attempts = 1_000_000;
    };
    let running = inbox.run(settings).await;
    await_eq("all good ones took effect", [1, 2].repeat(20), async || {
        let effects = join_all(good.iter().map(|id| inbox.effects(*id)));
        effects.await.concat()
    })
    .await;
    // Aggregates have no order, so some poison events may come after the good ones.
    let parked = "SELECT count(*) FROM parked_events";
    await_rows(&inbox.db, parked, &["100"]).await;
    running.stop().await;
    assert_eq!(inbox.dead_letters().await, []);

    let consumer = inbox.consumer_with(|config| {
        config.prefetch = 8;
        config.max_attempts = 2;
    });
    // Expire the leases of the stopped instance.
    run(
        &inbox.db,
        "UPDATE parked_events SET next_attempt_at = now()",
    )
    .await;
    await_eq("all poison is dead", 100, async || {
        consumer.deliver_parked().await.unwrap();
        inbox.dead_letters().await.len()
    })
    .await;
}

test_with_both_choices!(no_message_content_keeps_other_messages_from_being_stored);
async fn no_message_content_keeps_other_messages_from_being_stored(transactions: Transactions) {
    let inbox = Inbox::new().await.with(transactions);
    let consumer = inbox.consumer();
    let other = |sequence| message(Uuid::now_v7(), sequence, "apply");
    // Too long for an index, and nothing that could be compressed.
    let long: String = std::iter::repeat_with(fastrand::alphanumeric)
        .take(20_000)
        .collect();
    let nuls = format!("{:?}", "\0");
    let mut messages = vec![
        WireMessage {
            payload: r#""\u0000""#.into(),
            ..other(1)
        },
        WireMessage {
            payload: nuls.into(),
            ..other(1)
        },
        WireMessage {
            payload: "[".repeat(100_000).into(),
            ..other(1)
        },
        WireMessage {
            subject: long.clone(),
            ..other(1)
        },
        other(i64::MAX),
    ];
    for (name, value) in other(1).headers {
        for odd in [
            "",
            "%00",
            "%ff",
            "\u{fffd}",
            " ",
            "\"",
            "'; --",
            "0",
            "-1",
            "9223372036854775807",
            "1e400",
            &long,
        ] {
            messages.push(with_header(other(1), &name, Some(odd)));
            messages.push(with_header(other(2), &name, Some(odd)));
        }
        messages.push(with_header(other(1), &name, Some(&format!("{value}%00"))));
    }
    for message in messages {
        let other = Uuid::now_v7();
        let batch = [
            message.clone(),
            self::message(other, 1, "apply"),
            self::message(other, 3, "apply"),
        ];
        for _ in 0..2 {
            consumer
                .deliver(&batch)
                .await
                .unwrap_or_else(|error| panic!("{error:?}: {message:?}"));
        }
        assert_eq!(inbox.effects(other).await, [1]);
    }
    while consumer.deliver_parked().await.unwrap() > 0 {}
}

test_with_both_choices!(an_event_that_fails_slowly_delays_no_other_for_ever);
async fn an_event_that_fails_slowly_delays_no_other_for_ever(transactions: Transactions) {
    let inbox = Inbox::new().await.with(transactions);
    let consumer = inbox.consumer();
    let [locked, free] = [(); 2].map(|()| Uuid::now_v7());
    // As an abandoned session would: only this event waits for the lock, and then fails.
    run(&inbox.db, "CREATE TABLE held (aggregate_id uuid PRIMARY KEY);
         CREATE FUNCTION wait() RETURNS trigger LANGUAGE plpgsql AS $$
             BEGIN SET LOCAL lock_timeout = '200ms'; PERFORM FROM held WHERE aggregate_id = NEW.aggregate_id FOR UPDATE; RETURN NEW; END $$;
         CREATE TRIGGER wait BEFORE INSERT ON effects FOR EACH ROW EXECUTE FUNCTION wait()").await;
    run_with(&inbox.db, "INSERT INTO held VALUES ($1)", locked).await;
    let mut holder = inbox.db.begin().await.unwrap();
    run(&mut *holder, "SELECT FROM held FOR UPDATE").await;
    let batch = [message(locked, 1, "apply"), message(free, 1, "apply")];
    assert_eq!(deliver(&consumer, &batch).await, [Parked, Applied]);
    holder.rollback().await.unwrap();
    retry_until_applied(&inbox, &consumer, locked, &[1]).await;
}

test_with_both_choices!(a_locked_inbox_row_delays_only_its_own_aggregate);
/// An administrator's transaction, or a session whose client is gone, may hold a row for minutes.
async fn a_locked_inbox_row_delays_only_its_own_aggregate(transactions: Transactions) {
    let outbox = TestOutbox::new().await;
    let mut inbox = Inbox::subscribed_to(&outbox).await.with(transactions);
    let options = replication(&inbox.db).options([("lock_timeout", "200ms")]);
    let holder = std::mem::replace(
        &mut inbox.db,
        PgPoolOptions::new().connect_with(options).await.unwrap(),
    );
    let [held, free] = [(); 2].map(|()| Uuid::now_v7());
    let running = inbox.run(|_| ()).await;
    let append_both = async |sequence| {
        for id in [held, free] {
            outbox.append_payload(id, sequence, json!("apply")).await;
        }
        drain(&outbox.relay()).await;
    };
    append_both(1).await;
    inbox.await_effects_of(held, &[1]).await;

    let mut tx = holder.begin().await.unwrap();
    let lock = sqlx::query("SELECT FROM inbox_sequences WHERE aggregate_id = $1::text FOR UPDATE")
        .bind(held);
    lock.execute(&mut *tx).await.unwrap();
    append_both(2).await;
    inbox.await_effects_of(free, &[1, 2]).await;
    assert_eq!(inbox.effects(held).await, [1]);
    tx.rollback().await.unwrap();
    inbox.await_effects_of(held, &[1, 2]).await;
    running.stop().await;
}

/// Another instance locks the row while it parks a later event, and it may be slow.
#[tokio::test]
async fn a_rejection_is_stored_although_its_inbox_row_is_locked_for_seconds() {
    let inbox = Inbox::with_real_lock_timeouts().await;
    let consumer = inbox.consumer();
    let id = Uuid::now_v7();
    deliver(&consumer, &[message(id, 1, "apply")]).await;
    let mut holder = inbox.db.begin().await.unwrap();
    run(&mut *holder, "SELECT FROM inbox_sequences FOR UPDATE").await;

    let release = async {
        let long_wait = "
            SELECT FROM pg_stat_activity
            WHERE datname = current_database() AND wait_event_type = 'Lock'
              AND query_start < now() - interval '1.5 seconds'";
        await_row(&inbox.db, long_wait).await;
        holder.rollback().await.unwrap();
    };
    let rejected = [message(id, 2, "reject_when_called")];
    let (outcomes, ()) = tokio::join!(consumer.deliver(&rejected), release);
    assert_eq!(outcomes.unwrap(), [Dead]);
    assert_eq!(inbox.calls(), 2, "one call for each event");
}

#[tokio::test]
async fn a_slow_call_does_not_delay_another_aggregate() {
    let outbox = TestOutbox::new().await;
    let inbox = Inbox::subscribed_to(&outbox).await;
    let [slow, quick] = [(); 2].map(|()| Uuid::now_v7());
    let running = inbox.run(|_| ()).await;
    outbox
        .append_payload(slow, 1, json!("call_until_released"))
        .await;
    drain(&outbox.relay()).await;
    inbox.await_calls(1).await;
    outbox.append_payload(quick, 1, json!("apply")).await;
    drain(&outbox.relay()).await;
    inbox.await_effects_of(quick, &[1]).await;
    assert_eq!(
        inbox.effects(slow).await,
        [0; 0],
        "the slow one is still in its call"
    );
    inbox.handler.released.notify_one();
    running.stop().await;
    assert_eq!(inbox.effects(slow).await, [1]);
}

#[tokio::test]
async fn the_backlog_of_a_stuck_aggregate_does_not_fill_the_prefetch_window() {
    let outbox = TestOutbox::new().await;
    let inbox = Inbox::subscribed_to(&outbox).await;
    let [stuck, other] = [Uuid::now_v7(), Uuid::now_v7()];
    for sequence in 1..=30 {
        outbox
            .append_payload(
                stuck,
                sequence,
                json!(if sequence == 1 {
                    "call_until_released"
                } else {
                    "apply"
                }),
            )
            .await;
    }
    drain(&outbox.relay()).await;
    outbox.append_payload(other, 1, json!("apply")).await;
    drain(&outbox.relay()).await;

    let running = inbox.run(|config| config.prefetch = 5).await;
    eventually(
        WAIT_TIMEOUT,
        "the other aggregate takes effect",
        async || inbox.effects(other).await.pop().ok_or(()),
    )
    .await;
    inbox.handler.released.notify_one();
    inbox.await_effects_of(stuck, &Vec::from_iter(1..=30)).await;
    running.stop().await;
}

#[tokio::test]
async fn retries_that_hang_leave_room_for_new_events() {
    let inbox = Inbox {
        limits: CallLimits::from_timeout(Duration::from_hours(1)).with_concurrency(2),
        ..Inbox::new().await
    };
    let hanging = [(); 3].map(|()| message(Uuid::now_v7(), 1, "call_until_released"));
    inbox.set_dependency_down(true);
    assert_eq!(deliver(&inbox.consumer(), &hanging).await, [Parked; 3]);
    inbox.set_dependency_down(false);
    run(
        &inbox.db,
        "UPDATE parked_events SET next_attempt_at = now()",
    )
    .await;

    let consumer = inbox.consumer();
    let new_event = async {
        eventually(WAIT_TIMEOUT, "a retry hangs", async || {
            (inbox.calls() > 3).ok_or(())
        })
        .await;
        tokio::time::timeout(
            WAIT_TIMEOUT,
            consumer.deliver(&[message(Uuid::now_v7(), 1, "apply")]),
        )
        .await
    };
    tokio::select! {
        _ = consumer.deliver_parked() => panic!("the retries hang"),
        outcomes = new_event => assert_eq!(outcomes.unwrap().unwrap(), [Applied]),
    }
}
