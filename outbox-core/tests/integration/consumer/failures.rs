//! Failures, timeouts and shutdown: each event is retried or becomes a dead letter, and none is
//! lost.

use std::time::Duration;

use futures::future::join_all;
use outbox_core::CallLimits;
use outbox_core::Outcome::{Applied, Dead, Duplicate, Parked};
use outbox_core::config::ConsumerConfig;
use outbox_core::consumer::Consumer;
use outbox_core::nats::WireMessage;
use serde_json::json;
use test_support::sql::query_value;
use test_support::things::{TestOutbox, WAIT_TIMEOUT, drain};
use test_support::{Postgres, await_eq, eventually};
use uuid::Uuid;

use crate::support::{
    Inbox, Running, SHORT_ACK_WAIT, Transactions, deliver, message, quick, retry_until_applied,
    test_with_both_choices, with_header,
};

#[tokio::test]
async fn a_clock_that_is_set_back_does_not_prolong_a_backoff() {
    let inbox = Inbox::new().await;
    let consumer = inbox.consumer();
    let id = Uuid::now_v7();
    inbox.set_dependency_down(true);
    assert_eq!(
        deliver(
            &consumer,
            &[message(id, 1, "apply"), message(id, 2, "apply")]
        )
        .await,
        [Parked; 2]
    );
    let step = "UPDATE parked_events SET parked_at = parked_at + interval '3 hours',
                    next_attempt_at = next_attempt_at + interval '3 hours', scheduled_at = scheduled_at + interval '3 hours'";
    sqlx::query(step).execute(&inbox.db).await.unwrap();
    inbox.set_dependency_down(false);
    retry_until_applied(&inbox, &consumer, id, &[1, 2]).await;
}

#[tokio::test]
async fn an_unreadable_message_is_a_whole_dead_letter_and_delays_no_other() {
    let inbox = Inbox::new().await;
    let consumer = inbox.consumer();
    let id = Uuid::now_v7();
    let other = || message(Uuid::now_v7(), 1, "apply");
    let batch = [
        with_header(other(), "ce-aggregatetype", Some("other")),
        WireMessage {
            payload: "{not json".into(),
            ..other()
        },
        WireMessage {
            stream_sequence: Some(3),
            ..with_header(other(), "ce-sequence", None)
        },
        WireMessage {
            headers: Default::default(),
            ..other()
        },
        message(id, 1, "apply"),
    ];
    assert_eq!(
        deliver(&consumer, &batch).await,
        [Dead, Dead, Dead, Dead, Applied]
    );
    let reasons: Vec<String> = inbox
        .dead_letters()
        .await
        .into_iter()
        .map(|(reason, _)| reason)
        .collect();
    for expected in [
        "ThingHappened has no handler for the aggregate type other",
        "payload is not a valid ThingHappened",
        "header ce-sequence is missing",
        "header ce-specversion is missing",
    ] {
        assert!(
            reasons.iter().any(|reason| reason.starts_with(expected)),
            "{expected}: {reasons:?}"
        );
    }
    let kept: Vec<u8> = query_value(
        &inbox.db,
        "SELECT payload FROM dead_letters WHERE reason LIKE 'payload%'",
    )
    .await;
    assert_eq!(kept, b"{not json");

    // A redelivery changes nothing.
    assert_eq!(deliver(&consumer, &batch[..3]).await, [Dead, Dead, Dead]);
    assert_eq!(inbox.dead_letters().await.len(), 4);
}

#[tokio::test]
async fn an_unreadable_event_that_an_operator_has_discarded_stays_discarded() {
    let inbox = Inbox::new().await;
    let consumer = inbox.consumer();
    let id = Uuid::now_v7();
    let unreadable = WireMessage {
        payload: "{not json".into(),
        ..message(id, 1, "apply")
    };
    assert_eq!(
        deliver(&consumer, std::slice::from_ref(&unreadable)).await,
        [Dead]
    );
    let discard = "DELETE FROM dead_letters; UPDATE inbox_sequences SET last_sequence = 1";
    sqlx::raw_sql(discard).execute(&inbox.db).await.unwrap();
    assert_eq!(
        deliver(&consumer, &[unreadable, message(id, 2, "apply")]).await,
        [Duplicate, Applied]
    );
    assert_eq!(inbox.dead_letters().await, []);
}

test_with_both_choices!(an_event_whose_handler_has_aborted_the_transaction_is_not_lost);
/// The client reports a successful commit all the same.
async fn an_event_whose_handler_has_aborted_the_transaction_is_not_lost(
    transactions: Transactions,
) {
    for instruction in ["ignore_failed_statement", "cancel_a_savepoint"] {
        let inbox = Inbox::new().await.with(transactions);
        let consumer = inbox.consumer_with(|config| config.max_attempts = 2);
        let id = Uuid::now_v7();
        assert_eq!(
            deliver(&consumer, &[message(id, 1, instruction)]).await,
            [Parked],
            "{instruction}"
        );
        await_eq(instruction, false, async || {
            consumer.deliver_parked().await.unwrap();
            inbox.dead_letters().await.is_empty()
        })
        .await;
        assert_eq!(inbox.effects(id).await, [0; 0]);
    }
}

test_with_both_choices!(a_rejected_event_is_a_dead_letter_at_once);
async fn a_rejected_event_is_a_dead_letter_at_once(transactions: Transactions) {
    let inbox = Inbox::new().await.with(transactions);
    let consumer = inbox.consumer();
    let other = Uuid::now_v7();
    let batch = [
        message(Uuid::now_v7(), 1, "reject_when_applied"),
        message(other, 1, "apply"),
        message(Uuid::now_v7(), 1, "reject_when_called"),
    ];
    assert_eq!(deliver(&consumer, &batch).await, [Dead, Applied, Dead]);
    assert_eq!(inbox.effects(other).await, [1]);
    let mut reasons: Vec<String> = inbox
        .dead_letters()
        .await
        .into_iter()
        .map(|(reason, _)| reason)
        .collect();
    reasons.sort();
    assert_eq!(reasons, ["rejected by the call", "rejected by the handler"]);
}

#[tokio::test]
async fn an_outage_of_the_handler_costs_no_event_an_attempt() {
    let inbox = Inbox::new().await;
    let consumer = inbox.consumer_with(|config| config.max_attempts = 2);
    let aggregates: Vec<Uuid> = (0..5).map(|_| Uuid::now_v7()).collect();
    let batch: Vec<WireMessage> = aggregates
        .iter()
        .map(|id| message(*id, 1, "apply"))
        .collect();
    inbox.set_dependency_down(true);
    assert_eq!(deliver(&consumer, &batch).await, [Parked; 5]);
    eventually(WAIT_TIMEOUT, "the budget is far exceeded", async || {
        consumer.deliver_parked().await.unwrap();
        (inbox.calls() > 50).ok_or(inbox.calls())
    })
    .await;
    assert_eq!(
        inbox.parked(aggregates[0]).await,
        [(1, "retry".to_owned(), 0)]
    );
    inbox.set_dependency_down(false);
    await_eq("all took effect", [1; 5], async || {
        consumer.deliver_parked().await.unwrap();
        let effects = join_all(aggregates.iter().map(|id| inbox.effects(*id)));
        effects.await.concat()
    })
    .await;
    assert_eq!(inbox.dead_letters().await, []);
}

test_with_both_choices!(an_effect_the_database_refuses_to_all_costs_no_attempt);
async fn an_effect_the_database_refuses_to_all_costs_no_attempt(transactions: Transactions) {
    let inbox = Inbox::new().await.with(transactions);
    let consumer = inbox.consumer_with(|config| config.max_attempts = 1);
    let aggregates: Vec<Uuid> = (0..5).map(|_| Uuid::now_v7()).collect();
    let batch: Vec<WireMessage> = aggregates
        .iter()
        .map(|id| message(*id, 1, "apply"))
        .collect();
    let refuse = |code| {
        format!(
            "CREATE OR REPLACE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS $$
                 BEGIN RAISE EXCEPTION 'refused' USING ERRCODE = '{code}'; END $$;
             CREATE OR REPLACE TRIGGER refuse BEFORE INSERT ON effects FOR EACH ROW EXECUTE FUNCTION refuse()"
        )
    };
    let run = async |sql: String| {
        sqlx::raw_sql(sqlx::AssertSqlSafe(sql))
            .execute(&inbox.db)
            .await
            .unwrap()
    };
    // A missing table, a missing privilege, a lock timeout, a full disk.
    for code in ["42P01", "42501", "55P03", "53100"] {
        run(refuse(code)).await;
        assert_eq!(deliver(&consumer, &batch).await, [Parked; 5]);
        sqlx::query("UPDATE parked_events SET next_attempt_at = now()")
            .execute(&inbox.db)
            .await
            .unwrap();
        assert_eq!(consumer.deliver_parked().await.unwrap(), 5);
        assert_eq!(inbox.dead_letters().await, [], "{code}");
    }
    run("DROP TRIGGER refuse ON effects".into()).await;
    for id in aggregates {
        retry_until_applied(&inbox, &consumer, id, &[1]).await;
    }

    run(refuse("ZZ999")).await;
    assert_eq!(
        deliver(&consumer, &[message(Uuid::now_v7(), 1, "apply")]).await,
        [Dead],
        "an unknown error counts"
    );
}

#[tokio::test]
#[ignore = "long drill"]
async fn a_database_outage_costs_no_message_an_attempt() {
    let postgres = Postgres::start().await.unwrap();
    let inbox = Inbox::on(&postgres).await;
    let consumer = inbox.consumer_with(|config| config.max_attempts = 1);
    let id = Uuid::now_v7();
    postgres.kill().await.unwrap();
    for _ in 0..3 {
        consumer
            .deliver(&[message(id, 1, "apply")])
            .await
            .unwrap_err();
    }
    postgres.restart().await.unwrap();
    let event = [message(id, 1, "apply")];
    eventually(WAIT_TIMEOUT, "it took effect", async || {
        consumer.deliver(&event).await
    })
    .await;
    assert_eq!(inbox.effects(id).await, [1]);
    assert_eq!(
        (inbox.dead_letters().await, inbox.parked(id).await),
        (vec![], vec![])
    );
}

#[tokio::test]
async fn long_work_extends_its_ack_deadline() {
    let outbox = TestOutbox::new().await;
    let inbox = Inbox::subscribed_to(&outbox).await;
    let id = Uuid::now_v7();
    outbox.append_payload(id, 1, json!("call_slowly")).await;
    drain(&outbox.relay()).await;
    let instances =
        join_all((0..2).map(|_| inbox.run(|config| config.ack_wait = SHORT_ACK_WAIT))).await;
    inbox.await_effects_of(id, &[1]).await;
    join_all(instances.into_iter().map(Running::stop)).await;
    assert_eq!(
        inbox.calls(),
        1,
        "it was not delivered to the other instance"
    );
    // A redelivery to the same instance would cause no second call, so we ask the broker too.
    let stream = outbox.jetstream.get_stream(&outbox.name.name).await;
    let durable = stream.unwrap().consumer_info("test-service").await.unwrap();
    assert_eq!(durable.delivered.consumer_sequence, 1);
}

#[tokio::test]
async fn a_stopped_consumer_finishes_its_calls_and_releases_the_rest() {
    let outbox = TestOutbox::new().await;
    let mut inbox = Inbox::subscribed_to(&outbox).await;
    inbox.limits = CallLimits::from_timeout(WAIT_TIMEOUT).with_concurrency(4);
    // Four slow calls, and messages that wait for their permits.
    for n in 0..20 {
        outbox
            .append_payload(
                Uuid::now_v7(),
                1,
                json!(if n < 4 { "call_slowly" } else { "apply" }),
            )
            .await;
        drain(&outbox.relay()).await;
    }
    let settings = |config: &mut ConsumerConfig| {
        config.prefetch = 10;
        config.ack_wait = Duration::from_hours(1);
    };
    let running = inbox.run(settings).await;
    let stream = outbox.broker_stream().await;
    eventually(
        WAIT_TIMEOUT,
        "messages wait behind batches",
        async || match stream.consumer_info("test-service").await {
            Ok(durable) if durable.num_ack_pending >= 8 => Ok(()),
            other => Err(other),
        },
    )
    .await;
    running.stop().await;

    // With an ack wait of an hour, another instance gets only what was released.
    let running = inbox.run(settings).await;
    test_support::await_rows(&inbox.db, "SELECT count(*) FROM effects", &["20"]).await;
    running.stop().await;
}

#[tokio::test]
async fn calls_that_never_return_time_out_and_are_retried() {
    let mut inbox = Inbox::new().await;
    inbox.limits = CallLimits::from_timeout(Duration::from_millis(200)).with_concurrency(2);
    let consumer = inbox.consumer_with(|config| config.max_attempts = 1);
    let [one, two, other] = [(); 3].map(|()| Uuid::now_v7());
    let batch = [
        message(one, 1, "call_until_released"),
        message(two, 1, "call_until_released"),
        message(other, 1, "apply"),
    ];
    assert_eq!(deliver(&consumer, &batch).await, [Parked, Parked, Applied]);
    eventually(WAIT_TIMEOUT, "both retries succeed", async || {
        inbox.handler.released.notify_one();
        consumer.deliver_parked().await.unwrap();
        let effects = [inbox.effects(one).await, inbox.effects(two).await];
        (effects == [[1], [1]]).ok_or(effects)
    })
    .await;
}

#[tokio::test]
async fn a_handler_is_healthy_again_when_another_instance_has_finished_its_event() {
    use outbox_core::internal::{Check, InboxCheck, read_database_epoch};

    let producer = TestOutbox::new().await;
    let key = Uuid::now_v7();
    let inbox = Inbox::subscribed_to(&producer).await;
    let broker = producer.stream().broker().clone();
    let running = inbox.run(|_| ()).await;
    eventually(WAIT_TIMEOUT, "the durable exists", async || {
        inbox.subscription.lag(&broker).await
    })
    .await;
    running.stop().await;

    let health = outbox_core::telemetry::Health::default();
    let outbox = outbox_core::Outbox::new(inbox.db.clone())
        .with_telemetry(health.clone(), Default::default());
    let consumer = Consumer::new(
        outbox.clone(),
        inbox.subscription.clone(),
        inbox.handlers(),
        quick(|_| ()),
    )
    .unwrap();
    inbox.set_dependency_down(true);
    deliver(&consumer, &[message(key, 1, "apply")]).await;
    let mut check = InboxCheck::new(outbox, broker, consumer);
    let epoch = read_database_epoch(&inbox.db).await.unwrap();
    let component = format!(
        "ThingHappened handler of consumer test-service of {}",
        producer.name.name
    );
    check.run_once(&epoch).await.unwrap();
    assert!(health.is_failing(&component));

    inbox.set_dependency_down(false);
    retry_until_applied(&inbox, &inbox.consumer(), key, &[1]).await;
    check.run_once(&epoch).await.unwrap();
    assert!(!health.is_failing(&component));
}
