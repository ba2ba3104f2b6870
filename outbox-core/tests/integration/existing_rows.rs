//! An application that had rows before it had events: docs/existing-rows.md.

use std::time::Duration;

use outbox_core::{
    DomainEvent, Handler, HandlerError, Handlers, Received, Start, Transaction, append_next,
};
use outboxctl::admin::{self, Operator};
use serde::{Deserialize, Serialize};
use serde_json::json;
use sqlx::PgPool;
use test_support::things::{TestOutbox, ThingHappened, context, drain, run};
use test_support::{await_rows, workspace};
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use crate::support::{Inbox, Running};

#[tokio::test]
async fn append_next_goes_on_after_the_versions_that_the_application_has_passed() {
    // 0.5.4's retention kept no counter, and the page has a statement for that case.
    for (is_purged, has_counter) in [(false, true), (true, true), (true, false)] {
        let outbox = TestOutbox::new().await;
        let inbox = Inbox::subscribed_to(&outbox).await;
        let consumer = inbox.run(|_| ()).await;
        let id = Uuid::now_v7();
        for version in [8, 9] {
            outbox.append_payload(id, version, json!("apply")).await;
        }
        drain(&outbox.relay()).await;
        if is_purged {
            let operator = Operator::new(outbox.db.clone(), "DATABASE_URL", "test");
            let stop = CancellationToken::new();
            let purged = admin::purge(&operator, Duration::ZERO, &stop, drop).await;
            assert_eq!(purged.unwrap(), 2);
        }
        if !has_counter {
            let accounts = format!(
                "DELETE FROM outbox_sequences;
                 CREATE TABLE accounts AS SELECT '{id}' AS id, 9 AS version, 'infinity'::timestamptz AS updated_at"
            );
            run(&outbox.db, &accounts).await;
            let store = page_sql("INSERT INTO outbox_sequences").replace("'account'", "'thing'");
            run(&outbox.db, &store).await;
        }
        for _ in 0..2 {
            let mut tx = outbox.db.begin().await.unwrap();
            let event = ThingHappened(json!("apply"));
            append_next(&mut tx, id, &event, &context()).await.unwrap();
            tx.commit().await.unwrap();
        }
        drain(&outbox.relay()).await;
        let parked = "SELECT aggregate_sequence FROM parked_events ORDER BY 1";
        await_rows(&inbox.db, parked, &["8", "9", "10", "11"]).await;

        let fill = page_sql("SELECT outbox_append")
            .replace("'account', '42'", &format!("'thing', '{id}'"));
        run(&outbox.db, &fill).await;
        drain(&outbox.relay()).await;
        inbox.await_effects_of(id, &[8, 9, 10, 11]).await;
        consumer.stop().await;
    }
}

/// The page's block of SQL that begins with `start`.
fn page_sql(start: &str) -> String {
    let page = std::fs::read_to_string(workspace().join("docs/existing-rows.md")).unwrap();
    let mut blocks = page.split("```sql\n");
    let block = blocks.find(|block| block.starts_with(start)).unwrap();
    block.split_once("```").unwrap().0.to_owned()
}

#[derive(Deserialize)]
struct AccountSnapshot {
    balance: i64,
}

impl DomainEvent for AccountSnapshot {
    const AGGREGATE: &'static str = "account";
    const TYPE: &'static str = "AccountSnapshot";
}

#[derive(Serialize, Deserialize)]
struct Deposited {
    amount: i64,
}

impl DomainEvent for Deposited {
    const AGGREGATE: &'static str = "account";
    const TYPE: &'static str = "Deposited";
}

struct Balances;

impl Handler<AccountSnapshot> for Balances {
    async fn handle(
        &self,
        tx: &mut Transaction,
        event: &Received<AccountSnapshot>,
    ) -> Result<(), HandlerError> {
        let store = "INSERT INTO accounts VALUES ($1::bigint, $2) ON CONFLICT (id) DO UPDATE SET balance = $2";
        let query = sqlx::query(store).bind(&event.envelope.aggregate.key);
        query.bind(event.data.balance).execute(&mut **tx).await?;
        Ok(())
    }
}

impl Handler<Deposited> for Balances {
    async fn handle(
        &self,
        tx: &mut Transaction,
        event: &Received<Deposited>,
    ) -> Result<(), HandlerError> {
        let add = "UPDATE accounts SET balance = balance + $2 WHERE id = $1::bigint";
        let query = sqlx::query(add).bind(&event.envelope.aggregate.key);
        query.bind(event.data.amount).execute(&mut **tx).await?;
        Ok(())
    }
}

async fn deposit(db: &PgPool, id: i64) -> sqlx::Transaction<'static, sqlx::Postgres> {
    let mut tx = db.begin().await.unwrap();
    let add = sqlx::query("UPDATE accounts SET balance = balance + 10 WHERE id = $1");
    add.bind(id).execute(&mut *tx).await.unwrap();
    let event = Deposited { amount: 10 };
    append_next(&mut tx, id, &event, &context()).await.unwrap();
    tx
}

#[tokio::test]
async fn the_backfill_gives_a_late_consumer_the_right_rows_although_they_change_meanwhile() {
    let outbox = TestOutbox::new().await;
    let inbox = Inbox::subscribed_to(&outbox).await;
    for db in [&outbox.db, &inbox.db] {
        run(
            db,
            "CREATE TABLE accounts (id bigint PRIMARY KEY, balance bigint)",
        )
        .await;
    }
    run(
        &outbox.db,
        "INSERT INTO accounts SELECT generate_series(1, 4), 100",
    )
    .await;
    // The consumer never gets this event, because the event is older than its start.
    deposit(&outbox.db, 1).await.commit().await.unwrap();
    drain(&outbox.relay()).await;
    let subscription = inbox.subscription.clone().starting_at(Start::Now);
    let handlers = Handlers::new()
        .on::<AccountSnapshot>(Balances)
        .on::<Deposited>(Balances);
    let runtime = inbox.runtime(|_| ()).await;
    let consumer = Running::start(runtime.with_consumer(subscription, handlers.ignoring(&[])));
    await_rows(
        &inbox.db,
        "SELECT count(*) > 0 FROM stream_checkpoints",
        &["t"],
    )
    .await;

    let in_flight = deposit(&outbox.db, 3).await;
    let backfill = page_sql("DO $$");
    tokio::join!(run(&outbox.db, &backfill), async {
        crate::support::await_blocked(&outbox, "the backfill has reached account 3").await;
        // The backfill holds no lock on the rows that it has passed, or on those still to come.
        for id in [2, 4] {
            deposit(&outbox.db, id).await.commit().await.unwrap();
        }
        in_flight.commit().await.unwrap();
    });
    drain(&outbox.relay()).await;

    await_rows(&inbox.db, "SELECT count(*) FROM processed_events", &["7"]).await;
    let balances = "SELECT balance FROM accounts ORDER BY id";
    await_rows(&inbox.db, balances, &["110"; 4]).await;
    consumer.stop().await;
}
