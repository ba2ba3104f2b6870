//! Pull requests, with which the consumer asks the broker for the next messages of its durable
//! consumer.
//!
//! async-nats has pull requests too, but they drop a message whose publisher wrote a status into
//! the headers, because they take the message for a status from the broker. This module tells the
//! two apart by the reply subject: a message of the stream has a reply subject for its ack, and a
//! status from the broker has none.
//!
//! A status is not always the last reply. A cluster sends a message only after a quorum of its
//! servers has recorded the delivery, but it sends a status at once. So "Batch Completed" can
//! arrive before all 250 messages of its batch. If the pull ended there, the broker would deliver
//! those messages again after the ack wait, the next pull would drop them in the same way, and a
//! backlog would never drain.

use std::time::Duration;

use async_nats::{Message, StatusCode, Subscriber, jetstream};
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

/// How long a pull waits for each outstanding message once the broker has reported an error. The
/// time is short because a server that is shutting down may never send them.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(250);

/// The header in which a status says how many of the requested messages the broker will not send.
const PENDING_MESSAGES: &str = "Nats-Pending-Messages";

/// The most bytes that one request asks for. The broker closes a connection when 64 MB are waiting
/// to be sent to it (`max_pending`), so a request stays well below that size.
const MAX_BYTES: usize = 32 * 1024 * 1024;

/// One pull request, and the messages that the broker sends in response.
pub struct Pull<'a> {
    broker: &'a Broker,
    stream: &'a str,
    context: jetstream::Context,
    replies: Subscriber,
    /// How many messages may still arrive.
    remaining: usize,
    /// The error in the broker's status, which is returned after the outstanding messages.
    error: Option<BrokerError>,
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
            error: None,
            is_headers_only: false,
        })
    }

    /// Returns the next message, together with the handle that acknowledges the message. Returns
    /// `None` when the request has ended.
    pub async fn next(&mut self) -> Result<Option<(WireMessage, jetstream::Message)>, BrokerError> {
        let Some(message) = self.receive().await else {
            return self.end();
        };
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

    /// Waits for the next message of the stream. Returns `None` if no more will arrive.
    async fn receive(&mut self) -> Option<Message> {
        while self.remaining > 0 {
            let limit = match self.error {
                Some(_) => DRAIN_TIMEOUT,
                None => EXPIRY + REQUEST_TIMEOUT,
            };
            let Ok(Some(message)) = timeout(limit, self.replies.next()).await else {
                self.error
                    .get_or_insert_with(|| BrokerError::request("the pull timed out"));
                break;
            };
            if message.reply.is_some() {
                self.remaining -= 1;
                return Some(message);
            }
            self.note_status(&message);
        }
        None
    }

    /// Works out from a status how many messages are still on their way. For example, we have asked
    /// for 250 and received 30, and the status says that 210 are pending. Then 10 are on their way.
    /// An error such as "Server Shutdown" has no such number, so `remaining` stays as it is.
    fn note_status(&mut self, message: &Message) {
        // A reply without a status comes from another client, such as a tool that subscribes to `>`
        // and answers everything. The broker still has our request, and will deliver to it.
        let Some(status) = message.status else {
            return;
        };
        let pending = message
            .headers
            .as_ref()
            .and_then(|headers| headers.get(PENDING_MESSAGES)?.as_str().parse().ok());
        self.remaining = self.remaining.saturating_sub(pending.unwrap_or(0));
        match (status, message.description.as_deref().unwrap_or_default()) {
            (StatusCode::TIMEOUT, _) | (_, "Batch Completed" | "Message Size Exceeds MaxBytes") => {
            }
            (status, reason) => {
                let error = format!("the broker ended the pull: {status} {reason}");
                self.error = Some(BrokerError::request(error));
            }
        }
    }

    /// Ends the request. If payloads were missing, the request ends with an error, because an error
    /// makes the fetch loop check the settings of the durable consumer again.
    fn end<T>(&mut self) -> Result<Option<T>, BrokerError> {
        if let Some(error) = self.error.take() {
            return Err(error);
        }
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
