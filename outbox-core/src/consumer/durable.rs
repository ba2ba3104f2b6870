//! Creates and validates the *durable consumer*: the broker's record of which messages a
//! subscription has acknowledged. The fetch loop does this before it pulls, and again after each
//! error and each reconnect.
//!
//! The library updates only a durable that it has created itself. If an administrator has created
//! the durable, the library checks the settings and reports a wrong one, but never changes them.

use async_nats::jetstream::consumer::{AckPolicy, Config, DeliverPolicy, Info, PriorityPolicy};
use async_nats::jetstream::context::ConsumerInfoErrorKind;
use async_nats::jetstream::stream::{RetentionPolicy, Stream};
use sqlx::PgPool;
use time::OffsetDateTime;

use super::releases::other_filters;
use super::subscription::{Start, Subscription};
use crate::config::ConsumerConfig;
use crate::db::with_db_timeout;
use crate::nats::broker::{Broker, BrokerError};
use crate::nats::stream::enum_name;
use crate::nats::subject;

/// The metadata key that marks a durable as *managed*, which means that this library has created
/// the durable and may update it.
const MANAGED: &str = "outbox-core.managed";

/// What the fetch loop needs to know about the durable consumer.
pub struct Durable {
    pub config: Config,
    /// The start time of the subscription or of its durable, whichever is earlier. `None` means the
    /// beginning of the stream.
    pub start_time: Option<OffsetDateTime>,
}

pub fn is_managed(durable: &Info) -> bool {
    durable.config.metadata.contains_key(MANAGED)
}

/// Returns true if the broker has nothing to deliver and waits for no ack.
///
/// While a durable has no leader, a cluster reports no pending messages, however many there are. Only a
/// leader has waiting pull requests, so the numbers count only with such a request.
pub fn is_idle(durable: &Info) -> bool {
    durable.num_waiting > 0 && durable.num_pending == 0 && durable.num_ack_pending == 0
}

/// Returns the time at which the durable starts, or `None` if its start is not a time, as when the
/// durable starts at the beginning of the stream.
pub fn start_time(durable: &Info) -> Option<OffsetDateTime> {
    match durable.config.deliver_policy {
        DeliverPolicy::ByStartTime { start_time } => Some(start_time),
        DeliverPolicy::New => Some(durable.created),
        _ => None,
    }
}

/// Returns the subscription's durable consumer. Creates the durable if it is missing, and updates a
/// managed durable whose settings are out of date. Fails if the stream or the durable has a setting
/// under which events could be missed.
pub async fn ensure(
    db: &PgPool,
    broker: &Broker,
    subscription: &Subscription,
    config: &ConsumerConfig,
) -> Result<Durable, BrokerError> {
    let name = &subscription.durable;
    let misconfigured = |reason| {
        BrokerError::Misconfigured(format!(
            "consumer {name} of stream {}: {reason}",
            subscription.stream.name
        ))
    };
    let stream = broker.stream(&subscription.stream.name).await?;
    check_subscription(&stream, subscription).map_err(misconfigured)?;
    let start = with_db_timeout(subscription.start_time(db))
        .await
        .map_err(BrokerError::request)?;
    let wanted = Config {
        durable_name: Some(name.clone()),
        filter_subject: subscription.filter.clone(),
        ack_wait: config.ack_wait,
        // Redeliver without a limit. If the broker gave up on a message, the event would be lost
        // without a trace. The inbox decides when to give up, and stores a dead letter.
        max_deliver: -1,
        // No limit, because each instance limits itself with its prefetch window. The broker's
        // default of 1,000 applies to all instances together, and would cap their concurrent calls.
        max_ack_pending: -1,
        metadata: [(MANAGED.to_owned(), "true".to_owned())].into(),
        ..Config::default()
    };
    let found = match stream.consumer_info(name).await {
        Ok(found)
            if is_managed(&found)
                && (found.config.ack_wait != wanted.ack_wait
                    || check(&found, subscription, broker).is_err()) =>
        {
            let Config {
                deliver_policy,
                max_ack_pending,
                metadata,
                ..
            } = found.config.clone();
            // The filter only ever widens. Another running release may still need the present
            // filter, and with a narrower filter the broker would skip that release's messages.
            let filter_subject = subject::union(&found.config.filter_subject, &subscription.filter);
            let update = Config {
                deliver_policy,
                max_ack_pending,
                metadata,
                filter_subject,
                ..wanted
            };
            stream
                .update_consumer(update)
                .await
                .map_err(BrokerError::request)?
                .cached_info()
                .clone()
        }
        Ok(found) => found,
        Err(error) if error.kind() == ConsumerInfoErrorKind::NotFound => {
            let deliver_policy = start.map_or(DeliverPolicy::All, |start_time| {
                DeliverPolicy::ByStartTime { start_time }
            });
            let filter_subject = with_db_timeout(other_filters::widest(db, subscription))
                .await
                .map_err(BrokerError::request)?;
            let created = stream
                .create_consumer_strict(Config {
                    deliver_policy,
                    filter_subject,
                    ..wanted
                })
                .await;
            created.map_err(BrokerError::request)?.cached_info().clone()
        }
        Err(error) => return Err(BrokerError::request(error)),
    };
    check(&found, subscription, broker).map_err(misconfigured)?;
    if found.config.ack_wait != config.ack_wait {
        tracing::info!(consumer = name, ack_wait = ?found.config.ack_wait, "the durable's ack_wait overrides CONSUMER_ACK_WAIT");
    }
    Ok(Durable {
        start_time: start.min(start_time(&found)),
        config: found.config,
    })
}

/// Checks that the subscription fits the stream. The broker accepts all of these mistakes without
/// an error, so nothing else would report them.
fn check_subscription(
    stream: &Stream,
    Subscription { filter, start, .. }: &Subscription,
) -> Result<(), String> {
    let config = &stream.cached_info().config;
    let has_other_subjects =
        config.mirror.is_some() || config.sources.is_some() || config.subject_transform.is_some();
    if !has_other_subjects
        && !config
            .subjects
            .iter()
            .any(|subjects| subject::overlaps(filter, subjects))
    {
        return Err(format!(
            "the filter {filter} matches none of the subjects {:?}",
            config.subjects
        ));
    }
    // The next two settings let the broker remove messages from the middle of the stream. The
    // reconciler could not tell whether such a message was consumed or lost.
    if config.retention != RetentionPolicy::Limits {
        return Err(format!(
            "the stream's retention is {}, must be limits",
            enum_name(config.retention)
        ));
    }
    if config.max_messages_per_subject > 0 && !config.discard_new_per_subject {
        return Err(format!(
            "the stream's max_msgs_per_subject is {}, must be -1",
            config.max_messages_per_subject
        ));
    }
    match start {
        Start::At(time) if *time > OffsetDateTime::now_utc() => {
            Err(format!("the subscription waits for its start at {time}"))
        }
        _ => Ok(()),
    }
}

/// Checks the settings of the durable. The error describes the first setting under which an event
/// would not arrive.
pub fn check(durable: &Info, subscription: &Subscription, broker: &Broker) -> Result<(), String> {
    let max_payload = broker.client.server_info().max_payload as i64;
    let config = &durable.config;
    let filters: Vec<&str> = config
        .filter_subjects
        .iter()
        .chain([&config.filter_subject])
        .map(String::as_str)
        .collect();
    let has_all_subjects = filters == [""]
        || filters
            .iter()
            .any(|filter| subject::covers(filter, &subscription.filter));
    let policy = config.deliver_policy;
    let starts_at_beginning = matches!(
        policy,
        DeliverPolicy::All | DeliverPolicy::ByStartSequence { start_sequence: 1 }
    );
    let starts_at_time = matches!(
        policy,
        DeliverPolicy::New | DeliverPolicy::ByStartTime { .. }
    );
    let is_under_way =
        durable.delivered.consumer_sequence > 0 && (starts_at_beginning || starts_at_time);
    let (is_start_valid, start) = match subscription.start {
        Start::Beginning => (starts_at_beginning, "all".to_owned()),
        Start::Now => (is_under_way || starts_at_time, "new".to_owned()),
        Start::At(start_time) => (
            is_under_way || policy == DeliverPolicy::ByStartTime { start_time },
            format!("by_start_time {start_time}"),
        ),
    };
    if !is_start_valid && is_managed(durable) {
        return Err(
            "the consumer was created with another start position: restore the original position in the code or in CONSUMER_START".into()
        );
    }
    let policy_name = serde_json::json!(policy)["deliver_policy"]
        .as_str()
        .unwrap_or_default()
        .to_owned();
    // Each rule has four parts: whether the setting is valid, the setting's name, its present
    // value, and the value that it must have.
    let rules = [
        (
            config.deliver_subject.is_none(),
            "deliver_subject",
            "set".to_owned(),
            "unset",
        ),
        (is_start_valid, "deliver_policy", policy_name, &start),
        (
            config.ack_policy == AckPolicy::Explicit,
            "ack_policy",
            enum_name(config.ack_policy),
            "explicit",
        ),
        (
            config.max_deliver <= 0,
            "max_deliver",
            config.max_deliver.to_string(),
            "-1",
        ),
        (
            has_all_subjects,
            "filter_subject",
            filters.join(" ").trim().to_owned(),
            &subscription.filter,
        ),
        (
            !config.headers_only,
            "headers_only",
            "true".to_owned(),
            "false",
        ),
        (
            config.priority_policy == PriorityPolicy::None,
            "priority_policy",
            enum_name(&config.priority_policy),
            "none",
        ),
        (
            !(1..2 * max_payload).contains(&config.max_bytes),
            "max_bytes",
            config.max_bytes.to_string(),
            "0, or at least twice max_payload",
        ),
    ];
    match rules.into_iter().find(|(is_valid, ..)| !is_valid) {
        Some((_, field, value, needed)) => Err(format!("{field} is {value}, must be {needed}")),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_durable_without_a_leader_is_not_idle() {
        // NATS 2.15.1 has answered this for a new durable, although its stream had 50 messages.
        let answer = serde_json::json!({
            "stream_name": "S", "name": "d", "created": "2027-01-09T08:15:55Z",
            "config": {"deliver_policy": "all", "ack_policy": "explicit", "replay_policy": "instant"},
            "delivered": {"consumer_seq": 0, "stream_seq": 0},
            "ack_floor": {"consumer_seq": 0, "stream_seq": 0},
            "num_ack_pending": 0, "num_redelivered": 0, "num_waiting": 0, "num_pending": 0,
        });
        let mut durable: Info = serde_json::from_value(answer).unwrap();
        assert!(!is_idle(&durable));

        durable.num_waiting = 1;
        assert!(is_idle(&durable));
    }
}
