//! The part of a stream that a subscription will still get.

use std::ops::RangeInclusive;
use std::time::Duration;

use async_nats::jetstream::consumer::Info;
use async_nats::jetstream::context::ConsumerInfoErrorKind;
use outbox_core::internal::shared::max_age;
use outbox_core::{Broker, BrokerError};
use time::OffsetDateTime;

/// The longest backlog that the audit reads only to verify the marks that point into it.
const MAX_VERIFIED: u64 = 10_000;

pub(super) struct Backlog {
    /// The stream sequences of the messages that wait. The range is empty if none does.
    pub sequences: RangeInclusive<u64>,
    /// `None` if the durable consumer does not exist.
    pub durable_created: Option<OffsetDateTime>,
    max_age: Duration,
}

impl Backlog {
    /// `redelivery_after` is the checkpoint after which the reconciler is going to deliver the
    /// messages again, if it is. Fails if the stream does not exist.
    pub async fn read(
        broker: &Broker,
        stream: &str,
        durable: &str,
        redelivery_after: Option<u64>,
    ) -> Result<Self, BrokerError> {
        // Read the stream first. If the durable is idle afterwards, it has passed this end.
        let stream = broker.stream(stream).await?;
        let state = &stream.cached_info().state;
        let read_durable = async || match stream.consumer_info(durable).await {
            Ok(durable) => Ok(Some(durable)),
            Err(error) if error.kind() == ConsumerInfoErrorKind::NotFound => Ok(None),
            Err(error) => Err(BrokerError::request(error)),
        };
        let mut durable = read_durable().await?;
        // A leader that was just elected has not counted its messages yet, and looks idle.
        let may_be_uncounted = |it: &Info| {
            (it.num_ack_pending, it.num_pending) == (0, 0)
                && it
                    .cluster
                    .as_ref()
                    .is_some_and(|it| !it.replicas.is_empty())
        };
        if durable.as_ref().is_some_and(may_be_uncounted) {
            tokio::time::sleep(Duration::from_secs(1)).await;
            durable = read_durable().await?;
        }
        let settled = match &durable {
            Some(durable) => settled_up_to(durable, state.last_sequence)?,
            // The service creates the durable when it runs, and then gets the whole stream.
            None => 0,
        };
        let first = settled.min(redelivery_after.unwrap_or(u64::MAX)) + 1;
        Ok(Self {
            sequences: first.max(state.first_sequence)..=state.last_sequence,
            durable_created: durable.map(|durable| durable.created),
            max_age: max_age(&stream),
        })
    }

    /// Returns true if we take it on trust that the event with this mark waits in the stream.
    ///
    /// A mark proves nothing, because its sequence may come from another broker, or its message may
    /// be damaged. But reading a million waiting messages every hour would slow down a consumer that
    /// is behind already. A wrong mark only delays the finding until the consumer has passed it.
    pub fn is_assumed_to_have(&self, mark: u64) -> bool {
        self.sequences.contains(&mark)
            && self.sequences.end() - self.sequences.start() >= MAX_VERIFIED
    }

    /// Returns true if a message of this time was gone when the durable consumer was created.
    pub fn had_expired_before_durable(&self, published_at: OffsetDateTime) -> bool {
        self.durable_created
            .is_some_and(|created| created - published_at > self.max_age)
    }
}

/// Returns the last message up to which the broker will deliver nothing more. The ack floor alone
/// would not do, because it stays behind a message that the broker has skipped.
fn settled_up_to(durable: &Info, stream_end: u64) -> Result<u64, BrokerError> {
    // Without a leader, a cluster answers with zeros, which look like a durable with nothing to do.
    if durable
        .cluster
        .as_ref()
        .is_some_and(|cluster| cluster.leader.is_none())
    {
        return Err(BrokerError::request(format!(
            "the consumer {} has no leader",
            durable.name
        )));
    }
    Ok(match (durable.num_ack_pending, durable.num_pending) {
        (0, 0) => stream_end,
        (0, _) => durable.delivered.stream_sequence,
        _ => durable.ack_floor.stream_sequence,
    })
}
