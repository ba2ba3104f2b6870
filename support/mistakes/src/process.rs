//! A simulated process with its connections and crash points.

use std::collections::HashSet;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context, Error, Result};
use async_nats::jetstream;
use async_nats::jetstream::consumer::pull;
use async_nats::jetstream::message::PublishMessage;
use futures::StreamExt;
use outbox_core::StreamSpec;
use serde::{Deserialize, Serialize};
use sqlx::postgres::PgPoolOptions;
use sqlx::{FromRow, PgPool};
use test_support::Proxy;
use tokio::sync::Notify;

/// How long a publish waits for its ack.
pub const ACK_TIMEOUT: Duration = Duration::from_millis(1_500);

/// How long the broker waits for an acknowledgement before it delivers a message again.
pub const ACK_WAIT: Duration = Duration::from_millis(1_500);

/// The consumer's name at the broker.
pub const BILLING: &str = "billing";

/// What happened to an order, as a row and as a message.
#[derive(Debug, Clone, Serialize, Deserialize, FromRow)]
pub struct Event {
    /// The same for each message about this event.
    pub event_id: String,
    pub order_id: i64,
    /// `placed`, `paid` or `cancelled`.
    pub status: String,
}

impl Event {
    pub fn new(order_id: i64, status: &str) -> Self {
        Self {
            event_id: uuid::Uuid::now_v7().to_string(),
            order_id,
            status: status.to_owned(),
        }
    }
}

/// One process, with connections of its own.
#[derive(Clone)]
pub struct Process {
    pub db: PgPool,
    pub broker_url: String,
    pub stream: StreamSpec,
    pub broker_proxy: Arc<Proxy>,
    pub database_proxy: Arc<Proxy>,
    jetstream: jetstream::Context,
    crash: Option<Crash>,
}

#[derive(Clone)]
struct Crash {
    point: &'static str,
    /// The orders at which it has died.
    orders: Arc<Mutex<HashSet<i64>>>,
    happens: Arc<Notify>,
}

impl Process {
    pub async fn start(database_url: &str, broker_url: &str, stream: StreamSpec) -> Result<Self> {
        let (database_url, database_proxy) = Proxy::of(database_url).await?;
        let (broker_url, broker_proxy) = Proxy::of(broker_url).await?;
        let db = PgPoolOptions::new()
            .max_connections(8)
            .connect(&database_url)
            .await?;
        let mut jetstream = jetstream::new(async_nats::connect(&broker_url).await?);
        jetstream.set_timeout(ACK_TIMEOUT);
        let broker_proxy = Arc::new(broker_proxy);
        let database_proxy = Arc::new(database_proxy);
        Ok(Self {
            db,
            broker_url,
            stream,
            broker_proxy,
            database_proxy,
            jetstream,
            crash: None,
        })
    }

    /// The same process, which dies once at this moment of each third order.
    pub fn with_crash_at(&self, point: &'static str) -> Self {
        Self {
            crash: Some(Crash {
                point,
                orders: Arc::default(),
                happens: Arc::default(),
            }),
            ..self.clone()
        }
    }

    /// Never returns if the process crashes here.
    pub async fn crash_point(&self, point: &str, order: i64) {
        let Some(crash) = self
            .crash
            .as_ref()
            .filter(|crash| crash.point == point && order % 3 == 0)
        else {
            return;
        };
        if crash
            .orders
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .insert(order)
        {
            crash.happens.notify_one();
            std::future::pending().await
        }
    }

    pub fn has_crashed_at(&self, order: i64) -> bool {
        let has_died = |crash: &Crash| {
            crash
                .orders
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
                .contains(&order)
        };
        self.crash.as_ref().is_some_and(has_died)
    }

    /// Runs `work` until it ends or the process dies.
    pub async fn run(&self, work: impl Future<Output = Result<()>>) -> Result<()> {
        let death = async {
            match &self.crash {
                Some(crash) => crash.happens.notified().await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            ended = work => ended,
            () = death => Ok(()),
        }
    }

    /// Publishes an event and waits for the stream's ack. The broker drops a second message with
    /// the same event id while it remembers the first.
    pub async fn publish(&self, event: &Event) -> Result<()> {
        let subject = format!("{}.{}", self.stream.subject_prefix, event.status);
        let message = PublishMessage::build()
            .message_id(&event.event_id)
            .payload(serde_json::to_vec(event)?.into());
        self.jetstream.send_publish(subject, message).await?.await?;
        Ok(())
    }

    /// The events of the stream that no process has acknowledged, as they come.
    pub async fn subscribe(&self) -> Result<Subscription> {
        let stream = self.jetstream.get_stream(&self.stream.name).await?;
        let durable = pull::Config {
            durable_name: Some(BILLING.to_owned()),
            ack_wait: ACK_WAIT,
            ..Default::default()
        };
        let consumer = stream.get_or_create_consumer(BILLING, durable).await?;
        Ok(Subscription(consumer.messages().await?))
    }
}

pub struct Subscription(pull::Stream);

impl Subscription {
    /// Waits for the next event, and returns it with its message.
    pub async fn next(&mut self) -> Result<(Event, Message)> {
        let message = self.0.next().await.context("the subscription ended")??;
        Ok((serde_json::from_slice(&message.payload)?, Message(message)))
    }
}

/// A message that the broker delivers again if no acknowledgement arrives.
pub struct Message(jetstream::Message);

impl Message {
    pub async fn ack(&self) -> Result<()> {
        self.0.ack().await.map_err(Error::from_boxed)
    }

    /// Acknowledges, and waits for the broker's confirmation.
    pub async fn double_ack(&self) -> Result<()> {
        self.0.double_ack().await.map_err(Error::from_boxed)
    }
}
