//! A new version of an event beside the old one. `docs/events.md` explains the steps.
//!
//! Version 1 of `ItemListed` has a total. Version 2 has a price, which names the tax.

use outbox_core::config::ConsumerConfig;
use outbox_core::consumer::Consumer;
use outbox_core::{
    DomainEvent, Handler, HandlerError, Handlers, Outcome, Received, Subscription, Transaction,
    append,
};
use serde::{Deserialize, Serialize};
use test_support::Postgres;
use test_support::sql::run;
use test_support::things::{TestOutbox, context, database, drain, messages};
use uuid::Uuid;

use crate::support::{deliver, lengthen_lock_timeouts};

#[derive(Serialize, Deserialize)]
struct Total {
    amount: i64,
}

#[derive(Serialize, Deserialize)]
struct Price {
    net: i64,
    tax: i64,
}

/// The old release.
#[derive(Serialize, Deserialize)]
struct WithTotal {
    total: Total,
}

/// The next release writes the fields of both versions. Readers of version 1 can read it, so it
/// still says 1.
#[derive(Serialize)]
struct WithBoth {
    total: Total,
    price: Price,
}

/// A later release, once all readers know version 2.
#[derive(Serialize, Deserialize)]
struct WithPrice {
    price: Price,
}

impl DomainEvent for WithTotal {
    const AGGREGATE: &'static str = "item";
    const TYPE: &'static str = "ItemListed";
}

impl DomainEvent for WithBoth {
    const AGGREGATE: &'static str = "item";
    const TYPE: &'static str = "ItemListed";
}

impl DomainEvent for WithPrice {
    const AGGREGATE: &'static str = "item";
    const TYPE: &'static str = "ItemListed";
    const VERSION: u32 = 2;
}

struct Books;

const INSERT: &str = "INSERT INTO books (amount, tax) VALUES ($1, $2)";

impl Handler<WithTotal> for Books {
    async fn handle(
        &self,
        tx: &mut Transaction,
        event: &Received<WithTotal>,
    ) -> Result<(), HandlerError> {
        sqlx::query(INSERT)
            .bind(event.data.total.amount)
            .bind(None::<i64>)
            .execute(&mut **tx)
            .await?;
        Ok(())
    }
}

impl Handler<WithPrice> for Books {
    async fn handle(
        &self,
        tx: &mut Transaction,
        event: &Received<WithPrice>,
    ) -> Result<(), HandlerError> {
        let Price { net, tax } = event.data.price;
        sqlx::query(INSERT)
            .bind(net + tax)
            .bind(tax)
            .execute(&mut **tx)
            .await?;
        Ok(())
    }
}

fn knows_1() -> Handlers {
    Handlers::new().on::<WithTotal>(Books).ignoring(&[])
}

fn knows_1_and_2() -> Handlers {
    knows_1().on::<WithPrice>(Books)
}

async fn publish(outbox: &TestOutbox, event: &(impl DomainEvent + Serialize)) {
    let mut tx = outbox.db.begin().await.unwrap();

    append(&mut tx, Uuid::now_v7(), 1, event, &context())
        .await
        .unwrap();
    tx.commit().await.unwrap();
    drain(&outbox.relay()).await;
}

/// Delivers the whole stream to a new service that reads like this. Returns what became of each
/// event, and the books.
async fn consume(
    outbox: &TestOutbox,
    handlers: fn() -> Handlers,
) -> (Vec<Outcome>, Vec<(i64, Option<i64>)>) {
    let db = database(Postgres::shared().await.unwrap()).await;
    let table = "CREATE TABLE books (line bigserial PRIMARY KEY, amount bigint, tax bigint)";
    run(&db, table).await;
    lengthen_lock_timeouts(&db, &["inbox_sequences", "books"]).await;
    let subscription = Subscription::new(outbox.name.clone(), "books");
    let consumer = Consumer::new(
        outbox_core::Outbox::new(db.clone()),
        subscription,
        handlers(),
        ConsumerConfig::default(),
    )
    .unwrap();
    let deliveries = deliver(
        &consumer,
        &messages(&outbox.jetstream, &outbox.name.name).await,
    )
    .await;
    let lines = sqlx::query_as("SELECT amount, tax FROM books ORDER BY line")
        .fetch_all(&db)
        .await
        .unwrap();
    (deliveries, lines)
}

#[tokio::test]
async fn producer_and_readers_move_to_a_new_version_in_any_order() {
    let outbox = TestOutbox::new().await;
    publish(
        &outbox,
        &WithTotal {
            total: Total { amount: 119 },
        },
    )
    .await;
    publish(
        &outbox,
        &WithBoth {
            total: Total { amount: 119 },
            price: Price { net: 100, tax: 19 },
        },
    )
    .await;
    let applied = || vec![Outcome::Applied; 2];
    assert_eq!(
        consume(&outbox, knows_1).await,
        (applied(), vec![(119, None), (119, None)])
    );
    assert_eq!(
        consume(&outbox, knows_1_and_2).await,
        (applied(), vec![(119, None), (119, None)])
    );
}

#[tokio::test]
async fn the_new_version_alone_is_kept_for_a_reader_that_is_too_old() {
    let outbox = TestOutbox::new().await;
    publish(
        &outbox,
        &WithPrice {
            price: Price { net: 100, tax: 19 },
        },
    )
    .await;
    assert_eq!(
        consume(&outbox, knows_1).await,
        (vec![Outcome::Parked], vec![])
    );
    assert_eq!(
        consume(&outbox, knows_1_and_2).await,
        (vec![Outcome::Applied], vec![(119, Some(19))])
    );
}
