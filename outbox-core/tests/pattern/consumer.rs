//! The consumer: one effect for each event, in the order of its aggregate, for any deliveries.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use async_nats::jetstream::consumer::PullConsumer;
use futures::FutureExt;
use futures::future::join_all;
use outbox_core::config::{Backoff, ConsumerConfig};
use outbox_core::consumer::Consumer;
use outbox_core::nats::{MESSAGE_ID, WireMessage};
use outbox_core::{
    AggregateId, CallLimits, DomainEvent, Envelope, ExternalHandler, HandlerError, Handlers, Received, Runtime,
    RuntimeConfig, StreamSpec, Subscription, Transaction,
};
use serde::Deserialize;
use serde_json::{Value, json};
use sqlx::postgres::PgPoolOptions;
use sqlx::{Connection, PgPool};
use test_support::{Nats, Postgres, eventually};
use tokio::sync::Notify;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use outbox_core::Outcome::{Applied, Dead, Duplicate, Parked};

use test_support::things::{TestOutbox, WAIT_TIMEOUT, broker, context, database, drain, replication};

/// Writes a row for each event it is given, and fails where the event says so.
#[derive(Default, Clone)]
pub struct Recorder {
    pub calls: Arc<AtomicUsize>,
    /// Makes every call fail.
    pub is_dependency_down: Arc<AtomicBool>,
    /// Completes one `CallUntilReleased`.
    pub released: Arc<Notify>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Instruction {
    Apply,
    FailToApply,
    FailToCall,
    RejectWhenApplied,
    RejectWhenCalled,
    Panic,
    CallSlowly,
    AskForAPause,
    CallUntilReleased,
    QueryUnavailableDatabase,
    IgnoreFailedStatement,
    CancelASavepoint,
}

#[derive(Debug, thiserror::Error)]
#[error("the instruction says: fail")]
struct InstructedFailure;

impl DomainEvent for Instruction {
    const AGGREGATE: &'static str = "thing";
    const TYPE: &'static str = "ThingHappened";
}

impl ExternalHandler<Instruction> for Recorder {
    type Output = ();

    async fn call(&self, Received { data: event, .. }: &Received<Instruction>) -> Result<(), HandlerError> {
        // Before the count, so that a test which has seen the call can release it.
        let released = self.released.notified();
        self.calls.fetch_add(1, Ordering::SeqCst);
        if self.is_dependency_down.load(Ordering::SeqCst) {
            return Err(HandlerError::Unavailable(InstructedFailure.into()));
        }
        match event {
            Instruction::FailToCall => Err(outbox_core::BoxError::from(InstructedFailure).into()),
            Instruction::RejectWhenCalled => Err(HandlerError::Reject("rejected by the call".into())),
            Instruction::QueryUnavailableDatabase => Err(anyhow::Error::from(sqlx::Error::PoolTimedOut).into()),
            Instruction::AskForAPause => {
                Err(HandlerError::RetryAfter(Duration::from_mins(10), InstructedFailure.into()))
            }
            Instruction::CallSlowly => {
                // Longer than the ack deadline of the test that uses it.
                tokio::time::sleep(Duration::from_secs(4)).await;
                Ok(())
            }
            Instruction::CallUntilReleased => {
                released.await;
                Ok(())
            }
            _ => Ok(()),
        }
    }

    async fn handle(
        &self,
        tx: &mut Transaction,
        Received { envelope, data: event }: &Received<Instruction>,
        (): &(),
    ) -> Result<(), HandlerError> {
        let insert = sqlx::query("INSERT INTO effects (event_id, aggregate_id, sequence) VALUES ($1, $2, $3)");
        insert
            .bind(envelope.id)
            .bind(envelope.aggregate.key.parse::<Uuid>().ok())
            .bind(envelope.sequence)
            .execute(&mut **tx)
            .await?;
        match event {
            Instruction::FailToApply => return Err(InstructedFailure.into()),
            Instruction::RejectWhenApplied => {
                return Err(HandlerError::Reject("rejected by the handler".into()));
            }
            Instruction::Panic => panic!("told to panic"),
            Instruction::CancelASavepoint => {
                // As a timeout does that ends at this moment. If the reply is there already, nothing is cancelled.
                while tx.begin().now_or_never().is_some() {}
            }
            Instruction::IgnoreFailedStatement => {
                let _ = sqlx::query("SELECT 1 / 0").execute(&mut **tx).await;
            }
            _ => {}
        }
        Ok(())
    }
}

pub struct Inbox {
    pub db: PgPool,
    pub subscription: Subscription,
    pub handler: Recorder,
    pub health: outbox_core::telemetry::Health,
    pub limits: CallLimits,
}

impl Inbox {
    pub async fn new() -> Self {
        Self::on(Postgres::shared().await.unwrap()).await
    }

    async fn on(postgres: &Postgres) -> Self {
        let name = StreamSpec::new("none", "/things");
        Self::of(name, postgres).await
    }

    pub async fn subscribed_to(outbox: &TestOutbox) -> Self {
        Self::of(outbox.name.clone(), Postgres::shared().await.unwrap()).await
    }

    async fn of(stream: StreamSpec, postgres: &Postgres) -> Self {
        let db = database(postgres).await;
        let table =
            "CREATE TABLE effects (id bigserial PRIMARY KEY, event_id uuid, aggregate_id uuid, sequence bigint)";
        sqlx::query(table).execute(&db).await.unwrap();
        let subscription = Subscription::new(stream, "test-service");
        Self {
            db,
            subscription,
            health: Default::default(),
            handler: Recorder::default(),
            limits: CallLimits::new(Duration::from_hours(1), 100),
        }
    }

    pub fn consumer(&self) -> Consumer {
        self.consumer_with(|_| ())
    }

    pub fn consumer_with(&self, settings: impl FnOnce(&mut ConsumerConfig)) -> Consumer {
        Consumer::new(
            outbox_core::Outbox::new(self.db.clone()),
            self.subscription.clone(),
            self.handlers(),
            quick(settings),
        )
        .unwrap()
    }

    pub fn handlers(&self) -> Handlers {
        Handlers::new().on_external(self.handler.clone(), &self.limits)
    }

    /// Runs a consumer of the stream, with its reconciler, at the broker that all tests share.
    pub async fn run(&self, settings: impl FnOnce(&mut ConsumerConfig)) -> Running {
        Running::start(self.runtime(settings).await.subscribe(self.subscription.clone(), self.handlers()))
    }

    /// An instance that consumes nothing yet.
    pub async fn runtime(&self, settings: impl FnOnce(&mut ConsumerConfig)) -> Runtime {
        let mut config = RuntimeConfig::default();
        config.consumer = quick(settings);
        let broker = broker(Nats::shared().await.unwrap(), "test-service").await;
        let outbox = outbox_core::Outbox::new(self.db.clone()).with_telemetry(self.health.clone(), Default::default());
        Runtime::new(outbox, broker, config)
    }

    pub fn calls(&self) -> usize {
        self.handler.calls.load(Ordering::SeqCst)
    }

    pub async fn await_calls(&self, expected: usize) {
        eventually(WAIT_TIMEOUT, &format!("{expected} calls have started"), async || match self.calls() {
            calls if calls == expected => Ok(()),
            calls => Err(calls),
        })
        .await;
    }

    /// The sequences of an aggregate that took effect, in the order in which they did.
    pub async fn effects(&self, aggregate: Uuid) -> Vec<i64> {
        let query = sqlx::query_scalar("SELECT sequence FROM effects WHERE aggregate_id = $1 ORDER BY id");
        query.bind(aggregate).fetch_all(&self.db).await.unwrap()
    }

    /// Waits until exactly these sequences have taken effect, in this order.
    pub async fn await_effects(&self, sequences: &[&str]) {
        test_support::await_rows(&self.db, "SELECT sequence FROM effects ORDER BY id", sequences).await;
    }

    pub async fn await_effects_of(&self, aggregate: Uuid, expected: &[i64]) {
        eventually(WAIT_TIMEOUT, "the events take effect", async || {
            let effects = self.effects(aggregate).await;
            if effects == expected { Ok(()) } else { Err(effects) }
        })
        .await;
    }

    /// Reason and attempts of each dead letter, oldest first.
    pub async fn dead_letters(&self) -> Vec<(String, i32)> {
        let query = sqlx::query_as("SELECT reason, attempts FROM dead_letters ORDER BY dead_at, dead_letter_id");
        query.fetch_all(&self.db).await.unwrap()
    }

    /// Aggregate's parked sequences with their reason and attempts.
    pub async fn parked(&self, aggregate: Uuid) -> Vec<(i64, String, i32)> {
        let query = sqlx::query_as(
            "SELECT aggregate_sequence, reason, attempts FROM parked_events WHERE aggregate_id = $1::text ORDER BY 1",
        );
        query.bind(aggregate).fetch_all(&self.db).await.unwrap()
    }
}

pub struct Running {
    stop: CancellationToken,
    task: JoinHandle<()>,
}

impl Running {
    pub fn start(runtime: Runtime) -> Self {
        let stop = CancellationToken::new();
        Self { task: tokio::spawn(runtime.run(stop.clone()).map(Result::unwrap)), stop }
    }

    pub async fn stop(self) {
        self.stop.cancel();
        self.task.await.unwrap();
    }
}

/// Processes parked events until the aggregate has these effects.
pub async fn retry_until_applied(inbox: &Inbox, consumer: &Consumer, aggregate: Uuid, expected: &[i64]) {
    eventually(WAIT_TIMEOUT, "the events take effect", async || {
        consumer.deliver_parked().await.unwrap();
        let effects = inbox.effects(aggregate).await;
        if effects == expected { Ok(()) } else { Err(effects) }
    })
    .await;
}

async fn retry_until_dead(inbox: &Inbox, consumer: &Consumer) {
    eventually(WAIT_TIMEOUT, "an event is a dead letter", async || {
        consumer.deliver_parked().await.unwrap();
        inbox.dead_letters().await.pop().ok_or(())
    })
    .await;
}

/// The default settings with waits short enough for a test.
pub fn quick(settings: impl FnOnce(&mut ConsumerConfig)) -> ConsumerConfig {
    let mut config = ConsumerConfig::default();
    config.backoff = Backoff { base: Duration::from_millis(10), max: Duration::from_millis(50) };
    settings(&mut config);
    config
}

fn message_with(id: Uuid, aggregate: Uuid, sequence: i64, payload: Value) -> WireMessage {
    let envelope = Envelope {
        id,
        source: "/things".into(),
        event_type: "ThingHappened".into(),
        version: 1,
        aggregate: AggregateId::new("thing", aggregate),
        sequence,
        time: "2026-01-02T03:04:05Z".into(),
        context: context(),
        attributes: Default::default(),
        payload: payload.to_string().into(),
    };
    envelope.to_message("things").unwrap()
}

pub fn message(aggregate: Uuid, sequence: i64, instruction: &str) -> WireMessage {
    message_with(Uuid::now_v7(), aggregate, sequence, json!(instruction))
}

pub fn with_header(mut message: WireMessage, name: &str, value: Option<&str>) -> WireMessage {
    message.headers.remove(name);
    if let Some(value) = value {
        message.headers.insert(name.into(), value.into());
    }
    message
}

#[tokio::test]
async fn a_second_delivery_has_no_second_effect() {
    let inbox = Inbox::new().await;
    let consumer = inbox.consumer();
    let id = Uuid::now_v7();
    let event = message(id, 1, "apply");
    assert_eq!(consumer.deliver(std::slice::from_ref(&event)).await.unwrap(), [Applied]);
    assert_eq!(consumer.deliver(&[event.clone(), event.clone()]).await.unwrap(), [Duplicate, Duplicate]);
    // By an operator's replay it comes under another message id.
    let replayed = with_header(event, MESSAGE_ID, Some("fresh"));
    assert_eq!(consumer.deliver(&[replayed]).await.unwrap(), [Duplicate]);
    assert_eq!(inbox.effects(id).await, [1]);
}

#[tokio::test]
async fn the_same_event_twice_in_one_batch_has_one_effect() {
    let inbox = Inbox::new().await;
    let id = Uuid::now_v7();
    let first = message(id, 1, "apply");
    let second = message(id, 2, "apply");
    let batch = [first.clone(), first.clone(), second.clone(), first, second];
    assert_eq!(inbox.consumer().deliver(&batch).await.unwrap(), [Applied, Duplicate, Applied, Duplicate, Duplicate]);
    assert_eq!(inbox.effects(id).await, [1, 2]);
}

#[tokio::test]
async fn an_event_without_its_processed_id_is_still_known_by_its_sequence() {
    let inbox = Inbox::new().await;
    let consumer = inbox.consumer();
    let id = Uuid::now_v7();
    let events = [message(id, 1, "apply"), message(id, 2, "apply")];
    consumer.deliver(&events).await.unwrap();
    sqlx::query("DELETE FROM processed_events").execute(&inbox.db).await.unwrap();
    assert_eq!(consumer.deliver(&events).await.unwrap(), [Duplicate, Duplicate]);
    assert_eq!(inbox.effects(id).await, [1, 2]);
}

#[tokio::test]
async fn another_event_under_a_known_sequence_is_a_dead_letter() {
    let inbox = Inbox::new().await;
    let consumer = inbox.consumer();
    let aggregate = Uuid::now_v7();
    let events: Vec<(Uuid, WireMessage)> = (1..=3)
        .map(|sequence| (Uuid::now_v7(), sequence))
        .map(|(id, sequence)| (id, message_with(id, aggregate, sequence, json!("apply"))))
        .collect();
    let stream: Vec<WireMessage> = events.iter().map(|(_, message)| message.clone()).collect();
    consumer.deliver(&stream).await.unwrap();

    // A restored producer reuses sequences. The timestamp is that of the first event.
    for sequence in [3, 1] {
        let other = Uuid::now_v7();
        let event = message_with(other, aggregate, sequence, json!("apply"));

        assert_eq!(consumer.deliver(&[event.clone(), event]).await.unwrap(), [Dead, Dead]);
        let (reason, _) = inbox.dead_letters().await.pop().unwrap();
        for id in [other, events[sequence as usize - 1].0, aggregate] {
            assert!(reason.contains(&id.to_string()), "{reason}");
        }
    }
    assert_eq!(inbox.dead_letters().await.len(), 2);

    sqlx::query("DELETE FROM processed_events").execute(&inbox.db).await.unwrap();
    assert_eq!(consumer.deliver(&stream).await.unwrap(), [Duplicate; 3], "without its ids, the inbox raises no alarm");
    let newer = with_header(message(aggregate, 1, "apply"), "ce-time", Some("2026-01-02T03:04:06Z"));
    assert_eq!(consumer.deliver(&[newer, message(aggregate, 3, "apply")]).await.unwrap(), [Dead, Dead]);
    assert_eq!(inbox.effects(aggregate).await, [1, 2, 3]);
}

#[tokio::test]
async fn events_that_come_out_of_order_take_effect_in_order() {
    let inbox = Inbox::new().await;
    let consumer = inbox.consumer();
    let id = Uuid::now_v7();
    let events: Vec<WireMessage> = (1..=5).map(|sequence| message(id, sequence, "apply")).collect();
    assert_eq!(consumer.deliver(&events[3..]).await.unwrap(), [Parked, Parked]);
    assert_eq!(consumer.deliver(&events[1..2]).await.unwrap(), [Parked]);
    assert_eq!(consumer.deliver(&events[..1]).await.unwrap(), [Applied]);
    // The first closes the gap before the second at once; the third is still missing.
    retry_until_applied(&inbox, &consumer, id, &[1, 2]).await;
    assert_eq!(consumer.deliver(&events[2..3]).await.unwrap(), [Applied]);
    retry_until_applied(&inbox, &consumer, id, &[1, 2, 3, 4, 5]).await;
    assert_eq!(inbox.parked(id).await, []);
}

#[tokio::test]
async fn a_clock_that_is_set_back_does_not_prolong_a_backoff() {
    let inbox = Inbox::new().await;
    let consumer = inbox.consumer();
    let id = Uuid::now_v7();
    inbox.handler.is_dependency_down.store(true, Ordering::SeqCst);
    assert_eq!(consumer.deliver(&[message(id, 1, "apply"), message(id, 2, "apply")]).await.unwrap(), [Parked; 2]);
    let step = "UPDATE parked_events SET parked_at = parked_at + interval '3 hours',
                    next_attempt_at = next_attempt_at + interval '3 hours', scheduled_at = scheduled_at + interval '3 hours'";
    sqlx::query(step).execute(&inbox.db).await.unwrap();
    inbox.handler.is_dependency_down.store(false, Ordering::SeqCst);
    retry_until_applied(&inbox, &consumer, id, &[1, 2]).await;
}

#[tokio::test]
async fn an_unknown_type_takes_its_place_in_the_order_and_has_no_effect() {
    let inbox = Inbox::new().await;
    let id = Uuid::now_v7();
    let unknown = with_header(message(id, 2, "apply"), "ce-type", Some("SomethingElse"));
    let batch = [message(id, 1, "apply"), unknown, message(id, 3, "apply")];
    assert_eq!(inbox.consumer().deliver(&batch).await.unwrap(), [Applied, Applied, Applied]);
    assert_eq!(inbox.effects(id).await, [1, 3]);
}

#[tokio::test]
async fn an_unreadable_message_is_a_whole_dead_letter_and_delays_no_other() {
    let inbox = Inbox::new().await;
    let consumer = inbox.consumer();
    let id = Uuid::now_v7();
    let other = || message(Uuid::now_v7(), 1, "apply");
    let unknown_version = with_header(other(), "ce-dataschemaversion", Some("2"));
    let batch = [
        unknown_version.clone(),
        WireMessage { payload: "{not json".into(), ..other() },
        WireMessage { stream_sequence: Some(3), ..with_header(other(), "ce-sequence", None) },
        WireMessage { headers: Default::default(), ..other() },
        message(id, 1, "apply"),
    ];
    assert_eq!(consumer.deliver(&batch).await.unwrap(), [Dead, Dead, Dead, Dead, Applied]);
    let reasons: Vec<String> = inbox.dead_letters().await.into_iter().map(|(reason, _)| reason).collect();
    for expected in [
        "version 2 of ThingHappened is unknown",
        "payload is not a valid ThingHappened",
        "header ce-sequence is missing",
        "header ce-specversion is missing",
    ] {
        assert!(reasons.iter().any(|reason| reason.starts_with(expected)), "{expected}: {reasons:?}");
    }
    let kept: Vec<u8> = sqlx::query_scalar("SELECT payload FROM dead_letters WHERE reason LIKE 'payload%'")
        .fetch_one(&inbox.db)
        .await
        .unwrap();
    assert_eq!(kept, b"{not json");

    // A redelivery changes nothing.
    assert_eq!(consumer.deliver(&batch[..3]).await.unwrap(), [Dead, Dead, Dead]);
    assert_eq!(inbox.dead_letters().await.len(), 4);
}

#[tokio::test]
async fn an_unreadable_event_that_an_operator_has_discarded_stays_discarded() {
    let inbox = Inbox::new().await;
    let consumer = inbox.consumer();
    let id = Uuid::now_v7();
    let unreadable = with_header(message(id, 1, "apply"), "ce-dataschemaversion", Some("2"));
    assert_eq!(consumer.deliver(std::slice::from_ref(&unreadable)).await.unwrap(), [Dead]);
    let discard = "DELETE FROM dead_letters; UPDATE inbox_sequences SET last_sequence = 1";
    sqlx::raw_sql(discard).execute(&inbox.db).await.unwrap();
    assert_eq!(consumer.deliver(&[unreadable, message(id, 2, "apply")]).await.unwrap(), [Duplicate, Applied]);
    assert_eq!(inbox.dead_letters().await, []);
}

/// The client reports a successful commit all the same.
#[tokio::test]
async fn an_event_whose_handler_has_aborted_the_transaction_is_not_lost() {
    for instruction in ["ignore_failed_statement", "cancel_a_savepoint"] {
        let inbox = Inbox::new().await;
        let consumer = inbox.consumer_with(|config| config.max_attempts = 2);
        let id = Uuid::now_v7();
        assert_eq!(consumer.deliver(&[message(id, 1, instruction)]).await.unwrap(), [Parked], "{instruction}");
        eventually(WAIT_TIMEOUT, "it is a dead letter", async || {
            consumer.deliver_parked().await.unwrap();
            let dead = inbox.dead_letters().await;
            if dead.is_empty() { Err((instruction, inbox.parked(id).await)) } else { Ok(()) }
        })
        .await;
        assert_eq!(inbox.effects(id).await, [0; 0]);
    }
}

#[tokio::test]
async fn an_event_that_needs_another_database_waits_for_it_and_delays_no_other() {
    let inbox = Inbox::new().await;
    let consumer = inbox.consumer_with(|config| config.max_attempts = 1);
    let id = Uuid::now_v7();
    let batch = [message(id, 1, "query_unavailable_database"), message(Uuid::now_v7(), 1, "apply")];
    assert_eq!(consumer.deliver(&batch).await.unwrap(), [Parked, Applied]);
    for _ in 0..3 {
        sqlx::query("UPDATE parked_events SET next_attempt_at = now()").execute(&inbox.db).await.unwrap();
        assert_eq!(consumer.deliver_parked().await.unwrap(), 1);
    }
    assert_eq!(inbox.parked(id).await, [(1, "retry".to_owned(), 0)]);
}

#[tokio::test]
async fn a_poison_event_becomes_a_dead_letter_and_delays_no_other() {
    for instruction in ["fail_to_apply", "fail_to_call", "panic"] {
        let inbox = Inbox::new().await;
        let consumer = inbox.consumer_with(|config| config.max_attempts = 3);
        let [before, poison, after] = [(); 3].map(|()| Uuid::now_v7());
        let poisoned = message(poison, 1, instruction);
        let batch =
            [message(before, 1, "apply"), poisoned.clone(), message(after, 1, "apply"), message(poison, 2, "apply")];
        assert_eq!(consumer.deliver(&batch).await.unwrap(), [Applied, Parked, Applied, Parked]);
        assert_eq!(inbox.parked(poison).await[0], (1, "retry".to_owned(), 1));
        // A redelivery does not hurry it.
        let calls = || inbox.handler.calls.load(Ordering::SeqCst);
        let calls_before = calls();
        assert_eq!(consumer.deliver(std::slice::from_ref(&poisoned)).await.unwrap(), [Parked]);
        assert_eq!(calls(), calls_before);
        assert_eq!(inbox.parked(poison).await[0], (1, "retry".to_owned(), 1));

        retry_until_dead(&inbox, &consumer).await;
        let [(reason, 3)] = &inbox.dead_letters().await[..] else { panic!("one dead letter after three attempts") };
        let cause =
            if instruction == "panic" { "the handler panicked: told to panic" } else { "the instruction says: fail" };
        assert_eq!(*reason, format!("failed 3 times: {cause}"));
        assert_eq!(inbox.effects(before).await, [1]);
        assert_eq!(inbox.effects(after).await, [1]);
        assert_eq!(inbox.effects(poison).await, [0; 0]);
        assert_eq!(inbox.parked(poison).await, [(2, "gap".to_owned(), 0)], "its follower waits");
        assert_eq!(consumer.deliver(&[poisoned]).await.unwrap(), [Dead]);
    }
}

#[tokio::test]
#[ignore = "long drill: large volumes"]
async fn more_poison_than_a_batch_holds_does_not_stop_the_good_ones() {
    let outbox = TestOutbox::new().await;
    let inbox = Inbox::subscribed_to(&outbox).await;
    let poison: Vec<Uuid> = (0..100).map(|_| Uuid::now_v7()).collect();
    let good: Vec<Uuid> = (0..20).map(|_| Uuid::now_v7()).collect();
    // The second of each good aggregate waits among the poison for its first.
    let early: Vec<WireMessage> = good.iter().map(|id| message(*id, 2, "apply")).collect();
    assert_eq!(inbox.consumer().deliver(&early).await.unwrap(), [Parked; 20]);
    for (id, instruction) in poison.iter().map(|id| (id, "fail_to_apply")).chain(good.iter().map(|id| (id, "apply"))) {
        outbox.append_payload(*id, 1, json!(instruction)).await;
    }
    drain(&outbox.relay()).await;

    // A poison event without a limit of attempts is due again and again.
    let settings = |config: &mut ConsumerConfig| {
        config.prefetch = 8;
        config.max_attempts = 1_000_000;
    };
    let running = inbox.run(settings).await;
    eventually(WAIT_TIMEOUT, "all good ones took effect", async || {
        let effects = join_all(good.iter().map(|id| inbox.effects(*id))).await.concat();
        if effects == [1, 2].repeat(20) { Ok(()) } else { Err(effects) }
    })
    .await;
    // Aggregates have no order, so some poison events may come after the good ones.
    eventually(WAIT_TIMEOUT, "all poison events are parked", async || {
        sqlx::query("SELECT FROM parked_events HAVING count(*) = 100").fetch_one(&inbox.db).await
    })
    .await;
    running.stop().await;
    assert_eq!(inbox.dead_letters().await, []);

    let consumer = inbox.consumer_with(|config| {
        config.prefetch = 8;
        config.max_attempts = 2;
    });
    // Expire the leases of the stopped instance.
    sqlx::query("UPDATE parked_events SET next_attempt_at = now()").execute(&inbox.db).await.unwrap();
    eventually(WAIT_TIMEOUT, "all poison is dead", async || {
        consumer.deliver_parked().await.unwrap();
        match inbox.dead_letters().await.len() {
            100 => Ok(()),
            dead => Err(dead),
        }
    })
    .await;
}

#[tokio::test]
async fn no_message_content_keeps_other_messages_from_being_stored() {
    let inbox = Inbox::new().await;
    let consumer = inbox.consumer();
    let other = |sequence| message(Uuid::now_v7(), sequence, "apply");
    // Too long for an index, and nothing that could be compressed.
    let long: String = std::iter::repeat_with(fastrand::alphanumeric).take(20_000).collect();
    let nuls = format!("{:?}", "\0");
    let mut messages = vec![
        WireMessage { payload: r#""\u0000""#.into(), ..other(1) },
        WireMessage { payload: nuls.into(), ..other(1) },
        WireMessage { payload: "[".repeat(100_000).into(), ..other(1) },
        WireMessage { subject: long.clone(), ..other(1) },
        other(i64::MAX),
    ];
    for (name, value) in other(1).headers {
        for odd in ["", "%00", "%ff", "\u{fffd}", " ", "\"", "'; --", "0", "-1", "9223372036854775807", "1e400", &long]
        {
            messages.push(with_header(other(1), &name, Some(odd)));
            messages.push(with_header(other(2), &name, Some(odd)));
        }
        messages.push(with_header(other(1), &name, Some(&format!("{value}%00"))));
    }
    for message in messages {
        let other = Uuid::now_v7();
        let batch = [message.clone(), self::message(other, 1, "apply"), self::message(other, 3, "apply")];
        for _ in 0..2 {
            consumer.deliver(&batch).await.unwrap_or_else(|error| panic!("{error:?}: {message:?}"));
        }
        assert_eq!(inbox.effects(other).await, [1]);
    }
    while consumer.deliver_parked().await.unwrap() > 0 {}
}

#[tokio::test]
async fn a_rejected_event_is_a_dead_letter_at_once() {
    let inbox = Inbox::new().await;
    let consumer = inbox.consumer();
    let other = Uuid::now_v7();
    let batch = [
        message(Uuid::now_v7(), 1, "reject_when_applied"),
        message(other, 1, "apply"),
        message(Uuid::now_v7(), 1, "reject_when_called"),
    ];
    assert_eq!(consumer.deliver(&batch).await.unwrap(), [Dead, Applied, Dead]);
    assert_eq!(inbox.effects(other).await, [1]);
    let mut reasons: Vec<String> = inbox.dead_letters().await.into_iter().map(|(reason, _)| reason).collect();
    reasons.sort();
    assert_eq!(reasons, ["rejected by the call", "rejected by the handler"]);
}

#[tokio::test]
async fn an_outage_of_the_handler_costs_no_event_an_attempt() {
    let inbox = Inbox::new().await;
    let consumer = inbox.consumer_with(|config| config.max_attempts = 2);
    let aggregates: Vec<Uuid> = (0..5).map(|_| Uuid::now_v7()).collect();
    let batch: Vec<WireMessage> = aggregates.iter().map(|id| message(*id, 1, "apply")).collect();
    inbox.handler.is_dependency_down.store(true, Ordering::SeqCst);
    assert_eq!(consumer.deliver(&batch).await.unwrap(), [Parked; 5]);
    eventually(WAIT_TIMEOUT, "everything was tried far more often than the budget allows", async || {
        consumer.deliver_parked().await.unwrap();
        match inbox.handler.calls.load(Ordering::SeqCst) {
            tries if tries > 50 => Ok(()),
            tries => Err(tries),
        }
    })
    .await;
    assert_eq!(inbox.parked(aggregates[0]).await, [(1, "retry".to_owned(), 0)]);
    inbox.handler.is_dependency_down.store(false, Ordering::SeqCst);
    eventually(WAIT_TIMEOUT, "all took effect", async || {
        consumer.deliver_parked().await.unwrap();
        let effects = join_all(aggregates.iter().map(|id| inbox.effects(*id))).await.concat();
        if effects == [1; 5] { Ok(()) } else { Err(effects) }
    })
    .await;
    assert_eq!(inbox.dead_letters().await, []);
}

#[tokio::test]
async fn an_effect_the_database_refuses_to_all_costs_no_attempt() {
    let inbox = Inbox::new().await;
    let consumer = inbox.consumer_with(|config| config.max_attempts = 1);
    let aggregates: Vec<Uuid> = (0..5).map(|_| Uuid::now_v7()).collect();
    let batch: Vec<WireMessage> = aggregates.iter().map(|id| message(*id, 1, "apply")).collect();
    let refuse = |code| {
        format!(
            "CREATE OR REPLACE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS $$
                 BEGIN RAISE EXCEPTION 'refused' USING ERRCODE = '{code}'; END $$;
             CREATE OR REPLACE TRIGGER refuse BEFORE INSERT ON effects FOR EACH ROW EXECUTE FUNCTION refuse()"
        )
    };
    let run = async |sql: String| sqlx::raw_sql(sqlx::AssertSqlSafe(sql)).execute(&inbox.db).await.unwrap();
    // A missing table, a missing privilege, a lock timeout, a full disk.
    for code in ["42P01", "42501", "55P03", "53100"] {
        run(refuse(code)).await;
        assert_eq!(consumer.deliver(&batch).await.unwrap(), [Parked; 5]);
        sqlx::query("UPDATE parked_events SET next_attempt_at = now()").execute(&inbox.db).await.unwrap();
        assert_eq!(consumer.deliver_parked().await.unwrap(), 5);
        assert_eq!(inbox.dead_letters().await, [], "{code}");
    }
    run("DROP TRIGGER refuse ON effects".into()).await;
    for id in aggregates {
        retry_until_applied(&inbox, &consumer, id, &[1]).await;
    }

    run(refuse("ZZ999")).await;
    assert_eq!(
        consumer.deliver(&[message(Uuid::now_v7(), 1, "apply")]).await.unwrap(),
        [Dead],
        "an unknown error counts"
    );
}

#[tokio::test]
async fn an_event_that_fails_slowly_delays_no_other_for_ever() {
    let inbox = Inbox::new().await;
    let consumer = inbox.consumer();
    let [locked, free] = [(); 2].map(|()| Uuid::now_v7());
    // As an abandoned session would: only this event waits for the lock, and then fails.
    sqlx::raw_sql("CREATE TABLE held (aggregate_id uuid PRIMARY KEY);
         CREATE FUNCTION wait() RETURNS trigger LANGUAGE plpgsql AS $$
             BEGIN SET LOCAL lock_timeout = '200ms'; PERFORM FROM held WHERE aggregate_id = NEW.aggregate_id FOR UPDATE; RETURN NEW; END $$;
         CREATE TRIGGER wait BEFORE INSERT ON effects FOR EACH ROW EXECUTE FUNCTION wait()")
        .execute(&inbox.db)
        .await
        .unwrap();
    sqlx::query("INSERT INTO held VALUES ($1)").bind(locked).execute(&inbox.db).await.unwrap();
    let mut holder = inbox.db.begin().await.unwrap();
    sqlx::query("SELECT FROM held FOR UPDATE").execute(&mut *holder).await.unwrap();
    let batch = [message(locked, 1, "apply"), message(free, 1, "apply")];
    assert_eq!(consumer.deliver(&batch).await.unwrap(), [Parked, Applied]);
    holder.rollback().await.unwrap();
    retry_until_applied(&inbox, &consumer, locked, &[1]).await;
}

#[tokio::test]
async fn a_database_outage_costs_no_message_an_attempt() {
    let postgres = Postgres::start().await.unwrap();
    let inbox = Inbox::on(&postgres).await;
    let consumer = inbox.consumer_with(|config| config.max_attempts = 1);
    let id = Uuid::now_v7();
    postgres.kill().await.unwrap();
    for _ in 0..3 {
        consumer.deliver(&[message(id, 1, "apply")]).await.unwrap_err();
    }
    postgres.restart().await.unwrap();
    eventually(WAIT_TIMEOUT, "it took effect", async || match consumer.deliver(&[message(id, 1, "apply")]).await {
        Ok(_) => Ok(()),
        Err(error) => Err(error.to_string()),
    })
    .await;
    assert_eq!(inbox.effects(id).await, [1]);
    assert_eq!((inbox.dead_letters().await, inbox.parked(id).await), (vec![], vec![]));
}

/// Publishes the events of many aggregates, and runs instances until all took effect.
async fn consume_with_three_instances(shuffled_and_doubled: bool) {
    const LENGTH: i64 = 12;
    let outbox = TestOutbox::new().await;
    let inbox = Inbox::subscribed_to(&outbox).await;
    let aggregates: Vec<Uuid> = (0..50).map(|_| Uuid::now_v7()).collect();
    if shuffled_and_doubled {
        let mut messages: Vec<WireMessage> = Vec::new();
        for id in &aggregates {
            messages.extend((1..=LENGTH).map(|sequence| message(*id, sequence, "apply")));
        }
        messages.extend(messages.clone());
        fastrand::shuffle(&mut messages);
        for message in messages {
            let mut headers = async_nats::HeaderMap::new();
            for (name, value) in message.headers.iter().filter(|(name, _)| *name != MESSAGE_ID) {
                headers.insert(name.as_str(), value.as_str());
            }
            let subject = format!("{}.ThingHappened", outbox.name.subject_prefix);
            outbox.jetstream.publish_with_headers(subject, headers, message.payload).await.unwrap().await.unwrap();
        }
    } else {
        for sequence in 1..=LENGTH {
            join_all(aggregates.iter().map(|id| outbox.append_payload(*id, sequence, json!("apply")))).await;
        }
        drain(&outbox.relay()).await;
    }

    let instances = join_all((0..3).map(|_| inbox.run(|config| config.prefetch = 16))).await;
    eventually(WAIT_TIMEOUT * 2, "all took effect", async || {
        let count: i64 = sqlx::query_scalar("SELECT count(*) FROM effects").fetch_one(&inbox.db).await.unwrap();
        if count >= LENGTH * aggregates.len() as i64 { Ok(()) } else { Err(count) }
    })
    .await;
    let mut durable: PullConsumer =
        outbox.jetstream.get_consumer_from_stream("test-service", &*outbox.name.name).await.unwrap();
    eventually(WAIT_TIMEOUT, "all is acknowledged", async || {
        let info = durable.info().await.unwrap();
        if info.num_pending + info.num_ack_pending as u64 == 0 { Ok(()) } else { Err(info.num_ack_pending) }
    })
    .await;
    join_all(instances.into_iter().map(Running::stop)).await;

    for id in aggregates {
        assert_eq!(inbox.effects(id).await, (1..=LENGTH).collect::<Vec<_>>());
        assert_eq!(inbox.parked(id).await, []);
    }
    assert_eq!(inbox.dead_letters().await, []);
}

#[tokio::test]
async fn three_instances_apply_every_event_once_and_in_order() {
    consume_with_three_instances(false).await;
}

#[tokio::test]
async fn three_instances_reorder_and_deduplicate_a_shuffled_stream() {
    consume_with_three_instances(true).await;
}

#[tokio::test]
async fn a_deleted_durable_consumer_is_recreated_without_a_second_effect() {
    let outbox = TestOutbox::new().await;
    let inbox = Inbox::subscribed_to(&outbox).await;
    let id = Uuid::now_v7();
    let running = inbox.run(|_| ()).await;
    let mut expected = Vec::new();
    for sequence in 1..=3 {
        outbox.append_payload(id, sequence, json!("apply")).await;
        drain(&outbox.relay()).await;
        expected.push(sequence);
        inbox.await_effects_of(id, &expected).await;
        outbox.jetstream.delete_consumer_from_stream("test-service", &*outbox.name.name).await.unwrap();
    }
    running.stop().await;
}

#[tokio::test]
async fn a_consumer_replays_events_that_a_restore_lost() {
    let outbox = TestOutbox::new().await;
    let inbox = Inbox::subscribed_to(&outbox).await;
    let id = Uuid::now_v7();
    for sequence in 1..=5 {
        outbox.append_payload(id, sequence, json!("apply")).await;
    }
    drain(&outbox.relay()).await;
    // The durable consumer is at the end of the stream each time, and delivers nothing a second time by itself.
    for _ in 0..2 {
        let running = inbox.run(|_| ()).await;
        eventually(WAIT_TIMEOUT, "all took effect, and no loss is open", async || {
            // The effects first, because no loss is open before the repair either.
            let effects = inbox.effects(id).await;
            let open = "SELECT count(*) FROM data_loss_incidents WHERE resolved_at IS NULL";
            let open: i64 = sqlx::query_scalar(open).fetch_one(&inbox.db).await.unwrap();
            if effects == [1, 2, 3, 4, 5] && open == 0 { Ok(()) } else { Err((effects, open)) }
        })
        .await;
        running.stop().await;
        for table in ["effects", "processed_events", "inbox_sequences", "stream_checkpoints"] {
            sqlx::query(sqlx::AssertSqlSafe(format!("DELETE FROM {table}"))).execute(&inbox.db).await.unwrap();
        }
    }
    let incidents = "SELECT kind, events, resolved_at IS NOT NULL FROM data_loss_incidents";
    let incidents: Vec<(String, i64, bool)> = sqlx::query_as(incidents).fetch_all(&inbox.db).await.unwrap();
    assert_eq!(incidents, [("inbox_rolled_back".to_owned(), 5, true)]);
}

/// The inbox is restored between the call and the commit.
#[tokio::test]
async fn an_event_whose_predecessor_is_lost_meanwhile_waits_for_it() {
    let inbox = Inbox::new().await;
    let consumer = inbox.consumer();
    let id = Uuid::now_v7();
    let first = message(id, 1, "apply");
    let second = message(id, 2, "call_slowly");
    consumer.deliver(std::slice::from_ref(&first)).await.unwrap();
    let restore = async {
        eventually(WAIT_TIMEOUT, "the second event is in its call", async || {
            if inbox.handler.calls.load(Ordering::SeqCst) == 2 { Ok(()) } else { Err("not yet") }
        })
        .await;
        for table in ["effects", "processed_events", "inbox_sequences"] {
            sqlx::query(sqlx::AssertSqlSafe(format!("DELETE FROM {table}"))).execute(&inbox.db).await.unwrap();
        }
    };
    let (delivered, ()) = tokio::join!(consumer.deliver(std::slice::from_ref(&second)), restore);
    assert_eq!((delivered.unwrap(), inbox.effects(id).await), (vec![Parked], vec![]));
    assert_eq!(consumer.deliver(&[first]).await.unwrap(), [Applied]);
    retry_until_applied(&inbox, &consumer, id, &[1, 2]).await;
}

#[tokio::test]
async fn long_work_extends_its_ack_deadline() {
    let outbox = TestOutbox::new().await;
    let inbox = Inbox::subscribed_to(&outbox).await;
    let id = Uuid::now_v7();
    outbox.append_payload(id, 1, json!("call_slowly")).await;
    drain(&outbox.relay()).await;
    let instances = join_all((0..2).map(|_| inbox.run(|config| config.ack_wait = Duration::from_secs(3)))).await;
    inbox.await_effects_of(id, &[1]).await;
    join_all(instances.into_iter().map(Running::stop)).await;
    assert_eq!(inbox.handler.calls.load(Ordering::SeqCst), 1, "it was not delivered to the other instance");
}

#[tokio::test]
async fn a_stopped_consumer_finishes_its_calls_and_releases_the_rest() {
    let outbox = TestOutbox::new().await;
    let mut inbox = Inbox::subscribed_to(&outbox).await;
    inbox.limits = CallLimits::new(WAIT_TIMEOUT, 4);
    // Four slow calls, and messages that wait for their permits.
    for n in 0..20 {
        outbox.append_payload(Uuid::now_v7(), 1, json!(if n < 4 { "call_slowly" } else { "apply" })).await;
        drain(&outbox.relay()).await;
    }
    let settings = |config: &mut ConsumerConfig| {
        config.prefetch = 10;
        config.ack_wait = Duration::from_hours(1);
    };
    let running = inbox.run(settings).await;
    eventually(WAIT_TIMEOUT, "messages wait behind the batches", async || {
        let durable = outbox.jetstream.get_consumer_from_stream("test-service", &outbox.name.name).await;
        let mut durable: PullConsumer = durable.map_err(|error| error.to_string())?;
        match durable.info().await.unwrap().num_ack_pending {
            8.. => Ok(()),
            fetched => Err(format!("{fetched} are fetched")),
        }
    })
    .await;
    running.stop().await;

    // With an ack wait of an hour, another instance gets only what was released.
    let running = inbox.run(settings).await;
    test_support::await_rows(&inbox.db, "SELECT count(*) FROM effects", &["20"]).await;
    running.stop().await;
}

/// An administrator's transaction, or a session whose client is gone, may hold a row for minutes.
#[tokio::test]
async fn a_locked_inbox_row_delays_only_its_own_aggregate() {
    let outbox = TestOutbox::new().await;
    let mut inbox = Inbox::subscribed_to(&outbox).await;
    let options = replication(&inbox.db).options([("lock_timeout", "200ms")]);
    let holder = std::mem::replace(&mut inbox.db, PgPoolOptions::new().connect_with(options).await.unwrap());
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
    let lock = sqlx::query("SELECT FROM inbox_sequences WHERE aggregate_id = $1::text FOR UPDATE").bind(held);
    lock.execute(&mut *tx).await.unwrap();
    append_both(2).await;
    inbox.await_effects_of(free, &[1, 2]).await;
    assert_eq!(inbox.effects(held).await, [1]);
    tx.rollback().await.unwrap();
    inbox.await_effects_of(held, &[1, 2]).await;
    running.stop().await;
}

#[tokio::test]
async fn a_slow_call_does_not_delay_another_aggregate() {
    let outbox = TestOutbox::new().await;
    let inbox = Inbox::subscribed_to(&outbox).await;
    let [slow, quick] = [(); 2].map(|()| Uuid::now_v7());
    let running = inbox.run(|_| ()).await;
    outbox.append_payload(slow, 1, json!("call_until_released")).await;
    drain(&outbox.relay()).await;
    eventually(WAIT_TIMEOUT, "the slow one has started_at", async || {
        match inbox.handler.calls.load(Ordering::SeqCst) {
            1 => Ok(()),
            count => Err(count),
        }
    })
    .await;
    outbox.append_payload(quick, 1, json!("apply")).await;
    drain(&outbox.relay()).await;
    inbox.await_effects_of(quick, &[1]).await;
    assert_eq!(inbox.effects(slow).await, [0; 0], "the slow one is still in its call");
    inbox.handler.released.notify_one();
    running.stop().await;
    assert_eq!(inbox.effects(slow).await, [1]);
}

#[tokio::test]
async fn calls_that_never_return_time_out_and_are_retried() {
    let mut inbox = Inbox::new().await;
    inbox.limits = CallLimits::new(Duration::from_millis(200), 2);
    let consumer = inbox.consumer_with(|config| config.max_attempts = 1);
    let [one, two, other] = [(); 3].map(|()| Uuid::now_v7());
    let batch =
        [message(one, 1, "call_until_released"), message(two, 1, "call_until_released"), message(other, 1, "apply")];
    assert_eq!(consumer.deliver(&batch).await.unwrap(), [Parked, Parked, Applied]);
    eventually(WAIT_TIMEOUT, "both retries succeed", async || {
        inbox.handler.released.notify_one();
        consumer.deliver_parked().await.unwrap();
        let effects = [inbox.effects(one).await, inbox.effects(two).await];
        if effects == [[1], [1]] { Ok(()) } else { Err(effects) }
    })
    .await;
}

#[tokio::test]
async fn the_backlog_of_a_stuck_aggregate_does_not_fill_the_prefetch_window() {
    let outbox = TestOutbox::new().await;
    let inbox = Inbox::subscribed_to(&outbox).await;
    let [stuck, other] = [Uuid::now_v7(), Uuid::now_v7()];
    for sequence in 1..=30 {
        outbox
            .append_payload(stuck, sequence, json!(if sequence == 1 { "call_until_released" } else { "apply" }))
            .await;
    }
    drain(&outbox.relay()).await;
    outbox.append_payload(other, 1, json!("apply")).await;
    drain(&outbox.relay()).await;

    let running = inbox.run(|config| config.prefetch = 5).await;
    eventually(WAIT_TIMEOUT, "the other aggregate takes effect", async || inbox.effects(other).await.pop().ok_or(()))
        .await;
    inbox.handler.released.notify_one();
    eventually(WAIT_TIMEOUT, "the backlog follows in order", async || {
        let effects = inbox.effects(stuck).await;
        if effects.iter().copied().eq(1..=30) { Ok(()) } else { Err(effects) }
    })
    .await;
    running.stop().await;
}

#[derive(serde::Serialize, serde::Deserialize)]
struct Updated<const IS_STOCK: bool>;

impl<const IS_STOCK: bool> DomainEvent for Updated<IS_STOCK> {
    const AGGREGATE: &'static str = if IS_STOCK { "stock" } else { "product" };
    const TYPE: &'static str = "Updated";
}

impl<const IS_STOCK: bool> outbox_core::Handler<Updated<IS_STOCK>> for Recorder {
    async fn handle(&self, tx: &mut Transaction, event: &Received<Updated<IS_STOCK>>) -> Result<(), HandlerError> {
        let event = Received { envelope: event.envelope.clone(), data: Instruction::Apply };
        ExternalHandler::handle(self, tx, &event, &()).await
    }
}

#[tokio::test]
async fn a_handler_gets_no_event_of_another_aggregate_type() {
    let inbox = Inbox::new().await;
    let message = with_header(message(Uuid::now_v7(), 1, "apply"), "ce-aggregatetype", Some("quote"));
    inbox.consumer().deliver(&[message]).await.unwrap();
    assert_eq!(inbox.dead_letters().await, [("ThingHappened has no handler for the aggregate type quote".into(), 1)]);
}

#[tokio::test]
async fn aggregates_of_two_types_may_share_a_key() {
    let inbox = Inbox::new().await;
    let key = Uuid::now_v7();
    let handlers = Handlers::new().on::<Updated<false>>(Recorder::default()).on::<Updated<true>>(Recorder::default());
    let consumer = outbox_core::testing::TestInbox::new(inbox.db.clone(), handlers).await.unwrap();
    assert_eq!(consumer.deliver(key, 1, &Updated::<false>).await.unwrap(), Applied);
    assert_eq!(consumer.deliver(key, 2, &Updated::<false>).await.unwrap(), Applied);
    assert_eq!(consumer.deliver(key, 1, &Updated::<true>).await.unwrap(), Applied);
    assert_eq!(inbox.effects(key).await, [1, 2, 1]);
}

#[tokio::test]
async fn retries_that_hang_leave_room_for_new_events() {
    let inbox = Inbox { limits: CallLimits::new(Duration::from_hours(1), 2), ..Inbox::new().await };
    let hanging = [(); 3].map(|()| message(Uuid::now_v7(), 1, "call_until_released"));
    inbox.handler.is_dependency_down.store(true, Ordering::SeqCst);
    assert_eq!(inbox.consumer().deliver(&hanging).await.unwrap(), [Parked; 3]);
    inbox.handler.is_dependency_down.store(false, Ordering::SeqCst);
    sqlx::query("UPDATE parked_events SET next_attempt_at = now()").execute(&inbox.db).await.unwrap();

    let consumer = inbox.consumer();
    let new_event = async {
        eventually(WAIT_TIMEOUT, "a retry hangs", async || {
            (inbox.handler.calls.load(Ordering::SeqCst) > 3).then_some(()).ok_or(())
        })
        .await;
        tokio::time::timeout(WAIT_TIMEOUT, consumer.deliver(&[message(Uuid::now_v7(), 1, "apply")])).await
    };
    tokio::select! {
        _ = consumer.deliver_parked() => panic!("the retries hang"),
        outcomes = new_event => assert_eq!(outcomes.unwrap().unwrap(), [Applied]),
    }
}

#[tokio::test]
async fn a_handler_is_healthy_again_when_another_instance_has_finished_its_event() {
    use outbox_core::internal::{Check, InboxCheck, database_epoch};

    let producer = TestOutbox::new().await;
    let key = Uuid::now_v7();
    let inbox = Inbox::subscribed_to(&producer).await;
    let broker = producer.stream().broker().clone();
    let running = inbox.run(|_| ()).await;
    eventually(WAIT_TIMEOUT, "the durable exists", async || inbox.subscription.lag(&broker).await).await;
    running.stop().await;

    let health = outbox_core::telemetry::Health::default();
    let outbox = outbox_core::Outbox::new(inbox.db.clone()).with_telemetry(health.clone(), Default::default());
    let consumer = Consumer::new(outbox.clone(), inbox.subscription.clone(), inbox.handlers(), quick(|_| ())).unwrap();
    inbox.handler.is_dependency_down.store(true, Ordering::SeqCst);
    consumer.deliver(&[message(key, 1, "apply")]).await.unwrap();
    let mut check = InboxCheck::new(outbox, broker, consumer);
    let epoch = database_epoch(&inbox.db).await.unwrap();
    let component = format!("ThingHappened handler of consumer test-service of {}", producer.name.name);
    check.run_once(&epoch).await.unwrap();
    assert!(health.is_failing(&component));

    inbox.handler.is_dependency_down.store(false, Ordering::SeqCst);
    retry_until_applied(&inbox, &inbox.consumer(), key, &[1]).await;
    check.run_once(&epoch).await.unwrap();
    assert!(!health.is_failing(&component));
}
