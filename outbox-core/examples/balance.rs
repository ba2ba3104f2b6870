//! A projection that meets a duplicate, a gap and a rebuild: `cargo run --example balance`.

use std::time::Duration;

use anyhow::Result;
use outbox_core::admin::{self, DryRun, Operator};
use outbox_core::config::StreamConfig;
use outbox_core::nats::{MESSAGE_ID, OutboxStream};
use outbox_core::{
    Broker, DomainEvent, Handler, HandlerError, Handlers, Outbox, Received, Runtime, RuntimeConfig,
    StreamSpec, Subscription, Transaction, testing,
};
use test_support::await_rows;

#[derive(serde::Serialize, serde::Deserialize)]
struct Deposited {
    amount: i64,
}

impl DomainEvent for Deposited {
    const AGGREGATE: &'static str = "account";
    const TYPE: &'static str = "Deposited";
}

struct Balances;

impl Handler<Deposited> for Balances {
    /// An addition is not idempotent. The inbox makes it so.
    async fn handle(
        &self,
        tx: &mut Transaction,
        event: &Received<Deposited>,
    ) -> Result<(), HandlerError> {
        sqlx::query(
            "INSERT INTO balances VALUES ($1, $2) ON CONFLICT (account) DO UPDATE SET amount = balances.amount + $2",
        )
        .bind(&event.envelope.aggregate.key)
        .bind(event.data.amount)
        .execute(&mut **tx)
        .await?;
        Ok(())
    }
}

/// Stands in for the producer. Without a message id, the broker keeps duplicates.
async fn deposit(stream: &OutboxStream, sequence: i64, amount: i64) -> Result<()> {
    let mut message =
        testing::envelope("alice", sequence, &Deposited { amount })?.to_message("accounts")?;
    message.headers.remove(MESSAGE_ID);
    stream.publish(message).await?;
    println!("deposit {sequence}: {amount}");
    Ok(())
}

#[tokio::main]
async fn main() -> Result<()> {
    let nats = test_support::Nats::start().await?;
    let db = sqlx::PgPool::connect(&test_support::new_database("balances").await?).await?;
    sqlx::raw_sql("CREATE TABLE balances (account text PRIMARY KEY, amount bigint)")
        .execute(&db)
        .await?;
    outbox_core::migrate(&db).await?;
    let broker = Broker::connect(nats.url(), "balances").await?;
    let accounts = StreamSpec::new("accounts", "/test");
    let stream = OutboxStream::new(
        broker.clone(),
        accounts.clone(),
        StreamConfig::default(),
        Duration::from_secs(5),
    );
    stream.ensure().await?;
    let subscription = Subscription::new(accounts, "balances").projecting_to(&["balances"]);
    let runtime = Runtime::new(
        Outbox::new(db.clone()),
        broker.clone(),
        RuntimeConfig::default(),
    );
    tokio::spawn(
        runtime
            .subscribe(subscription, Handlers::new().on(Balances))
            .run(Default::default()),
    );

    for (sequence, amount) in [(1, 100), (1, 100), (3, 5)] {
        deposit(&stream, sequence, amount).await?;
    }
    await_rows(
        &db,
        "SELECT amount, reason FROM balances, parked_events",
        &["100,gap"],
    )
    .await;
    println!("balance 100: the duplicate is dropped, and deposit 3 is parked");
    deposit(&stream, 2, 100).await?;
    await_rows(&db, "SELECT amount FROM balances", &["205"]).await;
    println!("balance 205: the gap is closed");

    sqlx::raw_sql("UPDATE balances SET amount = -1")
        .execute(&db)
        .await?;
    // What `outboxctl rebuild balances --yes` does.
    admin::rebuild(
        &Operator::new(db.clone(), "DATABASE_URL", "example"),
        &broker,
        "balances",
        DryRun::No,
    )
    .await?;
    await_rows(&db, "SELECT amount FROM balances", &["205"]).await;
    println!("balance 205: a rebuild has repaired a damaged table");
    Ok(())
}
