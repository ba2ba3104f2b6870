//! Pull requests, with which the consumer asks the broker for the next messages of its durable
//! consumer.
//!
//! async-nats has pull requests too, but they drop a message whose publisher wrote a status into
//! the headers, because they take the message for a status from the broker. This module tells the
//! two apart by the reply subject: a message of the stream has a reply subject for its ack, and a
//! status from the broker has none.

use std::time::Duration;

use async_nats::{StatusCode, Subscriber, jetstream};
use futures::StreamExt;
use serde_json::json;
use tokio::time::timeout;

use super::subscription::Subscription;
use crate::event::WireMessage;
use crate::nats::broker::{Broker, BrokerError, REQUEST_TIMEOUT};
use crate::nats::message::received;

/// How long the broker keeps a pull request open. The time is short because a shutdown waits for
/// the current request to end.
pub const EXPIRY: Duration = Duration::from_millis(500);

/// The most bytes that one request asks for. The broker closes a connection when 64 MB are waiting
/// to be sent to it (`max_pending`), so a request stays well below that size.
const MAX_BYTES: usize = 32 * 1024 * 1024;

/// One pull request, and the messages that the broker sends in response.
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
        // The largest message that the broker accepts must fit into one request, or that message
        // could never be delivered.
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

    /// Returns the next message, together with the handle that acknowledges the message. Returns
    /// `None` when the request has ended.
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
        // If an administrator has set `headers_only` on the durable consumer, messages arrive
        // without their payloads. Read the whole message from the stream, because the event would
        // otherwise become a dead letter.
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

    /// Ends the request. If payloads were missing, the request ends with an error, because an error
    /// makes the fetch loop check the settings of the durable consumer again.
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

/// Caps `value` at a limit of the durable consumer. A limit of zero means that there is no limit.
fn cap<T: Ord + Default>(value: T, limit: T) -> T {
    if limit == T::default() {
        value
    } else {
        value.min(limit)
    }
}
