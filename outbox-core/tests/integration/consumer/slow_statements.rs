//! A statement on which the consumer gives up ends too, also on a pool without timeouts of its own.
//! And the limit of a shared transaction costs no handler a step.

use std::time::Duration;

use outbox_core::Outcome::{Applied, Parked};
use outbox_core::config::ConsumerConfig;
use outbox_core::consumer::Consumer;
use outbox_core::nats::WireMessage;
use outbox_core::timeouts::{self, Dispatcher};
use outbox_core::{
    CallLimits, DomainEvent, ExternalHandler, Handler, HandlerError, Handlers, Outbox, Received,
    Transaction,
};
use serde::{Deserialize, Serialize};
use sqlx::postgres::PgPoolOptions;
use sqlx::{AssertSqlSafe, Executor, PgPool};
use test_support::things::{WAIT_TIMEOUT, context, run, send_bursts_until};
use test_support::{await_rows, eventually};
use tokio::time::{sleep, timeout};

use super::transactions::{Sql, event, handlers};
use crate::support::Inbox;
use crate::support::Transactions::{Own, Shared};

const HUNG_STATEMENTS: &str = "
    SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND wait_event = 'PgSleep'";

fn application_pool(inbox: &Inbox, connections: u32, statement_timeout: &str) -> PgPool {
    let options = inbox.db.connect_options().as_ref().clone();
    PgPoolOptions::new()
        .max_connections(connections)
        .connect_lazy_with(options.options([("statement_timeout", statement_timeout)]))
}

fn consumer(inbox: &Inbox, db: &PgPool, handlers: Handlers) -> Consumer {
    let outbox = Outbox::new(db.clone());
    let subscription = inbox.subscription.clone();
    Consumer::new(
        outbox,
        subscription,
        handlers.ignoring(&[]),
        ConsumerConfig::default(),
    )
    .unwrap()
}

#[tokio::test]
async fn a_handlers_statement_gets_30_seconds_or_the_applications_shorter_timeout() {
    let inbox = Inbox::new().await;
    run(&inbox.db, "CREATE TABLE seen (setting text)").await;
    let note = || Sql("INSERT INTO seen SELECT current_setting('statement_timeout')".to_owned());
    for (of_application, expected) in [("0", "30s"), ("5min", "30s"), ("20500ms", "20500ms")] {
        let db = application_pool(&inbox, 1, of_application);
        let outbox = Outbox::new(db.clone());
        let mut tx = outbox.begin(&context()).await.unwrap();
        timeouts::schedule(&mut tx, of_application, Duration::ZERO, &note())
            .await
            .unwrap();
        tx.commit().await.unwrap();

        let events = [event(of_application, 1, note())];
        let outcomes = consumer(&inbox, &db, handlers(Own))
            .deliver(&events)
            .await
            .unwrap();
        assert_eq!(outcomes, [Applied]);
        let dispatcher = Dispatcher::new(outbox, handlers(Own), ConsumerConfig::default()).unwrap();
        eventually(WAIT_TIMEOUT, "the timeout takes effect", async || {
            dispatcher.run_once().await.unwrap();
            sqlx::query("SELECT FROM seen OFFSET 1")
                .fetch_one(&db)
                .await
        })
        .await;

        await_rows(&db, "TABLE seen", &[expected, expected]).await;
        // The application's own statements keep their timeout, although they use the same connection.
        await_rows(
            &db,
            "SELECT current_setting('statement_timeout')",
            &[of_application],
        )
        .await;
        run(&db, "DELETE FROM seen").await;
    }
}

#[tokio::test]
#[ignore = "long drill"]
async fn statements_that_hang_end_with_their_attempts_and_leave_the_pool_to_requests() {
    let inbox = Inbox::with_real_lock_timeouts().await;
    let db = application_pool(&inbox, 10, "0");
    let consumer = consumer(&inbox, &db, handlers(Own));
    let events =
        Vec::from_iter((0..12).map(|key| event(key, 1, Sql("SELECT pg_sleep(600)".to_owned()))));
    let requests = async {
        loop {
            let request = timeout(Duration::from_secs(10), run(&db, "SELECT"));
            request.await.expect("a request gets a connection");
            sleep(Duration::from_millis(500)).await;
        }
    };

    tokio::select! {
        outcomes = consumer.deliver(&events) => assert_eq!(outcomes.unwrap(), [Parked; 12]),
        () = requests => {}
    }

    let cancelled =
        "SELECT count(*) FROM parked_events WHERE last_error LIKE '%statement timeout%'";
    await_rows(&db, cancelled, &["12"]).await;
    await_rows(&db, HUNG_STATEMENTS, &["0"]).await;
}

/// Delivers `events` until the inbox has recorded `total` events. The deadline is below the 30
/// seconds for which a statement that ran on would keep the aggregates locked.
async fn apply_all(consumer: &Consumer, db: &PgPool, events: &[WireMessage], total: i64) {
    eventually(
        Duration::from_secs(25),
        "all events take effect",
        async || {
            consumer.deliver(events).await?;
            while consumer.deliver_parked().await? > 0 {}
            sqlx::query("SELECT FROM processed_events HAVING count(*) = $1")
                .bind(total)
                .fetch_one(db)
                .await?;
            anyhow::Ok(())
        },
    )
    .await;
}

/// Hangs once, for the first event that follows another in its transaction. An event that is alone
/// must not hang, because its statement would rightly get 30 seconds. The sequence remembers the
/// hang, because a rollback does not undo `nextval`.
const HANG_ONCE_IF_SHARED: &str = "
    SELECT pg_sleep(600)
    WHERE CASE WHEN current_setting('app.has_event', true) = 'yes' THEN nextval('hangs') = 1 END;
    SET LOCAL app.has_event = 'yes'";

async fn assert_statement_ends_with_shared_transaction(event: impl Fn(i64, Sql) -> WireMessage) {
    let inbox = Inbox::new().await;
    let db = &inbox.db;
    run(db, "CREATE SEQUENCE hangs").await;
    let consumer = consumer(&inbox, db, handlers(Shared));

    send_bursts_until("a statement hangs", 20, async |numbers| {
        let total = *numbers.end();
        let events = numbers.map(|number| event(number, Sql(HANG_ONCE_IF_SHARED.to_owned())));
        apply_all(&consumer, db, &Vec::from_iter(events), total).await;
        let has_hung = sqlx::query_scalar("SELECT is_called FROM hangs");
        has_hung.fetch_one(db).await.unwrap()
    })
    .await;

    await_rows(db, HUNG_STATEMENTS, &["0"]).await;
}

#[tokio::test]
async fn a_statement_that_hangs_ends_with_its_shared_transaction() {
    assert_statement_ends_with_shared_transaction(|number, sql| event(number, 1, sql)).await;
}

#[tokio::test]
async fn a_statement_that_hangs_ends_with_its_aggregate_batch() {
    assert_statement_ends_with_shared_transaction(|number, sql| event("busy", number, sql)).await;
}

/// Stores a step, and ignores it if PostgreSQL cancels that step. The first step that runs under the
/// limit of a shared transaction is too slow for it.
const OPTIONAL_STEP: &str = "
    DO $$ BEGIN
        IF current_setting('statement_timeout') = '1s' THEN
            PERFORM pg_sleep(600) WHERE nextval('slow_steps') = 1;
        END IF;
        INSERT INTO steps DEFAULT VALUES;
    EXCEPTION WHEN query_canceled THEN NULL;
    END $$";

/// Runs the event's statements, and always wins the race with the consumer's timer.
struct WinsTheRace;

impl WinsTheRace {
    /// The consumer looks at its timer only when the handler yields, so this function does not yield
    /// until PostgreSQL has answered. An ordinary handler wins only some of the time.
    fn run(tx: &mut Transaction, sql: &Sql) -> Result<(), HandlerError> {
        let statements = tx.execute(AssertSqlSafe(sql.0.clone()));
        let runtime = tokio::runtime::Handle::current();
        tokio::task::block_in_place(|| runtime.block_on(statements))?;
        Ok(())
    }
}

impl Handler<Sql> for WinsTheRace {
    async fn handle(
        &self,
        tx: &mut Transaction,
        event: &Received<Sql>,
    ) -> Result<(), HandlerError> {
        Self::run(tx, &event.data)
    }
}

impl ExternalHandler<Sql> for WinsTheRace {
    type Output = ();

    async fn call(&self, _: &Received<Sql>) -> Result<(), HandlerError> {
        Ok(())
    }

    async fn handle(
        &self,
        tx: &mut Transaction,
        event: &Received<Sql>,
        (): &(),
    ) -> Result<(), HandlerError> {
        Self::run(tx, &event.data)
    }
}

async fn assert_no_step_is_lost(handlers: Handlers, event: impl Fn(i64, Sql) -> WireMessage) {
    let inbox = Inbox::new().await;
    let db = &inbox.db;
    run(db, "CREATE SEQUENCE slow_steps; CREATE TABLE steps ()").await;
    let consumer = consumer(&inbox, db, handlers.with_shared_transactions());

    send_bursts_until("a step meets the limit", 20, async |numbers| {
        let total = *numbers.end();
        let events = numbers.map(|number| event(number, Sql(OPTIONAL_STEP.to_owned())));
        apply_all(&consumer, db, &Vec::from_iter(events), total).await;

        let steps = sqlx::query_scalar("SELECT count(*) FROM steps");
        let steps: i64 = steps.fetch_one(db).await.unwrap();
        assert_eq!(steps, total, "an event counts as done without its step");
        let has_met_limit = sqlx::query_scalar("SELECT is_called FROM slow_steps");
        has_met_limit.fetch_one(db).await.unwrap()
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_handler_that_ignores_the_limit_of_a_shared_transaction_runs_again_alone() {
    let handlers = Handlers::new().on(WinsTheRace);
    assert_no_step_is_lost(handlers, |number, sql| event(number, 1, sql)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_external_handler_that_ignores_the_limit_of_a_shared_transaction_runs_again_alone() {
    let limits = CallLimits::from_timeout(WAIT_TIMEOUT);
    let handlers = Handlers::new().on_external(WinsTheRace, &limits);
    assert_no_step_is_lost(handlers, |number, sql| event(number, 1, sql)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_handler_that_ignores_the_limit_of_an_aggregate_batch_runs_again_alone() {
    let handlers = Handlers::new().on(WinsTheRace);
    assert_no_step_is_lost(handlers, |number, sql| event("busy", number, sql)).await;
}

/// An event like `Sql`, whose handler has a `handle_batch` of its own.
#[derive(Serialize, Deserialize)]
struct Batched(Sql);

impl DomainEvent for Batched {
    const AGGREGATE: &'static str = "thing";
    const TYPE: &'static str = "Batched";
}

struct OwnBatch;

impl Handler<Batched> for OwnBatch {
    async fn handle(
        &self,
        tx: &mut Transaction,
        event: &Received<Batched>,
    ) -> Result<(), HandlerError> {
        WinsTheRace::run(tx, &event.data.0)
    }

    async fn handle_batch(
        &self,
        tx: &mut Transaction,
        events: &[&Received<Batched>],
    ) -> Result<(), HandlerError> {
        for event in events {
            self.handle(tx, event).await?;
        }
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_teams_own_batch_that_ignores_an_inherited_limit_runs_again_alone() {
    let handlers = Handlers::new().on(WinsTheRace).on(OwnBatch);
    let mixed = |number, sql| match number % 2 {
        0 => event(
            number,
            1,
            Sql("INSERT INTO steps DEFAULT VALUES".to_owned()),
        ),
        _ => event(number, 1, Batched(sql)),
    };
    assert_no_step_is_lost(handlers, mixed).await;
}
