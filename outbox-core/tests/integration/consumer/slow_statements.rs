//! A statement on which the consumer gives up ends too, also on a pool without timeouts of its own.

use std::time::Duration;

use outbox_core::Outbox;
use outbox_core::Outcome::{Applied, Parked};
use outbox_core::config::ConsumerConfig;
use outbox_core::consumer::Consumer;
use outbox_core::nats::WireMessage;
use outbox_core::timeouts::{self, Dispatcher};
use sqlx::PgPool;
use sqlx::postgres::PgPoolOptions;
use test_support::things::{WAIT_TIMEOUT, context, run, send_bursts_until};
use test_support::{await_rows, eventually};
use tokio::time::{sleep, timeout};

use super::transactions::{Sql, event, handlers};
use crate::support::Inbox;
use crate::support::Transactions::{self, Own, Shared};

const HUNG_STATEMENTS: &str = "
    SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND wait_event = 'PgSleep'";

fn application_pool(inbox: &Inbox, connections: u32, statement_timeout: &str) -> PgPool {
    let options = inbox.db.connect_options().as_ref().clone();
    PgPoolOptions::new()
        .max_connections(connections)
        .connect_lazy_with(options.options([("statement_timeout", statement_timeout)]))
}

fn consumer(inbox: &Inbox, db: &PgPool, transactions: Transactions) -> Consumer {
    let outbox = Outbox::new(db.clone());
    let subscription = inbox.subscription.clone();
    Consumer::new(
        outbox,
        subscription,
        handlers(transactions),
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
        let outcomes = consumer(&inbox, &db, Own).deliver(&events).await.unwrap();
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
    let consumer = consumer(&inbox, &db, Own);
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
    let consumer = consumer(&inbox, db, Shared);

    send_bursts_until("a statement hangs", 20, async |numbers| {
        let total = *numbers.end();
        let events = numbers.map(|number| event(number, Sql(HANG_ONCE_IF_SHARED.to_owned())));
        let events = Vec::from_iter(events);
        // A statement that ran on would keep the aggregates locked for 30 seconds.
        eventually(
            Duration::from_secs(25),
            "all events take effect",
            async || {
                consumer.deliver(&events).await?;
                while consumer.deliver_parked().await? > 0 {}
                sqlx::query("SELECT FROM processed_events HAVING count(*) = $1")
                    .bind(total)
                    .fetch_one(db)
                    .await?;
                anyhow::Ok(())
            },
        )
        .await;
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
