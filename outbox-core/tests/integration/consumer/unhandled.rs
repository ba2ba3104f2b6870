//! An event without a handler waits, unless the code or an operator has said to skip it.

use std::time::Duration;

use outbox_core::Outcome::{Applied, Parked};
use outbox_core::config::{Backoff, ConsumerConfig};
use outbox_core::consumer::Consumer;
use outbox_core::nats::WireMessage;
use outbox_core::{Handlers, Outbox, Start, Subscription};
use outboxctl::admin::{self, DryRun, Operator, OperatorError};
use serde_json::json;
use test_support::things::{TestOutbox, ThingHappened, drain, run};
use test_support::{await_count, await_rows};
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use super::releases::{
    NewType, NewVersion, Record, expire_new_release, publish, register_new_release, run_new_release,
};
use crate::support::{Inbox, Running, deliver, message, with_header};

const PARKED: &str = "SELECT reason, count(*) FROM parked_events GROUP BY 1 ORDER BY 1";
const SKIPPED: &str = "SELECT count(*) FROM processed_events WHERE is_skipped";

fn of_type(aggregate: Uuid, sequence: i64, event_type: &str) -> WireMessage {
    let message = message(aggregate, sequence, "apply");
    with_header(message, "ce-type", Some(event_type))
}

fn consumer(inbox: &Inbox, handlers: Handlers) -> Consumer {
    let outbox = Outbox::new(inbox.db.clone());
    let subscription = inbox.subscription.clone();
    Consumer::new(outbox, subscription, handlers, ConsumerConfig::default()).unwrap()
}

async fn run_with(inbox: &Inbox, handlers: Handlers) -> Running {
    let runtime = inbox.runtime(|_| ()).await;
    Running::start(runtime.with_consumer(inbox.subscription.clone(), handlers))
}

async fn ignore(inbox: &Inbox, event_type: &str) -> Result<(), OperatorError> {
    let operator = Operator::new(inbox.db.clone(), "DATABASE_URL", "test");
    admin::ignore(&operator, "test-service", event_type, DryRun::No).await?;
    Ok(())
}

async fn publish_known(outbox: &TestOutbox, aggregate: Uuid, sequence: i64) {
    publish(outbox, aggregate, sequence, &ThingHappened(json!("apply"))).await;
}

#[tokio::test]
async fn a_new_type_and_a_new_version_wait_for_their_handlers_and_delay_no_other_aggregate() {
    let outbox = TestOutbox::new().await;
    let inbox = Inbox::subscribed_to(&outbox).await;
    let [new_type, new_version, other] = [(); 3].map(|()| Uuid::now_v7());
    publish(&outbox, new_type, 1, &NewType).await;
    publish(&outbox, new_version, 1, &NewVersion).await;
    for (aggregate, sequence) in [(new_type, 2), (new_version, 2), (other, 1)] {
        publish_known(&outbox, aggregate, sequence).await;
    }
    let old = inbox.run(|_| ()).await;
    await_rows(&inbox.db, PARKED, &["gap,2", "ready,2"]).await;
    inbox.await_effects_of(other, &[1]).await;
    old.stop().await;
    inbox.await_effects(&["1"]).await;

    let new = run_new_release(&inbox, &inbox.subscription).await;
    inbox.await_effects_of(new_type, &[1, 2]).await;
    inbox.await_effects_of(new_version, &[1, 2]).await;
    new.stop().await;
    await_rows(&inbox.db, PARKED, &[]).await;
    assert_eq!(inbox.dead_letters().await, []);
}

#[tokio::test]
async fn the_code_skips_what_it_lists_but_no_other_type_and_no_unknown_version() {
    let inbox = Inbox::new().await;
    let version_2 = || {
        let message = message(Uuid::now_v7(), 1, "apply");
        with_header(message, "ce-dataschemaversion", Some("2"))
    };
    for (handlers, expected) in [
        (inbox.handlers(), [Parked, Parked, Parked, Applied]),
        (
            inbox.handlers().ignoring(&["Listed"]),
            [Applied, Parked, Parked, Applied],
        ),
        (
            inbox.handlers().ignoring_others(),
            [Applied, Applied, Parked, Applied],
        ),
    ] {
        let messages = [
            of_type(Uuid::now_v7(), 1, "Listed"),
            of_type(Uuid::now_v7(), 1, "SkippedSequenceReport"),
            version_2(),
            of_type(Uuid::now_v7(), 1, "SkippedSequence1"),
        ];
        let outcomes = consumer(&inbox, handlers).deliver(&messages).await;
        assert_eq!(outcomes.unwrap(), expected);
    }
    inbox.await_effects(&[]).await;
}

#[tokio::test]
async fn one_line_of_code_frees_the_events_that_wait() {
    let inbox = Inbox::new().await;
    let id = Uuid::now_v7();
    let messages = [of_type(id, 1, "NewType"), message(id, 2, "apply")];
    assert_eq!(deliver(&inbox.consumer(), &messages).await, [Parked; 2]);
    assert_eq!(inbox.consumer().deliver_parked().await.unwrap(), 0);

    let ignoring = consumer(&inbox, inbox.handlers().ignoring(&["NewType"]));
    crate::support::retry_until_applied(&inbox, &ignoring, id, &[2]).await;
}

#[tokio::test]
async fn an_unknown_event_waits_inside_an_aggregate_batch_and_after_a_gap() {
    let inbox = Inbox::new().await;
    let handlers = Handlers::new().on::<ThingHappened>(Record).ignoring(&[]);
    let consumer = consumer(&inbox, handlers.with_shared_transactions());
    let [batched, woken] = [(); 2].map(|()| Uuid::now_v7());
    let messages = (1..=40).map(|sequence| match sequence {
        20 => of_type(batched, sequence, "NewType"),
        _ => message(batched, sequence, "apply"),
    });
    deliver(&consumer, &Vec::from_iter(messages)).await;
    for message in [of_type(woken, 2, "NewType"), message(woken, 1, "apply")] {
        deliver(&consumer, &[message]).await;
    }
    while consumer.deliver_parked().await.unwrap() > 0 {}

    assert_eq!(inbox.effects(batched).await, Vec::from_iter(1..20));
    assert_eq!(inbox.effects(woken).await, [1]);
    await_rows(&inbox.db, PARKED, &["gap,20", "ready,2"]).await;
}

#[tokio::test]
async fn a_rollback_to_a_release_that_ignores_the_type_loses_no_event() {
    let outbox = TestOutbox::new().await;
    let inbox = Inbox::subscribed_to(&outbox).await;
    register_new_release(&inbox, &inbox.subscription).await;
    let listing = || inbox.handlers().ignoring(&["NewType"]);
    let mut aggregates = Vec::new();
    // First beside the new release, and then after its registration has ended.
    for handlers in [listing(), listing(), inbox.handlers().ignoring_others()] {
        let id = Uuid::now_v7();
        aggregates.push(id);
        let old = run_with(&inbox, handlers).await;
        publish(&outbox, id, 1, &NewType).await;
        publish_known(&outbox, id, 2).await;
        let parked = ["gap", "ready"].map(|reason| format!("{reason},{}", aggregates.len()));
        await_rows(&inbox.db, PARKED, &[&parked[0], &parked[1]]).await;
        old.stop().await;
        expire_new_release(&inbox).await;
    }
    assert_eq!(
        consumer(&inbox, listing()).deliver_parked().await.unwrap(),
        0
    );

    let new = run_new_release(&inbox, &inbox.subscription).await;
    for id in aggregates {
        inbox.await_effects_of(id, &[1, 2]).await;
    }
    new.stop().await;
}

/// The same statement also remembers the handlers of a release that does not know the table.
#[tokio::test]
async fn a_heartbeat_brings_back_the_types_that_a_restore_has_lost() {
    let inbox = Inbox::new().await;
    register_new_release(&inbox, &inbox.subscription).await;
    run(&inbox.db, "DELETE FROM inbox_event_types").await;
    expire_new_release(&inbox).await;
    let types = "SELECT event_type, is_ignored FROM inbox_event_types ORDER BY 1";
    await_rows(&inbox.db, types, &["NewType,f", "ThingHappened,f"]).await;
}

#[tokio::test]
async fn an_operator_retires_a_handler_and_a_later_handler_overrides_that() {
    let outbox = TestOutbox::new().await;
    let inbox = Inbox::subscribed_to(&outbox).await;
    let [failed, untried, later] = [(); 3].map(|()| Uuid::now_v7());
    run(&inbox.db, "ALTER TABLE effects RENAME TO away").await;
    let new = run_new_release(&inbox, &inbox.subscription).await;
    publish(&outbox, failed, 1, &NewType).await;
    await_rows(&inbox.db, PARKED, &["retry,1"]).await;
    new.stop().await;
    run(&inbox.db, "ALTER TABLE away RENAME TO effects").await;

    let old = inbox.run(|_| ()).await;
    publish(&outbox, untried, 1, &NewType).await;
    publish_known(&outbox, untried, 2).await;
    await_rows(&inbox.db, PARKED, &["gap,1", "ready,1", "retry,1"]).await;
    let refusal = ignore(&inbox, "NewType").await.unwrap_err().to_string();
    assert!(
        refusal.starts_with("a release of test-service handles NewType"),
        "{refusal}"
    );

    expire_new_release(&inbox).await;
    ignore(&inbox, "NewType").await.unwrap();
    inbox.await_effects_of(untried, &[2]).await;
    // The call of the event that has failed may have acted.
    let dead = [r#""no running release has a handler for NewType""#];
    await_rows(&inbox.db, "SELECT reason FROM dead_letters", &dead).await;

    register_new_release(&inbox, &inbox.subscription).await;
    expire_new_release(&inbox).await;
    publish(&outbox, later, 1, &NewType).await;
    await_rows(&inbox.db, PARKED, &["ready,1"]).await;
    old.stop().await;
    await_rows(&inbox.db, SKIPPED, &["1"]).await;
}

#[tokio::test]
async fn a_rebuild_skips_a_retired_type() {
    let outbox = TestOutbox::new().await;
    let mut inbox = Inbox::subscribed_to(&outbox).await;
    inbox.subscription = inbox.subscription.projecting_to(&["effects"]);
    let id = Uuid::now_v7();
    publish(&outbox, id, 1, &NewType).await;
    publish_known(&outbox, id, 2).await;
    let new = run_new_release(&inbox, &inbox.subscription).await;
    inbox.await_effects(&["1", "2"]).await;
    new.stop().await;
    expire_new_release(&inbox).await;
    ignore(&inbox, "NewType").await.unwrap();

    let operator = Operator::new(inbox.db.clone(), "DATABASE_URL", "test");
    admin::rebuild(
        &operator,
        outbox.stream().broker(),
        "test-service",
        DryRun::No,
    )
    .await
    .unwrap();
    let old = inbox.run(|_| ()).await;
    inbox.await_effects(&["2"]).await;
    old.stop().await;
}

#[tokio::test]
async fn the_first_event_after_a_late_start_waits_for_its_handler() {
    let outbox = TestOutbox::new().await;
    let mut inbox = Inbox::subscribed_to(&outbox).await;
    inbox.subscription = inbox.subscription.starting_at(Start::Now);
    let id = Uuid::now_v7();
    let old = inbox.run(|_| ()).await;
    await_rows(
        &inbox.db,
        "SELECT count(*) > 0 FROM stream_checkpoints",
        &["t"],
    )
    .await;
    publish(&outbox, id, 5, &NewType).await;
    await_rows(&inbox.db, PARKED, &["ready,1"]).await;
    old.stop().await;

    let new = run_new_release(&inbox, &inbox.subscription).await;
    inbox.await_effects_of(id, &[5]).await;
    new.stop().await;
}

/// The narrow release has a handler for the message too, and ignores all other types.
#[tokio::test]
async fn after_a_rollback_the_messages_of_a_wider_filter_wait_until_an_operator_retires_it() {
    let outbox = TestOutbox::new().await;
    let mut inbox = Inbox::subscribed_to(&outbox).await;
    let prefix = &outbox.name.subject_prefix;
    let with_filter = |end| {
        Subscription::unordered(
            &outbox.name.name,
            &format!("{prefix}.{end}"),
            "test-service",
        )
    };
    inbox.subscription = with_filter("Narrow");
    let wide = with_filter("*");
    let publish_and_apply = async |expected: &[&str]| {
        let new = run_new_release(&inbox, &wide).await;
        inbox.await_effects(expected).await;
        new.stop().await;
    };
    let roll_back_and_publish = async || {
        expire_new_release(&inbox).await;
        let old = run_with(&inbox, inbox.handlers().ignoring_others()).await;
        publish_known(&outbox, Uuid::now_v7(), 1).await;
        await_rows(&inbox.db, PARKED, &["ready,1"]).await;
        old
    };
    publish_known(&outbox, Uuid::now_v7(), 1).await;
    publish_and_apply(&["1"]).await;

    roll_back_and_publish().await.stop().await;
    inbox.await_effects(&["1"]).await;
    publish_and_apply(&["1", "1"]).await;

    // The narrow release creates the durable again, as it does after the broker has lost it.
    let stream = outbox.broker_stream().await;
    stream.delete_consumer("test-service").await.unwrap();
    let old = roll_back_and_publish().await;
    ignore(&inbox, &format!("subject {prefix}.*"))
        .await
        .unwrap();
    await_rows(&inbox.db, SKIPPED, &["1"]).await;
    old.stop().await;
    await_rows(&inbox.db, PARKED, &[]).await;
    inbox.await_effects(&["1", "1"]).await;
}

#[tokio::test]
async fn handlers_that_do_not_say_what_they_ignore_are_refused_before_they_register() {
    let inbox = Inbox::new().await;
    let handlers = || Handlers::new().on::<NewType>(Record);
    for (handlers, expected) in [
        (
            handlers(),
            r#".ignoring(&["OrderPaid"]), or add .ignoring_others()"#,
        ),
        (
            handlers().ignoring(&["NewType"]),
            "has a handler for NewType, so remove",
        ),
    ] {
        let runtime = inbox.runtime(|_| ()).await;
        let runtime = runtime.with_consumer(inbox.subscription.clone(), handlers);
        let error = runtime.run(CancellationToken::new()).await.unwrap_err();
        assert!(error.to_string().contains(expected), "{error}");
    }
    await_rows(&inbox.db, "SELECT consumer FROM inbox_subscriptions", &[]).await;
}

#[tokio::test]
#[ignore = "long drill"]
async fn ten_thousand_waiting_events_cause_no_busy_polling() {
    let outbox = TestOutbox::new().await;
    let inbox = Inbox::subscribed_to(&outbox).await;
    let append = "SELECT outbox_append('thing', gen_random_uuid(), 1, 'NewType', 'null') FROM generate_series(1, 1000)";
    let old = inbox
        .run(|config| {
            config.backoff = Backoff {
                max: Duration::from_mins(1),
                ..config.backoff
            }
        })
        .await;
    for count in (1_000..=10_000).step_by(1_000) {
        run(&outbox.db, append).await;
        drain(&outbox.relay()).await;
        await_count(&inbox.db, "SELECT count(*) FROM parked_events", count).await;
        await_rows(&inbox.db, PARKED, &[&format!("ready,{count}")]).await;
    }
    publish_known(&outbox, Uuid::now_v7(), 1).await;
    inbox.await_effects(&["1"]).await;

    // Each poll has one `UPDATE` of this table, even if that finds no row, and so has each claim.
    let count_statements = "
        CREATE SEQUENCE statements;
        CREATE FUNCTION count_statement() RETURNS trigger LANGUAGE plpgsql AS
            $$ BEGIN PERFORM nextval('statements'); RETURN NULL; END $$;
        CREATE TRIGGER count_statement AFTER UPDATE ON parked_events EXECUTE FUNCTION count_statement()";
    run(&inbox.db, count_statements).await;
    let started_at = std::time::Instant::now();
    await_rows(&inbox.db, "SELECT last_value >= 4 FROM statements", &["t"]).await;
    // An idle loop polls every four seconds, and a busy one ten times a second.
    assert!(started_at.elapsed() > Duration::from_secs(5));
    old.stop().await;
}
