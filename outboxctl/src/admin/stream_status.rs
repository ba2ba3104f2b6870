//! The state of streams and durable consumers.

use async_nats::jetstream::consumer::Info;
use async_nats::jetstream::context::ConsumerInfoErrorKind;
use async_nats::jetstream::response::Response;
use futures::future::try_join_all;
use outbox_core::nats::REQUEST_TIMEOUT;
use outbox_core::{Broker, BrokerError};
use serde::{Deserialize, Serialize};
use serde_json::json;
use time::OffsetDateTime;

/// A stream, as the broker describes it.
#[derive(Debug, Clone, Serialize)]
#[allow(missing_docs)]
pub struct StreamStatus {
    pub name: String,
    pub messages: u64,
    pub bytes: u64,
    pub first_sequence: u64,
    pub last_sequence: u64,
    /// `None` if the stream keeps messages without limit of age.
    pub max_age_seconds: Option<f64>,
    pub consumers: Vec<ConsumerStatus>,
    /// The names of the consumers that `consumers` lacks, because they have not responded. On a
    /// cluster, that happens while a consumer has no leader.
    #[serde(skip)]
    pub silent_consumers: Vec<String>,
}

/// A durable consumer, as the broker describes it.
#[derive(Debug, Clone, Serialize)]
#[allow(missing_docs)]
pub struct ConsumerStatus {
    pub stream: String,
    pub name: String,
    /// The consumer's lag: how many messages the broker has not delivered yet.
    pub pending: u64,
    /// How many messages are delivered, but not acknowledged yet.
    pub ack_pending: u64,
    pub redelivered: u64,
    /// The stream sequence of the last delivered message.
    pub delivered_up_to: u64,
    /// The stream sequence up to which every message is acknowledged.
    pub acknowledged_up_to: u64,
    /// How long the consumer has made no progress, by this machine's clock. The time counts from
    /// the last ack or from the arrival of the oldest waiting message, whichever is later. So a
    /// consumer does not look stuck when a message arrives after a quiet night.
    pub idle_seconds: f64,
    /// True if an administrator has paused the consumer.
    pub is_paused: bool,
}

impl ConsumerStatus {
    async fn of(broker: &Broker, info: Info) -> Result<Self, BrokerError> {
        let mut waits_since = None;
        if info.num_pending > 0 || info.num_ack_pending > 0 {
            let next = info.ack_floor.stream_sequence + 1;
            waits_since = broker
                .next_message(&info.stream_name, next)
                .await?
                .map(|stored| stored.stored_at);
        }
        // A delivery does not count as progress, because a consumer that is stuck on one message
        // gets that message again and again.
        let moves = [Some(info.created), info.ack_floor.last_active, waits_since];
        let idle = moves
            .into_iter()
            .flatten()
            .max()
            .map(|last_move| OffsetDateTime::now_utc() - last_move);
        Ok(Self {
            stream: info.stream_name,
            name: info.name,
            pending: info.num_pending,
            ack_pending: info.num_ack_pending as u64,
            redelivered: info.num_redelivered as u64,
            delivered_up_to: info.delivered.stream_sequence,
            acknowledged_up_to: info.ack_floor.stream_sequence,
            idle_seconds: idle.map_or(0.0, |idle| idle.as_seconds_f64().max(0.0)),
            is_paused: info.paused,
        })
    }
}

/// The status of a stream and its durable consumers.
pub async fn stream_status(broker: &Broker, name: &str) -> Result<StreamStatus, BrokerError> {
    let stream = broker.stream(name).await?;
    let info = stream.cached_info();
    let max_age = info.config.max_age;
    let ConsumerList { consumers, missing } = list_consumers(broker, name).await?;
    let durable = consumers
        .into_iter()
        .filter(|info| info.config.durable_name.is_some());
    let consumers = try_join_all(durable.map(|info| ConsumerStatus::of(broker, info))).await?;
    Ok(StreamStatus {
        name: info.config.name.clone(),
        messages: info.state.messages,
        bytes: info.state.bytes,
        first_sequence: info.state.first_sequence,
        last_sequence: info.state.last_sequence,
        max_age_seconds: (!max_age.is_zero()).then_some(max_age.as_secs_f64()),
        consumers,
        silent_consumers: missing,
    })
}

/// The broker's response to `CONSUMER.LIST`.
#[derive(Default, Deserialize)]
struct ConsumerList {
    consumers: Vec<Info>,
    #[serde(default)]
    missing: Vec<String>,
}

/// Lists the consumers of a stream. async-nats has such a list too, but it drops `missing`, so a
/// consumer that has not responded would look as if it did not exist.
async fn list_consumers(broker: &Broker, stream: &str) -> Result<ConsumerList, BrokerError> {
    #[derive(Deserialize)]
    struct Page {
        total: usize,
        limit: usize,
        #[serde(flatten)]
        list: ConsumerList,
    }

    let jetstream = broker.jetstream(REQUEST_TIMEOUT);
    let mut all = ConsumerList::default();
    let mut offset = 0;
    loop {
        let request = json!({"offset": offset});
        let response = jetstream.request(format!("CONSUMER.LIST.{stream}"), &request);
        let page: Page = match response.await.map_err(BrokerError::request)? {
            Response::Ok(page) => page,
            Response::Err { error } => return Err(BrokerError::request(error)),
        };
        all.consumers.extend(page.list.consumers);
        all.missing.extend(page.list.missing);
        offset += page.limit.max(1);
        if offset >= page.total {
            return Ok(all);
        }
    }
}

/// The status of a durable consumer; `None` if the broker has no such consumer.
pub async fn consumer_status(
    broker: &Broker,
    stream: &str,
    durable: &str,
) -> Result<Option<ConsumerStatus>, BrokerError> {
    match broker.stream(stream).await?.consumer_info(durable).await {
        Ok(info) => Ok(Some(ConsumerStatus::of(broker, info).await?)),
        Err(error) if matches!(error.kind(), ConsumerInfoErrorKind::NotFound) => Ok(None),
        Err(error) => Err(BrokerError::request(error)),
    }
}
