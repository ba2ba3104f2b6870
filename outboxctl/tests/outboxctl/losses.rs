//! `outboxctl audit --losses` reports the events that nothing will deliver, and counts the others.

use std::time::Duration;

use async_nats::jetstream::stream::{Config, Stream};
use outbox_core::config::RetentionConfig;
use outbox_core::db::write_source;
use outbox_core::internal::Retention;
use outbox_core::{
    Handler, HandlerError, Handlers, Outbox, Received, Runtime, RuntimeConfig, Start, StreamSpec,
    Subscription, Transaction,
};
use serde_json::{Value, json};
use sqlx::PgPool;
use test_support::outboxctl::{Ctl, fail, published_outbox, snapshot};
use test_support::rows::insert_events;
use test_support::things::{
    TestOutbox, ThingHappened, WAIT_TIMEOUT, database, drain, run, take_messages,
};
use test_support::{Nats, Postgres, await_eq, await_rows, eventually};
use time::OffsetDateTime;
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

const AUDIT: [&str; 4] = ["audit", "--losses", "--audit-recheck-delay=1ms", "--json"];

const INCIDENTS: &str = "SELECT kind FROM data_loss_incidents";

/// Rejects the payload `"bad"`.
struct Ledger;

impl Handler<ThingHappened> for Ledger {
    async fn handle(
        &self,
        _: &mut Transaction,
        event: &Received<ThingHappened>,
    ) -> Result<(), HandlerError> {
        match event.data.0.as_str() {
            Some("bad") => Err(HandlerError::Reject("it is bad".into())),
            _ => Ok(()),
        }
    }
}

/// A producer, and a consumer that runs only while a test calls `consume`.
struct Fixture {
    outbox: TestOutbox,
    stream: Stream,
    inbox: PgPool,
    subscription: Subscription,
    producer: Ctl,
    /// Has the producer as its peer.
    consumer: Ctl,
}

impl Fixture {
    /// The consumer has not run yet.
    async fn new() -> Self {
        let (outbox, producer) = published_outbox(0).await;
        let inbox = database(Postgres::shared().await.unwrap()).await;
        Self {
            stream: outbox.broker_stream().await,
            subscription: Subscription::new(outbox.name.clone(), "ledger"),
            consumer: Ctl::new(&inbox, Nats::shared().await.unwrap().url())
                .with_peer(&producer.url()),
            outbox,
            inbox,
            producer,
        }
    }

    /// The consumer has processed one event.
    async fn under_way() -> Self {
        let fixture = Self::new().await;
        fixture.publish(1).await;
        fixture.consume().await;
        fixture
    }

    /// Publishes this many events, each of a new aggregate.
    async fn publish(&self, events: i64) {
        let mut db = self.outbox.db.acquire().await.unwrap();
        insert_events(&mut db, events, "0s", "next_attempt_at", "now()").await;
        drain(&self.outbox.relay()).await;
    }

    async fn publish_types(&self, types: &[&str]) {
        for event_type in types {
            self.outbox.insert(Uuid::now_v7(), 1..=1, event_type).await;
            drain(&self.outbox.relay()).await;
        }
    }

    fn subscribe_to_type(&mut self, event_type: &str) {
        let filter = format!("{}.{event_type}", self.outbox.name.subject_prefix);
        self.subscription = Subscription::unordered(&self.outbox.name.name, &filter, "ledger");
    }

    /// Runs the consumer until it has nothing left to do.
    async fn consume(&self) {
        self.consume_with(async {}).await;
    }

    /// Runs the consumer until `meanwhile` has ended, and the consumer has nothing left to do.
    async fn consume_with(&self, meanwhile: impl Future<Output = ()>) {
        let broker = self.outbox.stream().broker().clone();
        let health = outbox_core::telemetry::Health::default();
        let outbox =
            Outbox::new(self.inbox.clone()).with_telemetry(health.clone(), Default::default());
        let runtime = Runtime::new(outbox, broker, RuntimeConfig::default()).with_consumer(
            self.subscription.clone(),
            Handlers::new().on(Ledger).ignoring_others(),
        );
        let stop = CancellationToken::new();
        let running = tokio::spawn(runtime.run(stop.clone()));
        meanwhile.await;
        eventually(WAIT_TIMEOUT, "the consumer is idle", async || {
            let durable = self
                .stream
                .consumer_info("ledger")
                .await
                .map_err(|error| error.to_string())?;
            let is_idle =
                durable.num_waiting > 0 && durable.num_pending == 0 && durable.num_ack_pending == 0;
            let failures = health.reasons();
            (is_idle && failures.is_empty()).ok_or(format!("{failures:?} {durable:?}"))
        })
        .await;
        stop.cancel();
        running.await.unwrap().unwrap();
    }

    async fn await_checkpoint(&self, sequence: u64) {
        let is_reached =
            format!("SELECT count(*) > 0 FROM stream_checkpoints WHERE sequence >= {sequence}");
        await_rows(&self.inbox, &is_reached, &["t"]).await;
    }

    async fn take(&self, messages: usize) -> Vec<String> {
        take_messages(
            &self.outbox.jetstream,
            &self.outbox.name.name,
            "ledger",
            messages,
        )
        .await
    }

    /// Lets all messages expire. The stream's `max_age` stays that short.
    async fn expire(&self) {
        let max_age = Duration::from_millis(100);
        let config = Config {
            max_age,
            duplicate_window: max_age,
            ..self.stream.cached_info().config.clone()
        };
        self.outbox.jetstream.update_stream(config).await.unwrap();
        let messages = async || self.stream.get_info().await.unwrap().state.messages;
        await_eq("the messages expire", 0, messages).await;
    }

    async fn assert_no_loss(&self, counts: Value) {
        let output = self.consumer.run(&AUDIT).await;
        assert_eq!(output.code, 0, "{output:?}");
        assert_eq!(output.json()["subscriptions"][0]["counts"], counts);
    }

    /// Returns the command that the audit names for the repair.
    async fn assert_loss(&self, events: usize) -> String {
        let output = self.consumer.run(&AUDIT).await;
        assert_eq!(output.code, 1, "{output:?}");
        let audit = output.json();
        assert_eq!(
            audit["subscriptions"][0]["loss"]["events"], events,
            "{audit}"
        );
        audit["repairs"][0]["command"].as_str().unwrap().to_owned()
    }

    async fn repair(&self, command: &str) {
        self.producer
            .json(&Vec::from_iter(command.split(' ').skip(1)))
            .await;
    }
}

#[tokio::test]
async fn a_loss_is_reported_until_the_named_command_has_run_even_if_the_consumer_is_stopped() {
    let fixture = Fixture::under_way().await;
    fixture.publish(3).await;
    let taken = fixture.take(1).await.remove(0);
    let before = (
        snapshot(&fixture.outbox.db).await,
        snapshot(&fixture.inbox).await,
    );

    let command = fixture.assert_loss(1).await;

    assert_eq!(command, format!("outboxctl replay {taken} --yes"));
    let text = fixture.consumer.run(&AUDIT[..3]).await;
    text.assert_out(1, &format!("of things:\n{command}\n"));
    assert_eq!(
        (
            snapshot(&fixture.outbox.db).await,
            snapshot(&fixture.inbox).await
        ),
        before
    );
    fixture.repair(&command).await;
    fixture
        .assert_no_loss(json!({"processed": 1, "in_stream": 3}))
        .await;
    fixture.consume().await;
    fixture.assert_no_loss(json!({"processed": 4})).await;
}

#[tokio::test]
async fn many_events_that_were_lost_days_ago_are_repaired_by_their_time() {
    let fixture = Fixture::under_way().await;
    fixture.publish(40).await;
    fixture.publish(40).await;
    fixture.stream.purge().await.unwrap();
    run(
        &fixture.outbox.db,
        "UPDATE outbox_deliveries SET published_at = now() - interval '10 days'",
    )
    .await;

    let command = fixture.assert_loss(80).await;

    assert!(command.contains("--since"), "{command}");
    fixture.repair(&command).await;
    fixture.assert_loss(80).await; // that was a dry run
    fixture.repair(&format!("{command} --yes")).await;
    fixture
        .assert_no_loss(json!({"processed": 1, "in_stream": 80}))
        .await;
}

#[tokio::test]
async fn a_mark_from_another_broker_hides_no_loss() {
    let fixture = Fixture::under_way().await;
    fixture.publish(1).await;
    let mut db = fixture.outbox.db.acquire().await.unwrap();
    // Here, message 1 is processed, message 2 waits, and message 900 does not exist.
    for mark in ["now(), 1", "now(), 2", "now(), 900"] {
        insert_events(&mut db, 1, "0s", "published_at, stream_sequence", mark).await;
    }

    fixture.assert_loss(3).await;
}

#[tokio::test]
#[ignore = "long drill"]
async fn a_backlog_of_several_pages_is_counted_and_hides_no_earlier_loss() {
    let fixture = Fixture::under_way().await;
    fixture.publish(12_000).await;
    fixture
        .assert_no_loss(json!({"processed": 1, "in_stream": 12_000}))
        .await;

    fixture.take(1).await;

    fixture.repair(&fixture.assert_loss(1).await).await;
    fixture
        .assert_no_loss(json!({"processed": 1, "in_stream": 12_000}))
        .await;
}

#[tokio::test]
async fn events_that_wait_anywhere_are_counted() {
    let fixture = Fixture::new().await;
    let outbox = &fixture.outbox;
    let [rejected, failed] = [Uuid::now_v7(), Uuid::now_v7()];
    outbox.append_payload(rejected, 1, json!("bad")).await;
    outbox.append(rejected, 2).await;
    fixture.publish(1).await;
    fixture.consume().await;
    fixture.publish(4).await;
    outbox.insert(failed, 1..=3, "ThingHappened").await;
    fail(outbox, failed, 1).await;

    let counts =
        json!({"processed": 1, "dead_letter": 1, "parked": 1, "in_stream": 4, "in_outbox": 3});
    fixture.assert_no_loss(counts.clone()).await;
    fixture.stream.delete_consumer("ledger").await.unwrap();
    fixture.assert_no_loss(counts).await;

    fixture
        .consumer
        .json(&["dead-letters", "discard", "--all", "--yes"])
        .await;
    fixture
        .assert_no_loss(
            json!({"processed": 1, "passed": 1, "parked": 1, "in_stream": 4, "in_outbox": 3}),
        )
        .await;
}

#[tokio::test]
async fn erase_does_not_miss_a_message_that_expired_before_the_streams_age_was_raised() {
    let fixture = Fixture::new().await;
    let key = Uuid::now_v7();
    fixture.outbox.append(key, 1).await;
    fixture.publish(0).await;
    fixture.consume().await;
    fixture.expire().await;
    let as_the_reconciler_does = "UPDATE outbox_retention_watermark SET expired_before = now()";
    run(&fixture.outbox.db, as_the_reconciler_does).await;
    let raised = &fixture.stream.cached_info().config;
    let broker = &fixture.outbox.jetstream;
    broker.update_stream(raised).await.unwrap();

    let producer = Ctl::of(&fixture.outbox).await;
    // With the subscriber's database, its inbox would settle the matter.
    let erase = ["erase", "thing", &key.to_string(), "--yes"];
    let output = producer.run(&erase).await;
    assert_eq!(fixture.outbox.count("true").await, 0, "{output:?}");
}

#[tokio::test]
async fn erase_refuses_until_an_event_that_the_stream_has_lost_is_in_the_inbox() {
    futures::future::join_all([true, false].map(async |is_ordered| {
        let mut fixture = Fixture::new().await;
        if !is_ordered {
            fixture.subscribe_to_type("*");
        }
        let key = Uuid::now_v7();
        fixture.outbox.append(key, 1).await;
        fixture.publish(0).await;
        fixture.consume().await;
        let lost = fixture.outbox.append(key, 2).await.to_string();
        fixture.publish(0).await;
        fixture.stream.delete_message(2).await.unwrap();
        fixture.consume().await;
        let producer = Ctl::of(&fixture.outbox).await;

        let unchecked = "lacks ThingHappened, sequence 2: name the database";
        producer.await_erase_refusal("thing", key, unchecked).await;
        let producer = producer.with_peer(&fixture.consumer.url());
        let missing = "the inbox of ledger lacks ThingHappened, sequence 2";
        producer.await_erase_refusal("thing", key, missing).await;
        assert_eq!(fixture.outbox.count("true").await, 2);
        let show = async || producer.run(&["show", &key.to_string()]).await.out;
        let replay = format!("outboxctl replay {lost}");
        assert!(show().await.contains(&replay), "{}", show().await);

        producer.json(&["replay", &lost, "--yes"]).await;
        fixture.consume().await;
        fixture.consume().await;
        assert!(!show().await.contains(&replay), "{}", show().await);
        // The inbox knows the events even after retention has deleted their ids.
        run(&fixture.inbox, "DELETE FROM processed_events").await;
        for events in [2, 0] {
            let erase = ["erase", "thing", &key.to_string(), "--yes"];
            let erased = producer.json(&erase).await;
            assert_eq!(erased["result"]["outbox_events"], events);
        }
    }))
    .await;
}

#[tokio::test]
async fn erase_does_not_wait_for_an_event_that_a_filter_or_a_late_start_leaves_out() {
    futures::future::join_all(
        ["filter", "widened filter", "late start"].map(async |case| {
            let mut fixture = Fixture::new().await;
            if case == "late start" {
                fixture.subscription = fixture.subscription.starting_at(Start::Now);
            } else {
                fixture.subscribe_to_type("ThingHappened");
            }
            let key = Uuid::now_v7();
            fixture.outbox.insert(key, 1..=1, "Other").await;
            fixture.publish(0).await;
            fixture.consume().await;
            fixture.publish_types(&["ThingHappened"]).await;
            fixture.consume().await;
            fixture.consume().await;
            if case == "widened filter" {
                let deploy =
                    "UPDATE inbox_subscriptions SET filter = '>', running_since = now() + '1 hour'";
                run(&fixture.inbox, deploy).await;
            } else {
                fixture.stream.delete_message(1).await.unwrap();
            }

            let producer = Ctl::of(&fixture.outbox).await;
            let producer = producer.with_peer(&fixture.consumer.url());
            let erase = ["erase", "thing", &key.to_string(), "--yes"];
            let erased = producer.json(&erase).await;
            assert_eq!(erased["result"]["outbox_events"], 1, "{case}");
        }),
    )
    .await;
}

#[tokio::test]
async fn an_erasure_and_retention_are_no_loss() {
    for is_ordered in [true, false] {
        let mut fixture = Fixture::new().await;
        if !is_ordered {
            fixture.subscribe_to_type("*");
        }
        let [kept, erased] = [Uuid::now_v7(), Uuid::now_v7()];
        fixture.outbox.insert(kept, 1..=2, "ThingHappened").await;
        fixture.outbox.append(erased, 1).await;
        fixture.publish(0).await;
        fixture.consume().await;
        // The second start moves the checkpoint, for which the erasure and retention wait.
        fixture.consume().await;

        let producer = Ctl::of(&fixture.outbox)
            .await
            .with_peer(&fixture.consumer.url());
        producer
            .json(&["erase", "thing", &erased.to_string(), "--yes"])
            .await;
        fixture.assert_no_loss(json!({"processed": 2})).await;

        let mut config = RetentionConfig::default();
        config.inbox = Duration::ZERO;
        Retention::new(fixture.inbox.clone(), &config)
            .run_once()
            .await
            .unwrap();
        fixture.assert_no_loss(json!({"passed": 2})).await;
    }
}

#[tokio::test]
async fn a_rebuild_is_no_loss() {
    let mut fixture = Fixture::new().await;
    run(&fixture.inbox, "CREATE TABLE lines ()").await;
    fixture.subscription = fixture.subscription.projecting_to(&["lines"]);
    fixture.publish(3).await;
    fixture.consume().await;

    fixture.consumer.json(&["rebuild", "ledger", "--yes"]).await;

    fixture.assert_no_loss(json!({"rebuilding": 3})).await;
}

#[tokio::test]
async fn a_rebuild_that_no_release_carries_out_hides_no_loss() {
    let fixture = Fixture::under_way().await;
    // A deploy has removed `projecting_to` during a rebuild, and the old release still runs.
    let deploy = "
        INSERT INTO inbox_rebuilds (consumer, next_sequence) VALUES ('ledger', 1);
        INSERT INTO inbox_subscriptions (consumer, stream, filter, projection_tables)
        SELECT consumer, stream, filter, '{lines}' FROM inbox_subscriptions";
    run(&fixture.inbox, deploy).await;
    fixture.publish(1).await;
    fixture.take(1).await;
    fixture
        .assert_no_loss(json!({"processed": 1, "rebuilding": 1}))
        .await;

    let expire_old_release = "DELETE FROM inbox_subscriptions WHERE projection_tables <> '{}'";
    run(&fixture.inbox, expire_old_release).await;

    let command = fixture.assert_loss(1).await;
    fixture.repair(&command).await;
    fixture.consume().await;
    fixture.assert_no_loss(json!({"processed": 2})).await;
}

#[tokio::test]
async fn messages_that_the_reconciler_will_deliver_again_after_a_restore_are_no_loss() {
    let fixture = Fixture::under_way().await;
    let postgres = Postgres::shared().await.unwrap();
    let backup = postgres
        .save_database(&fixture.consumer.url())
        .await
        .unwrap();
    fixture.publish(2).await;
    fixture.consume().await;

    postgres.restore_database(&backup).await.unwrap();

    fixture
        .assert_no_loss(json!({"processed": 1, "in_stream": 2}))
        .await;
}

#[tokio::test]
async fn a_purge_is_a_loss_until_it_is_reported_or_accepted() {
    let fixture = Fixture::under_way().await;
    fixture.publish(3).await;
    fixture.stream.purge().await.unwrap();
    fixture.assert_loss(3).await;

    fixture.outbox.relay().verify().await;
    fixture
        .assert_no_loss(json!({"processed": 1, "reported": 3}))
        .await;

    fixture
        .repair("outboxctl incidents resolve stream_purged --yes")
        .await;
    fixture
        .assert_no_loss(json!({"processed": 1, "accepted": 3}))
        .await;
}

#[tokio::test]
async fn a_repaired_incident_hides_no_later_loss_in_its_range() {
    let fixture = Fixture::under_way().await;
    fixture.publish(5).await;
    for sequence in [2, 5] {
        fixture.stream.delete_message(sequence).await.unwrap();
    }
    fixture.repair("outboxctl republish --yes").await;
    let incident = "SELECT first_sequence, last_sequence FROM data_loss_incidents WHERE resolved_at IS NOT NULL";
    await_rows(&fixture.outbox.db, incident, &["2,5"]).await;

    fixture.stream.delete_message(3).await.unwrap();

    fixture.assert_loss(1).await;
}

#[tokio::test]
async fn a_young_subscription_has_not_lost_what_had_expired_before_it() {
    let yesterday =
        OffsetDateTime::now_utc().replace_nanosecond(0).unwrap() - Duration::from_hours(24);
    for start in [Start::Now, Start::At(yesterday), Start::Beginning] {
        let mut fixture = Fixture::new().await;
        fixture.subscription = fixture.subscription.starting_at(start);
        fixture.publish(2).await;
        fixture.expire().await;
        run(
            &fixture.outbox.db,
            "UPDATE outbox_deliveries SET published_at = now() - interval '1 hour'",
        )
        .await;

        fixture.consume().await;

        if start == Start::Beginning {
            fixture.assert_no_loss(json!({"reported": 2})).await;
            fixture
                .consumer
                .json(&["incidents", "resolve", "messages_missed", "--yes"])
                .await;
            fixture.assert_no_loss(json!({"accepted": 2})).await;
        } else {
            fixture.assert_no_loss(json!({"not_subscribed": 2})).await;
        }
        fixture.publish(1).await;
        fixture.expire().await;
        fixture.assert_loss(1).await;
    }
}

#[tokio::test]
async fn a_widened_filter_is_no_loss_during_the_deploy_or_afterwards() {
    let mut fixture = Fixture::new().await;
    fixture.subscribe_to_type("Opened");
    fixture
        .publish_types(&["Closed", "Renamed", "Opened"])
        .await;
    fixture.consume().await;
    // A restart moves the checkpoint past these events, as some seconds of running would.
    fixture.consume().await;
    fixture.subscribe_to_type("*");
    fixture.publish_types(&["Opened", "Closed"]).await;
    fixture.consume().await;
    let counts = json!({"processed": 3, "not_subscribed": 2});
    fixture.assert_no_loss(counts.clone()).await;

    // The registration of the old release expires.
    run(
        &fixture.inbox,
        "DELETE FROM inbox_subscriptions WHERE filter LIKE '%Opened'",
    )
    .await;
    fixture.assert_no_loss(counts).await;

    fixture.publish_types(&["Closed", "Opened"]).await;
    fixture.take(2).await;
    fixture.assert_loss(2).await;
}

#[tokio::test]
async fn a_filter_that_widens_under_traffic_opens_no_incident() {
    let mut fixture = Fixture::new().await;
    fixture.subscribe_to_type("Opened");
    // The old release stops before its next pass can move the checkpoint past these events.
    let traffic = async {
        fixture.await_checkpoint(0).await;
        fixture.publish_types(&["Closed", "Opened", "Closed"]).await;
        await_rows(
            &fixture.inbox,
            "SELECT count(*) FROM processed_events",
            &["1"],
        )
        .await;
    };
    fixture.consume_with(traffic).await;

    fixture.subscribe_to_type("*");
    fixture.consume_with(fixture.await_checkpoint(2)).await;

    await_rows(&fixture.inbox, INCIDENTS, &[]).await;
}

#[tokio::test]
async fn a_restore_to_before_a_wider_filter_is_repaired_and_reported() {
    let mut fixture = Fixture::new().await;
    fixture.subscribe_to_type("Opened");
    fixture.consume_with(fixture.await_checkpoint(0)).await;
    let postgres = Postgres::shared().await.unwrap();
    let backup = postgres
        .save_database(&fixture.consumer.url())
        .await
        .unwrap();
    fixture.subscribe_to_type("*");
    fixture.consume().await;
    fixture.publish_types(&["Closed"]).await;
    fixture.consume().await;

    postgres.restore_database(&backup).await.unwrap();
    fixture.consume_with(fixture.await_checkpoint(1)).await;

    await_rows(&fixture.inbox, INCIDENTS, &["inbox_rolled_back"]).await;
    fixture.assert_no_loss(json!({"processed": 1})).await;
}

#[tokio::test]
async fn the_audit_fails_without_a_database_that_it_needs() {
    let nats = Nats::shared().await.unwrap().url();
    for is_ordered in [true, false] {
        let mut fixture = Fixture::new().await;
        if !is_ordered {
            fixture.subscribe_to_type("*");
        }
        fixture.publish(1).await;
        assert_eq!(
            fixture.producer.run(&AUDIT).await.code,
            0,
            "it has no consumer yet"
        );
        fixture.consume().await;

        for db in [&fixture.inbox, &fixture.outbox.db] {
            let alone = Ctl::new(db, nats).with_peer("");
            let output = alone.run(&AUDIT).await;
            assert_eq!(output.code, 1, "{output:?}");
            assert!(
                output.json()["missing_databases"]
                    .to_string()
                    .contains("ledger consumes")
            );

            let skipping = alone.with_setting(
                "AUDIT_SKIP_STREAMS",
                &format!("CRM,{}", fixture.outbox.name.name),
            );
            assert_eq!(skipping.run(&AUDIT).await.code, 0);
        }
    }
}

#[tokio::test]
async fn the_audit_says_to_delete_the_durable_of_a_removed_subscription() {
    let fixture = Fixture::under_way().await;
    let producer = fixture.producer.with_peer(&fixture.consumer.url());
    // The consumer's service goes on, as one that only publishes.
    let (other, _) = published_outbox(0).await;
    let own_stream = StreamSpec {
        source: "/ledger".into(),
        ..other.name.clone()
    };
    write_source(&fixture.inbox, &own_stream).await.unwrap();
    run(&fixture.inbox, "DELETE FROM inbox_subscriptions").await;

    let output = producer.run(&AUDIT).await;

    output.assert_out(1, "delete its durable consumer");
    fixture.stream.delete_consumer("ledger").await.unwrap();
    assert_eq!(producer.run(&AUDIT).await.code, 0);
}

#[tokio::test]
async fn a_service_needs_all_its_producers_but_not_those_of_its_peers() {
    let fixture = Fixture::under_way().await;
    let (third, third_ctl) = published_outbox(0).await;
    let subscribe = format!(
        "INSERT INTO inbox_subscriptions (consumer, stream) VALUES ('mail', '{}')",
        third.name.name
    );

    run(&fixture.outbox.db, &subscribe).await;
    assert_eq!(fixture.consumer.run(&AUDIT).await.code, 0);

    run(&fixture.inbox, &subscribe).await;
    assert_eq!(fixture.consumer.run(&AUDIT).await.code, 1);
    let with_all = fixture
        .consumer
        .with_setting("DATABASE_URL_THIRD", &third_ctl.url());
    assert_eq!(with_all.run(&AUDIT).await.code, 0);
}

#[tokio::test]
async fn a_stream_that_comes_from_no_outbox_needs_no_database() {
    let mut fixture = Fixture::new().await;
    fixture.subscribe_to_type("*");
    let event =
        json!({"specversion": "1.0", "id": "7", "source": "/crm", "type": "Created", "data": {}});
    let subject = format!("{}.Created", fixture.outbox.name.subject_prefix);
    let sent = fixture
        .outbox
        .jetstream
        .publish(subject, event.to_string().into())
        .await;
    sent.unwrap().await.unwrap();
    fixture.consume().await;

    let output = fixture.consumer.with_peer("").run(&AUDIT).await;

    output.assert_out(0, "no event from an outbox");
}

#[tokio::test]
async fn the_audit_fails_on_an_old_copy_of_an_outbox_but_not_on_a_purged_outbox() {
    let fixture = Fixture::under_way().await;
    let postgres = Postgres::shared().await.unwrap();
    let copy = postgres
        .save_database(&fixture.producer.url())
        .await
        .unwrap();
    let purge = "outboxctl purge --older-than 1ms --yes";
    // The stream ends first with the replay of a purged event, and then with a purged event itself.
    fixture.repair("outboxctl replay --since 1h --yes").await;
    fixture.repair(purge).await;
    fixture.assert_no_loss(json!({})).await;
    fixture.publish(1).await;
    fixture.repair(purge).await;
    fixture.assert_no_loss(json!({})).await;

    let output = fixture
        .consumer
        .with_peer(&postgres.url(copy.name()))
        .run(&AUDIT)
        .await;

    output.assert_out(1, "an old copy");
}
