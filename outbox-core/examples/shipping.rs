//! Wait for the events of two streams, then call another system, with a cancellation at any point:
//! `cargo run --example shipping`.
//!
//! An order gets a shipping label once it is both created and paid. Two streams have no common
//! order, so either event may come first, and the cancellation may come before, between or after
//! them, or during the call. Three rules cover these cases:
//!
//! 1. Each handler records its fact in the order's row. The row lock makes the handlers of one
//!    order take turns.
//! 2. The handler that completes the row schedules a timeout without a delay. That timeout makes
//!    the call, with retries.
//! 3. A call cannot be taken back once it has started. Whoever sees both the label and the
//!    cancellation voids the label.
//!
//! The rules do not cover a restore of the database from a backup, which can lose the record of a
//! label. The events then come again, and if the cancellation is handled before the new call has
//! started, nobody learns of the label, so it stays booked. After a restore, compare the carrier's
//! labels with the cancelled orders.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::Result;
use outbox_core::{
    Broker, CallLimits, DomainEvent, EventContext, ExternalHandler, Handler, HandlerError,
    Handlers, Outbox, Received, Runtime, RuntimeConfig, StreamSpec, Subscription, Transaction,
    timeouts,
};
use serde::{Deserialize, Serialize};
use sqlx::{FromRow, PgPool};
use test_support::{Nats, await_rows, eventually, new_database};
use tokio::sync::Semaphore;

const SCHEMA: &str = r#"
    CREATE TABLE shipments (
        order_id     text COLLATE "C" PRIMARY KEY,
        is_created   boolean NOT NULL,
        is_paid      boolean NOT NULL,
        is_cancelled boolean NOT NULL,
        label        text,
        is_voided    boolean NOT NULL DEFAULT false
    )"#;

/// Declares an event that names an order.
macro_rules! event {
    ($name:ident, $aggregate:literal) => {
        #[derive(Serialize, Deserialize)]
        struct $name {
            order_id: String,
        }

        impl DomainEvent for $name {
            const AGGREGATE: &'static str = $aggregate;
            const TYPE: &'static str = stringify!($name);
        }
    };
}

event!(OrderCreated, "order");
event!(OrderCancelled, "order");
event!(PaymentCaptured, "payment");
// The service's own timeouts.
event!(BookLabel, "shipment");
event!(VoidLabel, "shipment");

#[derive(Default, FromRow)]
struct Shipment {
    is_created: bool,
    is_paid: bool,
    is_cancelled: bool,
    label: Option<String>,
}

/// Rule 1: adds `facts` to the order's row, which it creates if necessary, and locks the row until
/// the commit.
async fn record(tx: &mut Transaction, order_id: &str, facts: Shipment) -> sqlx::Result<Shipment> {
    sqlx::query_as(
        "INSERT INTO shipments AS known VALUES ($1, $2, $3, $4, $5)
         ON CONFLICT (order_id) DO UPDATE
         SET is_created = known.is_created OR $2, is_paid = known.is_paid OR $3,
             is_cancelled = known.is_cancelled OR $4, label = coalesce(known.label, $5)
         RETURNING *",
    )
    .bind(order_id)
    .bind(facts.is_created)
    .bind(facts.is_paid)
    .bind(facts.is_cancelled)
    .bind(facts.label)
    .fetch_one(&mut **tx)
    .await
}

/// Rule 2. The call cannot be part of this handler: it would run before the row is locked, and
/// could not know whether the other event has arrived.
async fn book_if_complete(
    tx: &mut Transaction,
    order_id: &str,
    facts: Shipment,
) -> Result<(), HandlerError> {
    let shipment = record(tx, order_id, facts).await?;
    if shipment.is_created && shipment.is_paid && !shipment.is_cancelled {
        timeouts::schedule(
            tx,
            order_id,
            Duration::ZERO,
            &BookLabel {
                order_id: order_id.to_owned(),
            },
        )
        .await?;
    }
    Ok(())
}

/// Rule 3.
async fn void_if_cancelled(
    tx: &mut Transaction,
    order_id: &str,
    facts: Shipment,
) -> Result<(), HandlerError> {
    let shipment = record(tx, order_id, facts).await?;
    if shipment.is_cancelled && shipment.label.is_some() {
        timeouts::schedule(
            tx,
            order_id,
            Duration::ZERO,
            &VoidLabel {
                order_id: order_id.to_owned(),
            },
        )
        .await?;
    }
    Ok(())
}

struct Shipping;

impl Handler<OrderCreated> for Shipping {
    async fn handle(
        &self,
        tx: &mut Transaction,
        event: &Received<OrderCreated>,
    ) -> Result<(), HandlerError> {
        book_if_complete(
            tx,
            &event.data.order_id,
            Shipment {
                is_created: true,
                ..Shipment::default()
            },
        )
        .await
    }
}

impl Handler<PaymentCaptured> for Shipping {
    async fn handle(
        &self,
        tx: &mut Transaction,
        event: &Received<PaymentCaptured>,
    ) -> Result<(), HandlerError> {
        book_if_complete(
            tx,
            &event.data.order_id,
            Shipment {
                is_paid: true,
                ..Shipment::default()
            },
        )
        .await
    }
}

impl Handler<OrderCancelled> for Shipping {
    async fn handle(
        &self,
        tx: &mut Transaction,
        event: &Received<OrderCancelled>,
    ) -> Result<(), HandlerError> {
        void_if_cancelled(
            tx,
            &event.data.order_id,
            Shipment {
                is_cancelled: true,
                ..Shipment::default()
            },
        )
        .await?;
        // This saves two calls. It fails if the booking has started, and `BookLabel` then finds the
        // cancellation.
        timeouts::cancel::<BookLabel>(tx, &event.data.order_id).await?;
        Ok(())
    }
}

impl ExternalHandler<BookLabel> for Carrier {
    type Output = String;

    async fn call(&self, event: &Received<BookLabel>) -> Result<String, HandlerError> {
        // The order's id is the idempotency key, so a repeated call returns the same label.
        self.book(&event.data.order_id).await
    }

    async fn handle(
        &self,
        tx: &mut Transaction,
        event: &Received<BookLabel>,
        label: &String,
    ) -> Result<(), HandlerError> {
        void_if_cancelled(
            tx,
            &event.data.order_id,
            Shipment {
                label: Some(label.clone()),
                ..Shipment::default()
            },
        )
        .await
    }
}

impl ExternalHandler<VoidLabel> for Carrier {
    type Output = ();

    async fn call(&self, event: &Received<VoidLabel>) -> Result<(), HandlerError> {
        self.labels().insert(event.data.order_id.clone(), "void");
        Ok(())
    }

    async fn handle(
        &self,
        tx: &mut Transaction,
        event: &Received<VoidLabel>,
        (): &(),
    ) -> Result<(), HandlerError> {
        sqlx::query("UPDATE shipments SET is_voided = true WHERE order_id = $1 RETURNING order_id")
            .bind(&event.data.order_id)
            .fetch_one(&mut **tx)
            .await?;
        Ok(())
    }
}

fn order_stream() -> StreamSpec {
    StreamSpec {
        name: "ORDERS".into(),
        subject_prefix: "orders".into(),
        source: "/order-service".into(),
    }
}

fn payment_stream() -> StreamSpec {
    StreamSpec {
        name: "PAYMENTS".into(),
        subject_prefix: "payments".into(),
        source: "/payment-service".into(),
    }
}

async fn start_shipping(nats: &Nats, carrier: &Carrier) -> Result<PgPool> {
    let db = PgPool::connect(&new_database("shipping").await?).await?;
    sqlx::raw_sql(SCHEMA).execute(&db).await?;
    outbox_core::migrate(&db).await?;
    let limits = CallLimits::from_timeout(Duration::from_secs(30)).with_concurrency(16);
    let broker = Broker::connect(nats.url(), "shipping").await?;
    let runtime = Runtime::new(Outbox::new(db.clone()), broker, RuntimeConfig::default())
        .with_consumer(
            Subscription::new(order_stream(), "shipping"),
            Handlers::new()
                .on::<OrderCreated>(Shipping)
                .on::<OrderCancelled>(Shipping)
                .ignoring(&["OrderPaid", "OrderDeclined", "OrderRefunded"]),
        )
        .with_consumer(
            Subscription::new(payment_stream(), "shipping").with_suffix("payments"),
            Handlers::new()
                .on::<PaymentCaptured>(Shipping)
                .ignoring(&["PaymentDeclined", "PaymentRefunded"]),
        )
        .with_timeouts(
            Handlers::new()
                .on_external::<BookLabel>(carrier.clone(), &limits)
                .on_external::<VoidLabel>(carrier.clone(), &limits),
        );
    // An application awaits this, because it returns the reason for a refused start.
    tokio::spawn(runtime.run(Default::default()));
    Ok(db)
}

// The rest plays the carrier and the two other services.

/// It books at once, and responds when it may. The first response for each order gets lost.
#[derive(Clone)]
struct Carrier {
    labels: Arc<Mutex<BTreeMap<String, &'static str>>>,
    may_respond: Arc<Semaphore>,
}

impl Carrier {
    fn labels(&self) -> std::sync::MutexGuard<'_, BTreeMap<String, &'static str>> {
        self.labels
            .lock()
            .unwrap_or_else(std::sync::PoisonError::into_inner)
    }

    async fn book(&self, key: &str) -> Result<String, HandlerError> {
        let is_first = !self.labels().contains_key(key);
        self.labels().entry(key.to_owned()).or_insert("booked");
        let _permit = self.may_respond.acquire().await?;
        if is_first {
            return Err(HandlerError::Unavailable("the response was lost".into()));
        }
        Ok(format!("label for {key}"))
    }
}

async fn start_producer(nats: &Nats, stream: StreamSpec) -> Result<Outbox> {
    let name = &stream.subject_prefix;
    let db = PgPool::connect(&new_database(name).await?).await?;
    outbox_core::migrate(&db).await?;
    let outbox = Outbox::new(db);
    let runtime = Runtime::new(
        outbox.clone(),
        Broker::connect(nats.url(), name).await?,
        RuntimeConfig::default(),
    );
    tokio::spawn(runtime.with_stream(stream).run(Default::default()));
    Ok(outbox)
}

async fn publish(outbox: &Outbox, key: &str, event: &(impl DomainEvent + Serialize)) -> Result<()> {
    let mut tx = outbox.begin(&EventContext::new(key)).await?;
    tx.append_next(key, event).await?;
    Ok(tx.commit().await?)
}

#[tokio::main]
async fn main() -> Result<()> {
    let nats = Nats::start().await?;
    let carrier = Carrier {
        labels: Arc::default(),
        may_respond: Arc::new(Semaphore::new(1)),
    };
    let orders = start_producer(&nats, order_stream()).await?;
    let payments = start_producer(&nats, payment_stream()).await?;
    let db = start_shipping(&nats, &carrier).await?;

    let await_column = async |id: &str, condition: &str| {
        await_rows(
            &db,
            &format!("SELECT {condition} FROM shipments WHERE order_id = '{id}'"),
            &["t"],
        )
        .await;
    };
    let create = async |id: &str| {
        publish(
            &orders,
            id,
            &OrderCreated {
                order_id: id.to_owned(),
            },
        )
        .await
    };
    let cancel = async |id: &str| {
        publish(
            &orders,
            id,
            &OrderCancelled {
                order_id: id.to_owned(),
            },
        )
        .await
    };
    let pay = async |id: &str| {
        publish(
            &payments,
            id,
            &PaymentCaptured {
                order_id: id.to_owned(),
            },
        )
        .await
    };

    let id = "cancelled before the payment";
    create(id).await?;
    cancel(id).await?;
    await_column(id, "is_cancelled").await;
    pay(id).await?;
    await_column(id, "is_paid").await;

    let id = "paid before it was created";
    pay(id).await?;
    await_column(id, "is_paid").await;
    create(id).await?;
    await_column(id, "label IS NOT NULL").await;

    let id = "cancelled during the call";
    let silence = carrier.may_respond.acquire().await?;
    create(id).await?;
    pay(id).await?;
    let is_booked = async || carrier.labels().contains_key(id).ok_or("not yet");
    eventually(Duration::from_secs(30), "the call has started", is_booked).await;
    cancel(id).await?;
    await_column(id, "is_cancelled").await;
    drop(silence);
    await_column(id, "is_voided").await;

    let id = "cancelled after the call";
    create(id).await?;
    pay(id).await?;
    await_column(id, "label IS NOT NULL").await;
    cancel(id).await?;
    await_column(id, "is_voided").await;

    let labels: Vec<String> = carrier
        .labels()
        .iter()
        .map(|(order, state)| format!("{order}: {state}"))
        .collect();
    println!(
        "cancelled before the payment: no label\n{}",
        labels.join("\n")
    );
    let expected = [
        "cancelled after the call: void",
        "cancelled during the call: void",
        "paid before it was created: booked",
    ];
    assert_eq!(labels, expected);
    Ok(())
}
