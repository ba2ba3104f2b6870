//! A new version of an event beside the old one. `docs/events.md` explains the steps.
//!
//! Version 1 of `ItemListed` has a total. Version 2 has a price, which names the tax.

use outbox_core::{
    AggregateSequence, Consumer, ConsumerConfig, Delivery, DomainEvent, Envelope, EventHandler, HandlerError,
    Subscription, WireError, append,
};
use serde::{Deserialize, Serialize};
use sqlx::PgTransaction;
use test_support::Postgres;
use uuid::Uuid;

use test_support::things::{Outbox, context, database, drain, messages};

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

/// The next release writes the fields of both versions. Readers of version 1 can read it, so it still says 1.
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

/// What a reader makes of any version.
#[derive(Debug, PartialEq)]
struct Created {
    amount: i64,
    tax: Option<i64>,
}

type Read = fn(&Envelope) -> Result<Option<Created>, WireError>;

fn knows_1(envelope: &Envelope) -> Result<Option<Created>, WireError> {
    match &*envelope.event_type {
        "ItemListed" => {
            let WithTotal { total } = envelope.payload(1)?;
            Ok(Some(Created { amount: total.amount, tax: None }))
        }
        _ => Ok(None),
    }
}

/// Takes the price if the event has one, whichever version it says.
fn knows_1_and_2(envelope: &Envelope) -> Result<Option<Created>, WireError> {
    #[derive(Deserialize)]
    #[serde(untagged)]
    enum Sum {
        Price(WithPrice),
        Total(WithTotal),
    }
    match (&*envelope.event_type, envelope.version) {
        ("ItemListed", version @ (1 | 2)) => Ok(Some(match envelope.payload(version)? {
            Sum::Price(WithPrice { price }) => Created { amount: price.net + price.tax, tax: Some(price.tax) },
            Sum::Total(WithTotal { total }) => Created { amount: total.amount, tax: None },
        })),
        ("ItemListed", _) => Err(envelope.unknown_version()),
        _ => Ok(None),
    }
}

/// Writes down each item that it reads.
struct Books(Read);

impl EventHandler for Books {
    type Event = Created;

    fn decode(&self, envelope: &Envelope) -> Result<Option<Created>, WireError> {
        self.0(envelope)
    }

    async fn handle(&self, tx: &mut PgTransaction<'_>, _: &Envelope, order: &Created) -> Result<(), HandlerError> {
        let insert = sqlx::query("INSERT INTO books (amount, tax) VALUES ($1, $2)");
        insert.bind(order.amount).bind(order.tax).execute(&mut **tx).await?;
        Ok(())
    }
}

async fn publish(outbox: &Outbox, event: &impl DomainEvent) {
    let mut tx = outbox.db.begin().await.unwrap();
    let order = AggregateSequence { id: Uuid::now_v7(), sequence: 1 };
    append(&mut tx, order, event, &context()).await.unwrap();
    tx.commit().await.unwrap();
    drain(&outbox.relay()).await;
}

/// Delivers the whole stream to a new service that reads like this. Returns what became of each event, and the books.
async fn consume(outbox: &Outbox, read: Read) -> (Vec<Delivery>, Vec<(i64, Option<i64>)>) {
    let db = database(Postgres::shared().await.unwrap()).await;
    let table = "CREATE TABLE books (line bigserial PRIMARY KEY, amount bigint, tax bigint)";
    sqlx::query(table).execute(&db).await.unwrap();
    let subscription = Subscription::new(outbox.name.clone(), "books");
    let consumer = Consumer::new(db.clone(), subscription, Books(read), ConsumerConfig::default());
    let deliveries = consumer.deliver(&messages(&outbox.jetstream, &outbox.name.name).await).await.unwrap();
    let lines = sqlx::query_as("SELECT amount, tax FROM books ORDER BY line").fetch_all(&db).await.unwrap();
    (deliveries, lines)
}

#[tokio::test]
async fn producer_and_readers_move_to_a_new_version_in_any_order() {
    let outbox = Outbox::new().await;
    publish(&outbox, &WithTotal { total: Total { amount: 119 } }).await;
    publish(&outbox, &WithBoth { total: Total { amount: 119 }, price: Price { net: 100, tax: 19 } }).await;
    let applied = || vec![Delivery::Applied; 2];
    assert_eq!(consume(&outbox, knows_1).await, (applied(), vec![(119, None), (119, None)]));
    assert_eq!(consume(&outbox, knows_1_and_2).await, (applied(), vec![(119, None), (119, Some(19))]));
}

#[tokio::test]
async fn the_new_version_alone_is_kept_for_a_reader_that_is_too_old() {
    let outbox = Outbox::new().await;
    publish(&outbox, &WithPrice { price: Price { net: 100, tax: 19 } }).await;
    assert_eq!(consume(&outbox, knows_1).await, (vec![Delivery::Dead], vec![]));
    assert_eq!(consume(&outbox, knows_1_and_2).await, (vec![Delivery::Applied], vec![(119, Some(19))]));
}
