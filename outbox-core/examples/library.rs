//! `pattern.rs` with outbox-core: `cargo run --example library`.

use anyhow::Result;
use outbox_core::{
    Broker, DomainEvent, EventContext, Handler, HandlerError, Handlers, Outbox, Received, Runtime,
    RuntimeConfig, StreamSpec, Subscription, Transaction,
};
use tokio_util::sync::CancellationToken;

#[derive(serde::Serialize, serde::Deserialize)]
struct OrderCreated {
    order_id: String,
}

impl DomainEvent for OrderCreated {
    const AGGREGATE: &'static str = "order";
    const TYPE: &'static str = "OrderCreated";
}

async fn place_order(outbox: &Outbox, id: &str) -> Result<()> {
    let mut tx = outbox.begin(&EventContext::new("request-1")).await?;
    let insert = sqlx::query("INSERT INTO orders VALUES ($1) ON CONFLICT DO NOTHING").bind(id);
    if insert.execute(&mut *tx).await?.rows_affected() == 0 {
        return Ok(()); // a repeated request changes nothing, so it has no event
    }
    let order_id = id.to_owned();
    tx.append(id, 1, &OrderCreated { order_id })?;
    Ok(tx.commit().await?)
}

struct Ship;

impl Handler<OrderCreated> for Ship {
    async fn handle(
        &self,
        tx: &mut Transaction,
        event: &Received<OrderCreated>,
    ) -> Result<(), HandlerError> {
        sqlx::query("INSERT INTO shipments VALUES ($1)")
            .bind(&event.data.order_id)
            .execute(&mut **tx)
            .await?;
        Ok(())
    }
}

#[tokio::main]
async fn main() -> Result<()> {
    let nats = test_support::Nats::start().await?;
    let db = sqlx::PgPool::connect(&test_support::new_database("shop").await?).await?;
    let tables = r#"CREATE TABLE orders (id text COLLATE "C" PRIMARY KEY);
                    CREATE TABLE shipments (order_id text)"#;
    sqlx::raw_sql(tables).execute(&db).await?;

    // One process plays both services here. Usually each has its own database and runtime.
    outbox_core::migrate(&db).await?;
    let outbox = Outbox::new(db.clone());
    let orders = StreamSpec {
        name: "ORDERS".into(),
        subject_prefix: "orders".into(),
        source: "/shop".into(),
    };
    let runtime = Runtime::new(
        outbox.clone(),
        Broker::connect(nats.url(), "shop").await?,
        RuntimeConfig::default(),
    )
    .with_stream(orders.clone())
    .with_consumer(
        Subscription::new(orders, "shipping"),
        Handlers::new().on(Ship).ignoring(&[]),
    );
    let shutdown = CancellationToken::new();
    let running = tokio::spawn(runtime.run(shutdown.clone()));

    place_order(&outbox, "order-1").await?;
    test_support::await_rows(&db, "SELECT order_id FROM shipments", &["order-1"]).await;
    println!("order-1 is shipped");
    shutdown.cancel();
    Ok(running.await??)
}
