//! A handler gives the same result in a burst as for a single event, because each event has a
//! transaction of its own. The tests of a burst also run with shared transactions, to prove that
//! their burst would show the fault.

use std::assert_matches;
use std::ops::RangeInclusive;
use std::time::Duration;

use outbox_core::Outcome::{Applied, Parked};
use outbox_core::config::ConsumerConfig;
use outbox_core::consumer::{Consumer, ConsumerError};
use outbox_core::nats::WireMessage;
use outbox_core::testing::{appended, envelope};
use outbox_core::timeouts::{self, Dispatcher};
use outbox_core::{
    DomainEvent, Handler, HandlerError, Handlers, Outbox, Received, StreamSpec, Subscription,
    Transaction,
};
use serde::{Deserialize, Serialize};
use serde_json::json;
use sqlx::{AssertSqlSafe, Executor, PgPool};
use test_support::sql::query_value;
use test_support::things::{ThingHappened, broker, context, run, send_bursts_until};
use test_support::{Nats, await_count, await_rows};
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use crate::support::Transactions::{self, Own, Shared};
use crate::support::{Inbox, deliver, lengthen_lock_timeouts, message, test_with_both_choices};

const BURST: i64 = 200;

/// The numbers of the events in one burst, such as `201..=400`.
type Numbers = RangeInclusive<i64>;

const TRANSACTIONS: &str = "SELECT count(DISTINCT xmin::text) FROM processed_events";

/// The statements that the event's handler runs.
#[derive(Serialize, Deserialize)]
pub struct Sql(pub String);

impl DomainEvent for Sql {
    const AGGREGATE: &'static str = "thing";
    const TYPE: &'static str = "Sql";
}

/// A second type of event, whose handler also appends an event after the statements.
#[derive(Serialize, Deserialize)]
struct SqlAndAppend(String);

impl DomainEvent for SqlAndAppend {
    const AGGREGATE: &'static str = "thing";
    const TYPE: &'static str = "SqlAndAppend";
}

struct RunSql;

impl Handler<Sql> for RunSql {
    async fn handle(
        &self,
        tx: &mut Transaction,
        event: &Received<Sql>,
    ) -> Result<(), HandlerError> {
        tx.execute(AssertSqlSafe(event.data.0.clone())).await?;
        Ok(())
    }
}

impl Handler<SqlAndAppend> for RunSql {
    async fn handle(
        &self,
        tx: &mut Transaction,
        event: &Received<SqlAndAppend>,
    ) -> Result<(), HandlerError> {
        tx.execute(AssertSqlSafe(event.data.0.clone())).await?;
        tx.append(&event.envelope.aggregate.key, 1, &ThingHappened(json!({})))?;
        Ok(())
    }
}

pub fn handlers(transactions: Transactions) -> Handlers {
    transactions.apply_to(
        Handlers::new()
            .on::<Sql>(RunSql)
            .on::<SqlAndAppend>(RunSql)
            .ignoring(&["ThingHappened"]),
    )
}

pub fn event(key: impl ToString, sequence: i64, data: impl DomainEvent + Serialize) -> WireMessage {
    let envelope = envelope(key, sequence, &data).unwrap();
    envelope.to_message("things").unwrap()
}

struct Application {
    db: PgPool,
    outbox: Outbox,
    consumer: Consumer,
}

impl Application {
    /// The consumer gets only four connections.
    async fn new(transactions: Transactions, schema: &str) -> Self {
        let Inbox {
            db, subscription, ..
        } = Inbox::new().await;
        run(&db, schema).await;
        let notes = "SELECT oid::regclass::text FROM pg_class WHERE relname = 'notes'";
        let notes: Option<String> = sqlx::query_scalar(notes).fetch_optional(&db).await.unwrap();
        if let Some(notes) = notes {
            lengthen_lock_timeouts(&db, &[notes.as_str()]).await;
        }
        let outbox = Outbox::new(db.clone()).with_connection_limit(4);
        let config = ConsumerConfig::default();
        let consumer =
            Consumer::new(outbox.clone(), subscription, handlers(transactions), config).unwrap();
        Self {
            db,
            outbox,
            consumer,
        }
    }

    /// Delivers the events with these numbers at once.
    async fn deliver_burst(&self, numbers: Numbers, event: impl Fn(i64) -> WireMessage) {
        let events = Vec::from_iter(numbers.map(event));
        deliver(&self.consumer, &events).await;
    }

    /// Also waits until all have taken effect, because a slow machine parks some of them.
    async fn apply_burst(&self, numbers: Numbers, event: impl Fn(i64) -> WireMessage) {
        let total = *numbers.end();
        self.deliver_burst(numbers, event).await;
        let step = async || self.consumer.deliver_parked().await.unwrap();
        self.step_until_applied(total, step).await;
    }

    /// Repeats `step`, which returns how many events it has processed, until `total` have taken effect.
    async fn step_until_applied(&self, total: i64, step: impl AsyncFn() -> usize) {
        let repeat = async {
            loop {
                if step().await == 0 {
                    tokio::time::sleep(Duration::from_millis(50)).await;
                }
            }
        };
        tokio::select! {
            () = await_count(&self.db, "SELECT count(*) FROM processed_events", total) => {}
            () = repeat => {}
        }
    }

    async fn count(&self, sql: &'static str) -> i64 {
        query_value(&self.db, sql).await
    }

    /// Asserts that `sql` counts wrong rows after a burst with shared transactions, and only then.
    async fn assert_wrong_only_if_shared(
        &self,
        transactions: Transactions,
        sql: &'static str,
        burst: impl AsyncFn(Numbers),
    ) {
        match transactions {
            Own => {
                burst(1..=BURST).await;
                assert_eq!(self.count(sql).await, 0);
            }
            Shared => {
                send_bursts_until("a burst shows the fault", BURST, async |numbers| {
                    burst(numbers).await;
                    self.count(sql).await > 0
                })
                .await;
            }
        }
    }

    /// Creates a role that may only insert into `notes`. Its name is unique, because the databases of
    /// all tests share their roles.
    async fn restricted_role(&self) -> String {
        let role = format!("restricted_{}", Uuid::now_v7().simple());
        run(
            &self.db,
            &format!("CREATE ROLE {role}; GRANT INSERT ON notes TO {role}"),
        )
        .await;
        role
    }
}

test_with_both_choices!(a_policy_refuses_an_event_that_sets_no_tenant);
async fn a_policy_refuses_an_event_that_sets_no_tenant(transactions: Transactions) {
    let schema = "
        CREATE TABLE notes (number int, tenant text DEFAULT current_setting('app.tenant', true));
        ALTER TABLE notes ENABLE ROW LEVEL SECURITY;
        CREATE POLICY own_tenant ON notes USING (tenant = nullif(current_setting('app.tenant', true), ''))";
    let application = Application::new(transactions, schema).await;
    // The tests connect as a superuser, to whom no policy applies.
    let role = application.restricted_role().await;

    let note = |number| {
        let insert = format!(
            "SET LOCAL ROLE {role}; INSERT INTO notes VALUES ({number}); SET LOCAL ROLE NONE"
        );
        if number % 2 == 0 {
            let set_tenant = format!("SELECT set_config('app.tenant', '{number}', true)");
            event(number, 1, Sql(format!("{set_tenant}; {insert}")))
        } else {
            event(number, 1, SqlAndAppend(insert))
        }
    };
    let burst = async |numbers| application.deliver_burst(numbers, note).await;

    let wrong = "SELECT count(*) FROM notes WHERE tenant <> number::text";
    application
        .assert_wrong_only_if_shared(transactions, wrong, burst)
        .await;
    if let Own = transactions {
        let refused =
            "SELECT count(*) FROM parked_events WHERE last_error LIKE '%row-level security%'";
        assert_eq!(application.count(refused).await, 100);
        assert_eq!(application.count("SELECT count(*) FROM notes").await, 100);
    }
}

const NOTES_WITH_AUTHOR: &str = "CREATE TABLE notes (number int, author text DEFAULT nullif(current_setting('app.user', true), ''))";

const WRONG_AUTHORS: &str = "
    SELECT count(*) FROM notes WHERE author IS DISTINCT FROM CASE WHEN number % 2 = 0 THEN number::text END";

fn note_with_author(number: i64) -> Sql {
    Sql(format!(
        "SELECT set_config('app.user', '{number}', true); INSERT INTO notes VALUES ({number})"
    ))
}

fn note_with_author_if_even(number: i64) -> Sql {
    if number % 2 == 0 {
        note_with_author(number)
    } else {
        Sql(format!("INSERT INTO notes VALUES ({number})"))
    }
}

test_with_both_choices!(an_event_does_not_inherit_the_user_of_another_aggregate);
async fn an_event_does_not_inherit_the_user_of_another_aggregate(transactions: Transactions) {
    let application = Application::new(transactions, NOTES_WITH_AUTHOR).await;
    let note = |number| event(number, 1, note_with_author_if_even(number));
    let burst = async |numbers| application.apply_burst(numbers, note).await;
    application
        .assert_wrong_only_if_shared(transactions, WRONG_AUTHORS, burst)
        .await;
}

test_with_both_choices!(an_event_does_not_inherit_the_user_of_its_predecessor);
async fn an_event_does_not_inherit_the_user_of_its_predecessor(transactions: Transactions) {
    let application = Application::new(transactions, NOTES_WITH_AUTHOR).await;
    let note = |number| event("busy", number, note_with_author_if_even(number));
    let burst = async |numbers| application.apply_burst(numbers, note).await;
    application
        .assert_wrong_only_if_shared(transactions, WRONG_AUTHORS, burst)
        .await;
}

test_with_both_choices!(a_timeout_does_not_inherit_the_user_of_another_timeout);
async fn a_timeout_does_not_inherit_the_user_of_another_timeout(transactions: Transactions) {
    let application = Application::new(transactions, NOTES_WITH_AUTHOR).await;
    let outbox = &application.outbox;
    let dispatcher = Dispatcher::new(
        outbox.clone(),
        handlers(transactions),
        ConsumerConfig::default(),
    )
    .unwrap();
    let burst = async |numbers: Numbers| {
        let total = *numbers.end();
        let mut tx = outbox.begin(&context()).await.unwrap();
        for number in numbers {
            let note = note_with_author_if_even(number);
            timeouts::schedule(&mut tx, number, Duration::ZERO, &note)
                .await
                .unwrap();
        }
        tx.commit().await.unwrap();

        let step = async || dispatcher.run_once().await.unwrap();
        application.step_until_applied(total, step).await;
        assert_eq!(application.count("SELECT count(*) FROM notes").await, total);
    };

    application
        .assert_wrong_only_if_shared(transactions, WRONG_AUTHORS, burst)
        .await;
}

test_with_both_choices!(a_deferred_trigger_sees_the_user_of_its_own_event);
async fn a_deferred_trigger_sees_the_user_of_its_own_event(transactions: Transactions) {
    let schema = "
        CREATE TABLE notes (number int);
        CREATE TABLE history (number int, author text);
        CREATE FUNCTION record() RETURNS trigger LANGUAGE plpgsql AS
            $$ BEGIN INSERT INTO history VALUES (NEW.number, current_setting('app.user')); RETURN NULL; END $$;
        CREATE CONSTRAINT TRIGGER record AFTER INSERT ON notes INITIALLY DEFERRED
            FOR EACH ROW EXECUTE FUNCTION record()";
    let application = Application::new(transactions, schema).await;
    let note = |number| event(number, 1, note_with_author(number));
    let burst = async |numbers| application.apply_burst(numbers, note).await;
    let wrong = "SELECT count(*) FROM history WHERE author <> number::text";
    application
        .assert_wrong_only_if_shared(transactions, wrong, burst)
        .await;
}

test_with_both_choices!(a_temporary_table_is_empty_for_each_event);
async fn a_temporary_table_is_empty_for_each_event(transactions: Transactions) {
    let application = Application::new(transactions, "CREATE TABLE totals (total int)").await;
    let add_up = "
        CREATE TEMPORARY TABLE IF NOT EXISTS amounts (amount int) ON COMMIT DELETE ROWS;
        INSERT INTO amounts VALUES (10);
        INSERT INTO totals SELECT sum(amount) FROM amounts";
    let total = |number| event(number, 1, Sql(add_up.to_owned()));
    let burst = async |numbers| application.apply_burst(numbers, total).await;
    let wrong = "SELECT count(*) FROM totals WHERE total <> 10";
    application
        .assert_wrong_only_if_shared(transactions, wrong, burst)
        .await;
}

test_with_both_choices!(events_share_transactions_only_if_the_application_asks);
async fn events_share_transactions_only_if_the_application_asks(transactions: Transactions) {
    let application = Application::new(transactions, NOTES_WITH_AUTHOR).await;
    let note = |number| event(number, 1, note_with_author(number));
    let transactions_of = async |numbers| {
        let before = application.count(TRANSACTIONS).await;
        application.apply_burst(numbers, note).await;
        application.count(TRANSACTIONS).await - before
    };
    match transactions {
        Own => assert_eq!(transactions_of(1..=BURST).await, BURST),
        Shared => {
            let is_shared = async |numbers| transactions_of(numbers).await < BURST / 2;
            send_bursts_until("most events of a burst share", BURST, is_shared).await;
        }
    }
}

#[tokio::test]
async fn events_without_a_handler_share_transactions_only_with_each_other() {
    let application = Application::new(Own, NOTES_WITH_AUTHOR).await;
    let mixed = |number| match number % 4 {
        0 => event(number, 1, note_with_author(number)),
        _ => message(Uuid::now_v7(), 1, "no handler has this type"),
    };
    application.apply_burst(1..=BURST, mixed).await;

    let only_skipped = "
        SELECT DISTINCT bool_and(is_skipped) FROM processed_events GROUP BY xmin::text HAVING count(*) > 1";
    await_rows(&application.db, only_skipped, &["t"]).await;
}

// Guarantee 5. The test counts the long waits, so that its result does not depend on the machine's
// speed. It counts in a sequence, which a rollback does not undo.
test_with_both_choices!(few_of_300_events_wait_long_for_a_locked_row);
async fn few_of_300_events_wait_long_for_a_locked_row(transactions: Transactions) {
    let schema = "
        CREATE TABLE stock AS SELECT 1 AS count;
        CREATE SEQUENCE long_waits;
        CREATE SEQUENCE parked_first MINVALUE 0";
    let application = Application::new(transactions, schema).await;
    let mut holder = application.db.begin().await.unwrap();
    holder
        .execute("SELECT FROM stock FOR UPDATE")
        .await
        .unwrap();
    let needs_row = "
        SELECT nextval('long_waits') WHERE current_setting('lock_timeout') <> '20ms';
        SELECT setval('parked_first', count(*)) FROM parked_events;
        SELECT FROM stock FOR UPDATE";
    let locked = |number| event(number, 1, Sql(needs_row.to_owned()));
    let healthy = |number| event(number, 1, Sql("SELECT".to_owned()));
    let events = Vec::from_iter((0..300).map(locked).chain((300..320).map(healthy)));

    let outcomes = deliver(&application.consumer, &events).await;

    assert_eq!(outcomes[..300], [Parked; 300]);
    assert_eq!(outcomes[300..], [Applied; 20]);
    let long_waits = "SELECT last_value FROM long_waits";
    let in_burst = application.count(long_waits).await;
    // The events come from up to three lookups, and each group may take all three connections once.
    assert!(in_burst <= 9, "{in_burst} events have waited long");
    // The last event waits for the attempts of the others, but not until all of those are parked.
    let parked_first = "SELECT last_value FROM parked_first";
    let parked_first = application.count(parked_first).await;
    assert!(parked_first < 270, "{parked_first} were parked first");

    // A later event has not waited behind the others, so it gets the whole timeout again.
    application.consumer.deliver(&[locked(320)]).await.unwrap();
    assert_eq!(application.count(long_waits).await, in_burst + 1);
}

/// Events that keep three connections busy for more than six seconds.
fn slow_backlog() -> Vec<WireMessage> {
    let slow = |number| event(number, 1, Sql("SELECT pg_sleep(0.1)".to_owned()));
    (1..=BURST).map(slow).collect()
}

const BACKLOG_HAS_STARTED: &str = "SELECT count(*) > 3 FROM processed_events";

#[tokio::test]
async fn an_event_does_not_wait_for_the_backlog_of_another_subscription() {
    let application = Application::new(Own, NOTES_WITH_AUTHOR).await;
    let stream = StreamSpec {
        name: "OTHER".into(),
        subject_prefix: "things".into(),
        source: "/test".into(),
    };
    let subscription = Subscription::new(stream, "other");
    let outbox = application.outbox.clone();
    let other = Consumer::new(
        outbox,
        subscription,
        handlers(Own),
        ConsumerConfig::default(),
    )
    .unwrap();
    let backlog = slow_backlog();
    let one_event = async {
        await_rows(&application.db, BACKLOG_HAS_STARTED, &["t"]).await;
        other
            .deliver(&[event("live", 1, note_with_author(1))])
            .await
    };

    tokio::select! {
        _ = application.consumer.deliver(&backlog) => panic!("the whole backlog went first"),
        outcomes = one_event => assert_eq!(outcomes.unwrap(), [Applied]),
    }

    let applied = application.count(TRANSACTIONS).await;
    assert!(applied < BURST - 10, "{applied} events went first");
}

#[tokio::test]
async fn a_shutdown_releases_the_events_that_wait_for_a_connection() {
    let application = Application::new(Own, NOTES_WITH_AUTHOR).await;
    let consumer = &application.consumer;
    let broker = broker(Nats::shared().await.unwrap(), "test-service").await;
    let shutdown = CancellationToken::new();
    let backlog = slow_backlog();

    let (result, (), ()) = tokio::join!(
        consumer.deliver(&backlog),
        consumer.clone().run(broker, shutdown.clone()),
        async {
            await_rows(&application.db, BACKLOG_HAS_STARTED, &["t"]).await;
            shutdown.cancel();
        }
    );

    assert_matches!(result, Err(ConsumerError::Stopped));
    await_rows(
        &application.db,
        "SELECT count(*) FROM parked_events",
        &["0"],
    )
    .await;
}

/// Asserts that a handler which appends an event fails with `error` after the statements `habit`,
/// and succeeds after the statements `remedy`, as the documentation of `Transaction` says.
async fn assert_remedy(application: &Application, habit: &str, error: &str, remedy: &str) {
    let events = [
        event("habit", 1, SqlAndAppend(habit.to_owned())),
        event("remedy", 1, SqlAndAppend(remedy.to_owned())),
    ];
    let outcomes = deliver(&application.consumer, &events).await;
    assert_eq!(outcomes, [Parked, Applied]);
    let db = &application.db;
    let query = sqlx::query_scalar("SELECT last_error FROM parked_events");
    let last_error: String = query.fetch_one(db).await.unwrap();
    assert!(last_error.contains(error), "{last_error}");
    await_rows(db, "SELECT aggregate_id FROM outbox_events", &["remedy"]).await;
}

#[tokio::test]
async fn a_handler_can_take_a_role_if_it_gives_the_role_back() {
    let application = Application::new(Own, NOTES_WITH_AUTHOR).await;
    let role = application.restricted_role().await;
    let habit = format!("SET LOCAL ROLE {role}; INSERT INTO notes VALUES (1)");
    let remedy = format!("{habit}; SET LOCAL ROLE NONE");
    assert_remedy(
        &application,
        &habit,
        "permission denied for table outbox_",
        &remedy,
    )
    .await;
}

#[tokio::test]
async fn a_handler_can_put_a_tenants_schema_before_that_of_the_library() {
    let schema = "CREATE SCHEMA tenant_a CREATE TABLE notes (number int)";
    assert_remedy(
        &Application::new(Own, schema).await,
        "SET LOCAL search_path = tenant_a; INSERT INTO notes VALUES (1)",
        r#"relation "outbox_events" does not exist"#,
        "SET LOCAL search_path = tenant_a, public; INSERT INTO notes VALUES (1)",
    )
    .await;
}

#[tokio::test]
async fn only_a_transaction_that_the_application_begins_can_be_serializable() {
    let application = Application::new(Own, NOTES_WITH_AUTHOR).await;
    let habit = "SET TRANSACTION ISOLATION LEVEL SERIALIZABLE";
    let remedy = "SELECT pg_advisory_xact_lock(hashtext('room 7'))";
    assert_remedy(
        &application,
        habit,
        "must be called before any query",
        remedy,
    )
    .await;

    let mut tx = application.db.begin().await.unwrap();
    tx.execute(habit).await.unwrap();
    outbox_core::append_next(&mut tx, "request", &note_with_author(1), &context())
        .await
        .unwrap();
    tx.commit().await.unwrap();
    let events = appended::<Sql>(&application.db, "request").await.unwrap();
    assert_eq!(events.len(), 1);
}
