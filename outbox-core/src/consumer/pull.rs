//! Pull requests to a durable consumer.
//!
//! The pull of async-nats drops a message whose publisher wrote a status into its headers. This one
//! tells the broker's own statuses by their missing reply subject.

use std::time::Duration;

use async_nats::{StatusCode, Subscriber, jetstream};
use futures::StreamExt;
use serde_json::json;
use tokio::time::timeout;

use super::subscription::Subscription;
use crate::event::WireMessage;
use crate::nats::broker::{Broker, BrokerError, REQUEST_TIMEOUT};
use crate::nats::message::received;

/// How long the broker keeps a request. A shutdown waits for its end.
pub const EXPIRY: Duration = Duration::from_millis(500);

/// The broker closes a connection when 64 MB wait for it (`max_pending`).
const MAX_BYTES: usize = 32 * 1024 * 1024;

pub struct Pull<'a> {
    broker: &'a Broker,
    stream: &'a str,
    context: jetstream::Context,
    replies: Subscriber,
    remaining: usize,
    is_headers_only: bool,
}

impl<'a> Pull<'a> {
    pub async fn request(
        broker: &'a Broker,
        subscription: &'a Subscription,
        durable: &jetstream::consumer::Config,
        limit: usize,
    ) -> Result<Self, BrokerError> {
        let stream = &subscription.stream.name;
        let inbox = broker.client.new_inbox();
        let replies = broker
            .client
            .subscribe(inbox.clone())
            .await
            .map_err(BrokerError::request)?;
        // One message must always fit.
        let max_bytes = MAX_BYTES.max(2 * broker.client.server_info().max_payload);
        let limit = cap(limit, durable.max_batch as usize);
        let expires = cap(EXPIRY, durable.max_expires).as_nanos() as u64;
        let request = json!({"batch": limit, "expires": expires, "max_bytes": cap(max_bytes, durable.max_bytes as usize)});
        let subject = format!(
            "{}.CONSUMER.MSG.NEXT.{stream}.{}",
            broker.api_prefix, subscription.durable
        );
        broker
            .client
            .publish_with_reply(subject, inbox, request.to_string().into())
            .await
            .map_err(BrokerError::request)?;
        Ok(Self {
            broker,
            stream,
            context: broker.jetstream(REQUEST_TIMEOUT),
            replies,
            remaining: limit,
            is_headers_only: false,
        })
    }

    /// The next message, and its handle for acks; `None` at the end of the request.
    pub async fn next(&mut self) -> Result<Option<(WireMessage, jetstream::Message)>, BrokerError> {
        if self.remaining == 0 {
            return self.end();
        }
        let message = timeout(EXPIRY + REQUEST_TIMEOUT, self.replies.next())
            .await
            .ok()
            .flatten();
        let message = message.ok_or_else(|| BrokerError::request("the pull timed out"))?;
        if message.reply.is_none() {
            return match (
                message.status.unwrap_or_default(),
                message.description.as_deref().unwrap_or_default(),
            ) {
                (StatusCode::TIMEOUT | StatusCode::NOT_FOUND, _)
                | (_, "Message Size Exceeds MaxBytes") => self.end(),
                (status, reason) => Err(BrokerError::request(format!(
                    "the broker ended the pull: {status} {reason}"
                ))),
            };
        }
        self.remaining -= 1;
        let handle = jetstream::Message {
            message,
            context: self.context.clone(),
        };
        let mut message = received(&handle);
        // An administrator has set `headers_only` on the durable consumer.
        if message.payload.is_empty()
            && message.headers.contains_key("Nats-Msg-Size")
            && let Some(sequence) = message.stream_sequence
            && let Some(stored) = self.broker.message_at(self.stream, sequence as u64).await?
        {
            self.is_headers_only |= !stored.message.payload.is_empty();
            message = stored.message;
        }
        Ok(Some((message, handle)))
    }

    /// An error makes the consumer check its durable again.
    fn end<T>(&self) -> Result<Option<T>, BrokerError> {
        if self.is_headers_only {
            Err(BrokerError::request(
                "the durable consumer has headers_only",
            ))
        } else {
            Ok(None)
        }
    }
}

/// Applies a limit of the durable, where zero means none.
fn cap<T: Ord + Default>(value: T, limit: T) -> T {
    if limit == T::default() {
        value
    } else {
        value.min(limit)
    }
}
