//! Text keys and timeouts: a reservation expires unless it is confirmed.
//! `cargo run --example inventory`.

use std::time::Duration;

use anyhow::Result;
use outbox_core::timeouts::Cancellation;
use outbox_core::{
    Broker, DomainEvent, EventContext, Handler, HandlerError, Handlers, Outbox, Received, Runtime,
    RuntimeConfig, StreamSpec, Transaction, timeouts,
};
use serde::{Deserialize, Serialize};
use test_support::await_rows;

#[derive(Serialize)]
struct StockChanged {
    available: i32,
}

impl DomainEvent for StockChanged {
    const AGGREGATE: &'static str = "sku";
    const TYPE: &'static str = "StockChanged";
}

#[derive(Serialize, Deserialize)]
struct ReservationExpired {
    sku: String,
    quantity: i32,
}

impl DomainEvent for ReservationExpired {
    const AGGREGATE: &'static str = "reservation";
    const TYPE: &'static str = "ReservationExpired";
}

async fn change_stock(tx: &mut Transaction, sku: &str, change: i32) -> Result<()> {
    let update = sqlx::query_scalar(
        "UPDATE stock SET available = available + $2 WHERE sku = $1 RETURNING available",
    );
    let available = update.bind(sku).bind(change).fetch_one(&mut **tx).await?;
    tx.append_next(sku, &StockChanged { available }).await?;
    Ok(())
}

/// Each reservation needs an id of its own, because a second timeout with the same key replaces the
/// first.
async fn reserve(
    outbox: &Outbox,
    id: &str,
    sku: &str,
    quantity: i32,
    hold: Duration,
) -> Result<()> {
    let mut tx = outbox.begin(&EventContext::new(id)).await?;
    change_stock(&mut tx, sku, -quantity).await?;
    timeouts::schedule(
        &mut tx,
        id,
        hold,
        &ReservationExpired {
            sku: sku.to_owned(),
            quantity,
        },
    )
    .await?;
    Ok(tx.commit().await?)
}

/// The reservation is confirmed only if its timeout could still be cancelled.
async fn confirm(outbox: &Outbox, id: &str) -> Result<Cancellation> {
    let mut tx = outbox.begin(&EventContext::new(id)).await?;
    let cancellation = timeouts::cancel::<ReservationExpired>(&mut tx, id).await?;
    tx.commit().await?;
    Ok(cancellation)
}

struct Release;

impl Handler<ReservationExpired> for Release {
    async fn handle(
        &self,
        tx: &mut Transaction,
        event: &Received<ReservationExpired>,
    ) -> Result<(), HandlerError> {
        Ok(change_stock(tx, &event.data.sku, event.data.quantity).await?)
    }
}

#[tokio::main]
async fn main() -> Result<()> {
    let nats = test_support::Nats::start().await?;
    let db = sqlx::PgPool::connect(&test_support::new_database("inventory").await?).await?;
    sqlx::raw_sql(
        "CREATE TABLE stock (sku text PRIMARY KEY, available int CHECK (available >= 0))",
    )
    .execute(&db)
    .await?;
    sqlx::raw_sql("INSERT INTO stock VALUES ('ABC-1', 10)")
        .execute(&db)
        .await?;
    outbox_core::migrate(&db).await?;
    let outbox = Outbox::new(db.clone());
    let runtime = Runtime::new(
        outbox.clone(),
        Broker::connect(nats.url(), "inventory").await?,
        RuntimeConfig::default(),
    )
    .publish(StreamSpec::new("stock", "/inventory"))
    .timeouts(Handlers::new().on(Release));
    tokio::spawn(runtime.run(Default::default()));

    reserve(&outbox, "first", "ABC-1", 3, Duration::from_mins(15)).await?;
    reserve(&outbox, "second", "ABC-1", 5, Duration::from_secs(1)).await?;
    await_rows(
        &db,
        "SELECT payload -> 'available' FROM outbox_events ORDER BY aggregate_sequence",
        &["7", "2", "7"],
    )
    .await;
    println!("ABC-1: 10 in stock, 2 after both reservations, 7 after the second has expired");
    assert_eq!(
        [
            confirm(&outbox, "first").await?,
            confirm(&outbox, "second").await?
        ],
        [Cancellation::Cancelled, Cancellation::NothingToCancel]
    );
    println!("only the first can be confirmed");
    Ok(())
}
