//! What an application's plain subscriber gets, above all the ids in a handler's log lines. A process
//! has only one global subscriber, so these tests need a program of their own.

#![allow(clippy::unwrap_used)] // test helpers may panic

use std::io::{self, Write};
use std::sync::Mutex;

use outbox_core::config::ConsumerConfig;
use outbox_core::consumer::Consumer;
use outbox_core::testing::envelope;
use outbox_core::{
    DomainEvent, Envelope, EventContext, Handler, HandlerError, Handlers, Outbox, Received,
    Runtime, RuntimeConfig, StreamSpec, Subscription, Transaction,
};
use serde::{Deserialize, Serialize};
use sqlx::PgPool;
use test_support::malformed::{self, RawMessage};
use test_support::things::{TestOutbox, WAIT_TIMEOUT, database, drain, run, send_bursts_until};
use test_support::{Nats, Postgres, await_rows, eventually, new_database};
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

static LOG: Mutex<Vec<u8>> = Mutex::new(Vec::new());

struct LogWriter;

impl Write for LogWriter {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        LOG.lock().unwrap().write(line)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn capture_log() {
    // Only the first test installs the subscriber.
    let _ = tracing_subscriber::fmt()
        .with_env_filter("info,outbox_core::consumer=debug")
        .with_writer(|| LogWriter)
        .with_ansi(false)
        .without_time()
        .try_init();
}

fn captured_log() -> String {
    String::from_utf8(LOG.lock().unwrap().clone()).unwrap()
}

/// Asserts that each line with this message is within exactly these spans.
fn assert_logged(spans: &str, message: &str) {
    let log = captured_log();
    assert!(log.contains(message), "{message} is not in\n{log}");
    for line in log.lines().filter(|line| line.contains(message)) {
        assert_eq!(line, format!(" INFO {spans}log_ids: {message}"));
    }
}

#[tokio::test]
async fn the_log_names_a_message_that_breaks_the_connection() {
    capture_log();
    let nats = Nats::shared().await.unwrap();
    let fixture = TestOutbox::on(nats).await;
    let outbox = Outbox::new(fixture.db.clone());
    let broker = fixture.stream().broker().clone();
    let subscription = Subscription::new(fixture.name.clone(), "latin");
    let runtime = Runtime::new(outbox, broker, RuntimeConfig::default())
        .with_consumer(subscription, Handlers::new().ignoring_others());
    let stop = CancellationToken::new();
    let running = tokio::spawn(runtime.run(stop.clone()));
    let subject = format!("{}.ThingHappened", fixture.name.subject_prefix);
    let latin_1 = RawMessage {
        subject: subject.clone().into(),
        headers: b"NATS/1.0\r\nAuthor: M\xfcller\r\n\r\n".into(),
        payload: b"{}".into(),
    };

    malformed::publish(nats, &[latin_1]).await;
    fixture.append(Uuid::now_v7(), 1).await;
    drain(&fixture.relay()).await;

    await_rows(&fixture.db, "SELECT count(*) FROM processed_events", &["1"]).await;
    await_rows(
        &fixture.db,
        "SELECT stream_sequence FROM dead_letters",
        &["1"],
    )
    .await;
    let facts = format!(
        r#"stream_sequence=1 subject="{subject}" consumer="latin" defect="a header is not UTF-8""#
    );
    let log = captured_log();
    assert!(log.contains(&facts), "{log}");
    stop.cancel();
    running.await.unwrap().unwrap();
}

fn assert_own_ids(events: &[Envelope]) {
    for event in events {
        let spans = format!(
            "process{{correlation_id={:?} event_id={} aggregate_id={:?}}}:handle: ",
            event.context.correlation_id, event.id, event.aggregate.key
        );
        assert_logged(&spans, &format!("handling {}", event.id));
    }
}

#[derive(Serialize, Deserialize)]
struct NoteEdited;

impl DomainEvent for NoteEdited {
    const AGGREGATE: &'static str = "note";
    const TYPE: &'static str = "NoteEdited";
}

/// An event with a correlation id of its own.
fn edit(note: &str, sequence: i64) -> Envelope {
    let mut event = envelope(note, sequence, &NoteEdited).unwrap();
    event.context = EventContext::new(format!("request-{note}-{sequence}"));
    event
}

struct OneByOne;

impl Handler<NoteEdited> for OneByOne {
    #[tracing::instrument(skip_all)]
    async fn handle(
        &self,
        _: &mut Transaction,
        event: &Received<NoteEdited>,
    ) -> Result<(), HandlerError> {
        tracing::info!("handling {}", event.envelope.id);
        Ok(())
    }
}

struct AllAtOnce;

impl Handler<NoteEdited> for AllAtOnce {
    async fn handle(
        &self,
        _: &mut Transaction,
        _: &Received<NoteEdited>,
    ) -> Result<(), HandlerError> {
        Ok(())
    }

    async fn handle_batch(
        &self,
        _: &mut Transaction,
        _: &[&Received<NoteEdited>],
    ) -> Result<(), HandlerError> {
        tracing::info!("handling a batch");
        Ok(())
    }
}

struct Application {
    db: PgPool,
    consumer: Consumer,
}

impl Application {
    async fn sharing(handler: impl Handler<NoteEdited>) -> Self {
        Self::start(
            Handlers::new()
                .on(handler)
                .ignoring(&[])
                .with_shared_transactions(),
        )
        .await
    }

    async fn start(handlers: Handlers) -> Self {
        capture_log();
        let db = database(Postgres::shared().await.unwrap()).await;
        let stream = StreamSpec {
            name: "TEST".into(),
            subject_prefix: "test".into(),
            source: "/test".into(),
        };
        let consumer = Consumer::new(
            Outbox::new(db.clone()),
            Subscription::new(stream, "test"),
            handlers,
            ConsumerConfig::default(),
        )
        .unwrap();
        Self { db, consumer }
    }

    /// Delivers again after an error, as the broker would. On a slow disk, one transaction can time
    /// out while it waits for another to extend a table.
    async fn deliver(&self, events: &[Envelope]) {
        let messages = events.iter().map(|event| event.to_message("test").unwrap());
        let messages = Vec::from_iter(messages);
        eventually(WAIT_TIMEOUT, "the events are delivered", async || {
            self.consumer.deliver(&messages).await
        })
        .await;
    }

    /// Lets `deliver` send bursts of 30 events until some events have shared a transaction. Returns
    /// all events, once they have taken effect.
    async fn apply_together(
        &self,
        event: impl Fn(i64) -> Envelope,
        deliver: impl AsyncFn(&Self, &[Envelope]),
    ) -> Vec<Envelope> {
        let mut all = Vec::new();
        send_bursts_until("events share a transaction", 30, async |numbers| {
            let total = *numbers.end();
            let events = Vec::from_iter(numbers.map(&event));
            deliver(self, &events).await;
            all.extend(events);
            self.await_applied(total).await < total
        })
        .await;
        all
    }

    /// Waits until this many events have taken effect, and returns the number of their transactions.
    async fn await_applied(&self, count: i64) -> i64 {
        eventually(WAIT_TIMEOUT, "all events are applied", async || {
            self.consumer.deliver_parked().await?;
            let sql = "SELECT count(*), count(DISTINCT xmin::text) FROM processed_events";
            let (applied, transactions): (i64, i64) =
                sqlx::query_as(sql).fetch_one(&self.db).await.unwrap();
            anyhow::ensure!(applied == count, "{applied} are applied");
            Ok(transactions)
        })
        .await
    }
}

#[tokio::test]
async fn events_in_their_own_transactions_log_their_own_ids() {
    let application = Application::start(Handlers::new().on(OneByOne).ignoring(&[])).await;
    let events = Vec::from_iter((0..30).map(|note| edit(&format!("own{note}"), 1)));
    application.deliver(&events).await;
    application.await_applied(30).await;
    assert_own_ids(&events);
}

#[tokio::test]
async fn events_in_a_shared_transaction_log_their_own_ids() {
    let application = Application::sharing(OneByOne).await;
    let event = |note| edit(&format!("shared{note}"), 1);
    let events = application
        .apply_together(event, Application::deliver)
        .await;
    assert_own_ids(&events);
}

#[tokio::test]
async fn events_in_an_aggregate_batch_log_their_own_ids() {
    let application = Application::sharing(OneByOne).await;
    let event = |sequence| edit("busy", sequence);
    let events = application
        .apply_together(event, Application::deliver)
        .await;
    assert_own_ids(&events);
}

#[tokio::test]
async fn events_that_were_parked_behind_a_gap_log_their_own_ids() {
    let application = Application::sharing(OneByOne).await;
    let event = |sequence| edit("gap", sequence);
    let first_comes_last = async |application: &Application, events: &[Envelope]| {
        application.deliver(&events[1..]).await;
        application.deliver(&events[..1]).await;
    };
    let events = application.apply_together(event, first_comes_last).await;
    assert_own_ids(&events);
}

#[tokio::test]
async fn a_function_for_several_events_logs_the_ids_of_none() {
    let application = Application::sharing(AllAtOnce).await;
    let event = |note| edit(&format!("batch{note}"), 1);
    application
        .apply_together(event, Application::deliver)
        .await;
    assert_logged("", "handling a batch");
}

const PRIVATE_TEXT: &str = "for your eyes only";

struct InsertPrivateText;

impl Handler<NoteEdited> for InsertPrivateText {
    async fn handle(
        &self,
        tx: &mut Transaction,
        _: &Received<NoteEdited>,
    ) -> Result<(), HandlerError> {
        let insert = sqlx::query("INSERT INTO notes VALUES ($1)").bind(PRIVATE_TEXT);
        insert.execute(&mut **tx).await?;
        Ok(())
    }
}

/// PostgreSQL's error has the whole row as a detail, which the error's `Debug` form would print.
#[tokio::test]
async fn a_shared_commit_does_not_log_a_row_that_the_database_refuses() {
    let application = Application::sharing(InsertPrivateText).await;
    let table = "CREATE TABLE notes (body text CONSTRAINT refuse_all CHECK (false))";
    run(&application.db, table).await;
    let is_refusal =
        |line: &str| line.contains("a shared commit failed") && line.contains("refuse_all");

    // On a slow disk, a shared commit can time out before PostgreSQL has refused the row.
    send_bursts_until("a shared commit is refused", 2, async |notes| {
        let events = Vec::from_iter(notes.map(|note| edit(&format!("refused{note}"), 1)));
        application.deliver(&events).await;
        captured_log().lines().any(is_refusal)
    })
    .await;

    let log = captured_log();
    assert!(!log.contains(PRIVATE_TEXT), "{log}");
}

#[tokio::test]
async fn the_first_migration_logs_no_notice_about_its_table() {
    capture_log();
    let url = new_database("first_start").await.unwrap();
    let db = PgPool::connect(&url).await.unwrap();

    outbox_core::migrate(&db).await.unwrap();

    let log = captured_log();
    assert!(!log.contains("already exists"), "{log}");
}
