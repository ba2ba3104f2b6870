//! Subscriptions: several in one service, start positions, foreign durables and projections.

use std::time::Duration;

use async_nats::jetstream::consumer::{AckPolicy, Config, DeliverPolicy};
use async_nats::jetstream::stream::{self, RetentionPolicy, Stream};
use futures::StreamExt;
use outbox_core::config::ConsumerConfig;
use outbox_core::consumer::Consumer;
use outbox_core::internal::{Check, InboxCheck, read_database_epoch};
use outbox_core::{
    Envelope, Handler, HandlerError, Handlers, Outcome, Progress, Received, Start, Subscription,
    Transaction,
};
use outboxctl::admin::{self, DryRun, Operator};
use serde_json::json;
use sqlx::PgPool;
use test_support::things::{
    TestOutbox, ThingHappened, WAIT_TIMEOUT, broker, database, drain, messages, run,
};
use test_support::{Nats, Postgres, await_eq, await_rows, eventually};
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use crate::support::{Inbox, deliver, lengthen_lock_timeouts, message, with_header};

/// Stores each payload, and rejects an empty one.
struct RecordText(&'static str);

impl Handler<ThingHappened> for RecordText {
    async fn handle(
        &self,
        tx: &mut Transaction,
        Received { envelope, data, .. }: &Received<ThingHappened>,
    ) -> Result<(), HandlerError> {
        let event = data.0.as_str().unwrap();
        let insert =
            sqlx::query("INSERT INTO entries (handler, aggregate_id, text) VALUES ($1, $2, $3)");
        insert
            .bind(self.0)
            .bind(envelope.aggregate.key.parse::<Uuid>().unwrap())
            .bind(event)
            .execute(&mut **tx)
            .await?;
        if event.is_empty() {
            return Err(HandlerError::Reject("it says nothing".to_owned()));
        }
        Ok(())
    }
}

async fn database_with_entries() -> PgPool {
    let db = database(Postgres::shared().await.unwrap()).await;
    let table = "CREATE TABLE entries (id bigserial PRIMARY KEY, handler text, aggregate_id uuid, text text)";
    run(&db, table).await;
    lengthen_lock_timeouts(&db, &["inbox_sequences", "entries"]).await;
    db
}

async fn entries(db: &PgPool, handler: &str, aggregate: Uuid) -> Vec<String> {
    let entries = sqlx::query_scalar(
        "SELECT text FROM entries WHERE handler = $1 AND aggregate_id = $2 ORDER BY id",
    );
    entries
        .bind(handler)
        .bind(aggregate)
        .fetch_all(db)
        .await
        .unwrap()
}

fn consumer(db: &PgPool, subscription: &Subscription, handler: &'static str) -> Consumer {
    Consumer::new(
        outbox_core::Outbox::new(db.clone()),
        subscription.clone(),
        Handlers::new().on(RecordText(handler)).ignoring(&[]),
        ConsumerConfig::default(),
    )
    .unwrap()
}

#[tokio::test]
async fn a_plain_handler_applies_events_once_and_in_order() {
    let outbox = TestOutbox::new().await;
    let [healthy, broken] = [(); 2].map(|()| Uuid::now_v7());
    for (aggregate, sequence, text) in [(healthy, 1, "one"), (broken, 1, ""), (healthy, 2, "two")] {
        outbox
            .append_payload(aggregate, sequence, json!(text))
            .await;
    }
    drain(&outbox.relay()).await;
    let batch = messages(&outbox.jetstream, &outbox.name.name).await;
    let db = database_with_entries().await;
    let consumer = consumer(
        &db,
        &Subscription::new(outbox.name.clone(), "reader"),
        "mine",
    );

    let mut deliveries = deliver(&consumer, &batch).await;
    deliveries.sort_by_key(|delivery| *delivery == Outcome::Dead);
    assert_eq!(
        deliveries,
        [Outcome::Applied, Outcome::Applied, Outcome::Dead]
    );
    deliver(&consumer, &batch).await;

    assert_eq!(entries(&db, "mine", healthy).await, ["one", "two"]);
    assert_eq!(
        entries(&db, "mine", broken).await,
        [""; 0],
        "a rejected event leaves no effect"
    );
}

#[tokio::test]
async fn two_subscriptions_share_one_process_and_one_database() {
    let outboxes = [TestOutbox::new().await, TestOutbox::new().await];
    // The same source and the same aggregate, so that only the subscription's name tells the events
    // apart.
    let id = Uuid::now_v7();
    for outbox in &outboxes {
        for sequence in 1..=3 {
            outbox
                .append_payload(id, sequence, json!(sequence.to_string()))
                .await;
        }
        drain(&outbox.relay()).await;
    }
    let db = database_with_entries().await;
    let first = Subscription::new(outboxes[0].name.clone(), "reader");
    let second = Subscription::new(outboxes[1].name.clone(), "reader").with_suffix("second");

    // What one consumer has parked is out of the other's reach.
    let last = &messages(&outboxes[0].jetstream, &first.stream.name).await[2..];
    assert_eq!(
        consumer(&db, &first, "first").deliver(last).await.unwrap(),
        [Outcome::Parked]
    );
    run(&db, "UPDATE parked_events SET next_attempt_at = now()").await;
    assert_eq!(
        consumer(&db, &second, "second")
            .deliver_parked()
            .await
            .unwrap(),
        0
    );

    let stop = CancellationToken::new();
    let broker = broker(Nats::shared().await.unwrap(), "reader").await;
    let running = [(&first, "first"), (&second, "second")].map(|(subscription, handler)| {
        tokio::spawn(consumer(&db, subscription, handler).run(broker.clone(), stop.clone()))
    });
    for handler in ["first", "second"] {
        let texts = async || entries(&db, handler, id).await;
        await_eq("each has its own effects", ["1", "2", "3"], texts).await;
    }
    stop.cancel();
    for consumer in running {
        consumer.await.unwrap();
    }
}

/// A stream that has events 1 and 2 of the aggregate 1, and an inbox that has not run yet.
async fn with_history(start: Start) -> (TestOutbox, Stream, Inbox) {
    let outbox = TestOutbox::new().await;
    publish(&outbox, 1, 1..=2).await;
    let stream = outbox.broker_stream().await;
    let mut inbox = Inbox::subscribed_to(&outbox).await;
    inbox.subscription = inbox.subscription.starting_at(start);
    (outbox, stream, inbox)
}

async fn publish(outbox: &TestOutbox, aggregate: u128, sequences: impl IntoIterator<Item = i64>) {
    for sequence in sequences {
        outbox
            .append_payload(Uuid::from_u128(aggregate), sequence, json!("apply"))
            .await;
    }
    drain(&outbox.relay()).await;
}

async fn await_failure(inbox: &Inbox, error: &str) {
    let component = format!(
        "consumer test-service of {}",
        inbox.subscription.stream.name
    );
    eventually(WAIT_TIMEOUT, error, async || {
        match inbox.health.reasons().remove(&component) {
            Some(reason) if reason.contains(error) => Ok(()),
            other => Err(other),
        }
    })
    .await;
}

fn durable() -> Config {
    Config {
        durable_name: Some("test-service".into()),
        ..Config::default()
    }
}

#[tokio::test]
async fn now_skips_the_history_and_nothing_later_even_if_the_durable_is_lost() {
    let (outbox, stream, inbox) = with_history(Start::Now).await;
    let running = inbox.run(|_| ()).await;
    await_rows(&inbox.db, "SELECT sequence FROM stream_checkpoints", &["2"]).await;
    running.stop().await;
    stream.delete_consumer("test-service").await.unwrap();
    test_support::things::replay(&outbox, 1, 1).await;
    publish(&outbox, 1, 3..=4).await;
    let running = inbox.run(|_| ()).await;
    inbox.await_effects(&["3", "4"]).await;
    await_rows(&inbox.db, "SELECT kind FROM data_loss_incidents", &[]).await;
    running.stop().await;

    // Another team recreates the durable, with a later start.
    publish(&outbox, 1, [5]).await;
    stream.delete_consumer("test-service").await.unwrap();
    stream
        .create_consumer(Config {
            deliver_policy: DeliverPolicy::New,
            ..durable()
        })
        .await
        .unwrap();
    let running = inbox.run(|_| ()).await;
    inbox.await_effects(&["3", "4", "5"]).await;
    running.stop().await;
}

#[tokio::test]
async fn a_first_event_in_flight_at_another_instance_holds_back_only_its_own_aggregate() {
    let (outbox, stream, inbox) = with_history(Start::Now).await;
    stream
        .create_consumer(Config {
            deliver_policy: DeliverPolicy::New,
            ack_wait: Duration::from_hours(1),
            ..durable()
        })
        .await
        .unwrap();
    let other: async_nats::jetstream::consumer::PullConsumer =
        stream.get_consumer("test-service").await.unwrap();
    publish(&outbox, 1, 3..=4).await;
    let in_flight = other
        .batch()
        .max_messages(1)
        .messages()
        .await
        .unwrap()
        .next()
        .await
        .unwrap()
        .unwrap();
    let running = inbox.run(|_| ()).await;
    await_rows(
        &inbox.db,
        "SELECT aggregate_sequence FROM parked_events",
        &["4"],
    )
    .await;
    publish(&outbox, 2, [9]).await;
    inbox.await_effects(&["9"]).await;
    in_flight
        .ack_with(async_nats::jetstream::AckKind::Nak(None))
        .await
        .unwrap();
    inbox.await_effects(&["9", "3", "4"]).await;
    running.stop().await;
}

#[tokio::test]
async fn missing_history_is_an_incident_only_for_a_subscription_that_needs_it() {
    let (outbox, stream, mut inbox) = with_history(Start::Beginning).await;
    publish(&outbox, 1, [3]).await;
    stream.purge().sequence(2).await.unwrap();
    let incidents = "SELECT kind, events, subscriptions FROM data_loss_incidents";
    let expected = ["messages_missed,1,{test-service}"];
    let running = inbox.run(|_| ()).await;
    await_rows(&inbox.db, incidents, &expected).await;
    running.stop().await;

    let start = Start::At(stream.get_raw_message(3).await.unwrap().time);
    let late = inbox.subscription.with_suffix("late").starting_at(start);
    inbox.subscription = late.beside(&["test-service"]);
    let running = inbox.run(|_| ()).await;
    inbox.await_effects(&["3"]).await;
    await_rows(&inbox.db, incidents, &expected).await;
    running.stop().await;
}

#[tokio::test]
async fn a_later_event_does_not_overtake_the_republished_first_event_of_a_late_start() {
    let (outbox, stream, inbox) = with_history(Start::Now).await;
    outbox_core::db::write_source(&outbox.db, &outbox.name)
        .await
        .unwrap();
    let running = inbox.run(|_| ()).await;
    await_rows(&inbox.db, "SELECT sequence FROM stream_checkpoints", &["2"]).await;
    running.stop().await;
    publish(&outbox, 1, 3..=4).await;
    stream.purge().sequence(4).await.unwrap();
    let running = inbox.run(|_| ()).await;
    let open = "SELECT kind FROM data_loss_incidents WHERE resolved_at IS NULL";
    await_rows(&inbox.db, open, &["messages_missed"]).await;
    let parked = "SELECT aggregate_sequence FROM parked_events ORDER BY 1";
    await_rows(&inbox.db, parked, &["4"]).await;
    let broker = outbox.stream().broker().clone();
    let operator = Operator::new(inbox.db.clone(), "DATABASE_URL", "test");
    let producer = Operator::new(outbox.db.clone(), "PEER_DATABASE_URL", "test");
    let republish = async || {
        admin::republish(&operator, &[&producer], &broker, DryRun::No)
            .await
            .unwrap()
    };

    let first = republish().await;
    // The reconciler makes a pass before the relay has published the copy of event 3.
    let handle = outbox_core::Outbox::new(inbox.db.clone());
    let mut check = InboxCheck::new(handle, broker.clone(), inbox.consumer());
    let epoch = read_database_epoch(&inbox.db).await.unwrap();
    check.run_once(&epoch).await.unwrap();
    drain(&outbox.relay()).await;

    await_rows(&inbox.db, parked, &["3", "4"]).await;
    let advice = "outboxctl incidents resolve messages_missed";
    assert!(first.unrepaired[0].contains(advice), "{first:?}");
    let second = republish().await;
    let cause = "an earlier republish";
    assert!(second.unrepaired[0].contains(cause), "{second:?}");
    admin::resolve_incidents(&operator, "messages_missed", DryRun::No)
        .await
        .unwrap();
    inbox.await_effects(&["3", "4"]).await;
    running.stop().await;
}

#[tokio::test]
async fn an_unordered_subscription_knows_the_progress_of_its_events() {
    let mut inbox = Inbox::new().await;
    inbox.subscription = Subscription::unordered("CRM", ">", "test-service");
    // All four events have one key, so only their ids tell them apart.
    let key = Uuid::now_v7();
    let [applied, discarded, dead, unsent] =
        ["apply", "reject_when_called", "reject_when_called", "apply"]
            .map(|instruction| message(key, 1, instruction));
    // A handler gets the id, the aggregate and the sequence as they are read here.
    let events = [&applied, &discarded, &dead, &unsent].map(|message| {
        let message = with_header(message.clone(), "Outbox-Unordered", Some("true"));
        let event = Envelope::read(&message).unwrap();
        (event.id, event.aggregate, event.sequence)
    });
    let consumer = inbox.consumer();
    deliver(&consumer, &[applied, discarded]).await;
    admin::resolve(
        &Operator::new(inbox.db.clone(), "DATABASE_URL", "test"),
        admin::InboxTable::DeadLetters,
        admin::Resolution::Discard,
        &admin::InboxFilter::default(),
        DryRun::No,
        |_, _| {},
    )
    .await
    .unwrap();
    deliver(&consumer, &[dead]).await;

    let progress = inbox.subscription.progress_of(&inbox.db, &events).await;

    assert_eq!(
        progress.unwrap(),
        [
            Progress::Finished,
            Progress::Finished,
            Progress::DeadLetter,
            Progress::Open
        ]
    );
}

#[tokio::test]
async fn a_start_time_accepts_that_later_events_have_expired() {
    let (outbox, stream, inbox) =
        with_history(Start::At(time::macros::datetime!(2020-01-01 0:00 UTC))).await;
    stream.purge().await.unwrap();
    let running = inbox.run(|_| ()).await;
    publish(&outbox, 1, [3]).await;
    inbox.await_effects(&["3"]).await;
    // An incident would precede this checkpoint.
    await_rows(
        &inbox.db,
        "SELECT max(sequence) FROM stream_checkpoints",
        &["3"],
    )
    .await;
    await_rows(&inbox.db, "SELECT kind FROM data_loss_incidents", &[]).await;
    running.stop().await;
}

#[tokio::test]
#[ignore = "long drill"]
async fn a_foreign_durable_is_used_or_refused_and_never_changed() {
    let limits = Config {
        max_ack_pending: 5000,
        max_batch: 1,
        max_waiting: 7,
        max_expires: Duration::from_millis(200),
        ..durable()
    };
    let cases = [
        (limits, ""),
        (
            Config {
                deliver_policy: DeliverPolicy::New,
                ..durable()
            },
            "deliver_policy is new, must be all",
        ),
        (
            Config {
                ack_policy: AckPolicy::None,
                ..durable()
            },
            "ack_policy is none, must be explicit",
        ),
        (
            Config {
                max_deliver: 3,
                ..durable()
            },
            "max_deliver is 3, must be -1",
        ),
        (
            Config {
                filter_subject: "*.Other".into(),
                ..durable()
            },
            "filter_subject is *.Other, must be t",
        ),
    ];
    futures::future::join_all(cases.into_iter().map(async |(config, error)| {
        let (_outbox, stream, inbox) = with_history(Start::Beginning).await;
        let before = stream
            .create_consumer(config)
            .await
            .unwrap()
            .cached_info()
            .config
            .clone();
        let running = inbox.run(|_| ()).await;
        if error.is_empty() {
            inbox.await_effects(&["1", "2"]).await;
        } else {
            await_failure(&inbox, error).await;
        }
        assert_eq!(
            stream.consumer_info("test-service").await.unwrap().config,
            before
        );
        stream.delete_consumer("test-service").await.unwrap();
        inbox.await_effects(&["1", "2"]).await;
        running.stop().await;
    }))
    .await;
}

#[tokio::test]
#[ignore = "long drill"]
async fn a_consumed_stream_that_would_lose_events_unnoticed_is_refused() {
    let jetstream = Nats::shared().await.unwrap().jetstream().await.unwrap();
    for (retention, max_messages_per_subject, error) in [
        (
            RetentionPolicy::Interest,
            -1,
            "retention is interest, must be limits",
        ),
        (
            RetentionPolicy::Limits,
            1,
            "max_msgs_per_subject is 1, must be -1",
        ),
    ] {
        let name = format!("crm{}", Uuid::now_v7().simple());
        let config = stream::Config {
            name: name.clone(),
            retention,
            max_messages_per_subject,
            ..Default::default()
        };
        jetstream.create_stream(config).await.unwrap();
        let mut inbox = Inbox::new().await;
        inbox.subscription = Subscription::unordered(&name, ">", "test-service");
        let running = inbox.run(|_| ()).await;
        await_failure(&inbox, error).await;
        running.stop().await;
    }
}

#[tokio::test]
async fn a_projection_is_rebuilt_beside_new_events_unless_its_history_is_gone() {
    let (outbox, stream, mut inbox) = with_history(Start::Beginning).await;
    inbox.subscription = inbox.subscription.projecting_to(&["effects"]);
    let instances = [inbox.run(|_| ()).await, inbox.run(|_| ()).await];
    inbox.await_effects(&["1", "2"]).await;
    run(&inbox.db, "UPDATE effects SET sequence = 0").await;
    let operator = Operator::new(inbox.db.clone(), "DATABASE_URL", "test");
    let rebuild = async |dry_run| {
        admin::rebuild(&operator, outbox.stream().broker(), "test-service", dry_run).await
    };

    let plan = rebuild(DryRun::Yes).await.unwrap();
    assert_eq!((plan.events, plan.has_external_calls), (2, true));
    inbox.await_effects(&["0", "0"]).await;
    rebuild(DryRun::No).await.unwrap();
    publish(&outbox, 1, [3]).await;
    await_rows(&inbox.db, "TABLE inbox_rebuilds", &[]).await;
    inbox.await_effects(&["1", "2", "3"]).await;
    futures::future::join_all(instances.map(|instance| instance.stop())).await;

    stream.delete_message(2).await.unwrap();
    assert!(
        rebuild(DryRun::No)
            .await
            .unwrap_err()
            .to_string()
            .contains("lacks event 2 of thing")
    );
    inbox.await_effects(&["1", "2", "3"]).await;
}

#[tokio::test]
#[ignore = "long drill"]
async fn a_rebuild_leaves_out_an_erased_aggregate() {
    futures::future::join_all([true, false].into_iter().map(async |is_ordered| {
        let (outbox, _, mut inbox) = with_history(Start::Beginning).await;
        publish(&outbox, 2, [1]).await;
        outbox_core::db::write_source(&outbox.db, &outbox.name)
            .await
            .unwrap();
        let unordered =
            Subscription::unordered(&outbox.name.name, &outbox.name.subjects(), "test-service");
        inbox.subscription = if is_ordered {
            inbox.subscription
        } else {
            unordered
        }
        .projecting_to(&["effects"]);
        let running = inbox.run(|_| ()).await;
        await_rows(
            &inbox.db,
            "SELECT max(sequence) FROM stream_checkpoints",
            &["3"],
        )
        .await;
        running.stop().await;

        let services =
            [&outbox.db, &inbox.db].map(|db| Operator::new(db.clone(), "DATABASE_URL", "test"));
        let broker = outbox.stream().broker().clone();
        let erased = outbox_core::AggregateId::new("thing", Uuid::from_u128(1));
        // The operator names the subscriber's database only at the second try.
        for given in [&services[..1], &services] {
            admin::erase(&services[0], given, &broker, &erased, DryRun::No)
                .await
                .unwrap();
        }
        admin::rebuild(&services[1], &broker, "test-service", DryRun::No)
            .await
            .unwrap();
        publish(&outbox, 1, [3]).await;
        let running = inbox.run(|_| ()).await;
        await_rows(
            &inbox.db,
            "SELECT right(aggregate_id::text, 1) FROM effects ORDER BY 1",
            &["1", "2"],
        )
        .await;
        running.stop().await;
    }))
    .await;
}
