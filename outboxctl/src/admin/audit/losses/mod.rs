//! The audit that runs on a schedule: has each published event reached each inbox?
//!
//! The reconciler knows the common ways in which a stream loses data, and looks for their traces.
//! But a message can also vanish without a trace, for example if somebody pulls it from a durable
//! consumer by hand. So this audit ignores the causes and checks the outcome, as Uber's Chaperone
//! does for Kafka. It stores nothing, so it reports a loss in every run until that loss is repaired.
//!
//! Its result pages somebody. So unlike the full audit, it reports an event only if nothing will
//! deliver that event any more. Begin with `comparison`, which has the steps for one subscription.
//! This file only decides which outboxes and inboxes belong together.

pub(in crate::admin) mod aggregate;
mod backlog;
mod comparison;
mod report;
mod scope;
mod store;

use std::time::Duration;

use self::comparison::Comparison;
pub use self::report::{Loss, LossAudit, SubscriptionAudit};
use self::scope::Scope;
use self::store::Service;
use super::distinct;
use crate::admin::error::OperatorError;
use crate::admin::operator::Operator;
use crate::admin::stream_status::stream_status;
use outbox_core::Broker;
use outbox_core::BrokerError;
use outbox_core::Envelope;
use outbox_core::StreamSpec;
use outbox_core::nats::StoredMessage;
use outbox_core::with_db_timeout;

/// Compares each subscription of `operators` with the outboxes of its stream, unless that stream is
/// among `skipped_streams`. With a `recheck_delay` of 2 s, an event that looks lost is checked again
/// after waits of 2, 4 and 6 s.
///
/// The audit answers for the first of `operators`, so a database that this service needs and that
/// is not given goes into [`LossAudit::missing_databases`]. A missing producer of another service is
/// only a note, because that service has an audit of its own.
///
/// # Errors
/// Fails if a database or the broker does not respond.
pub async fn audit_losses(
    operators: &[Operator],
    skipped_streams: &[String],
    recheck_delay: Duration,
    broker: &Broker,
) -> Result<LossAudit, OperatorError> {
    let mut services = Vec::new();
    for operator in with_db_timeout(distinct(operators)).await? {
        services.push(Service::read(operator).await?);
    }
    broker.connected().await?;

    let mut audit = LossAudit::default();
    for service in &services {
        if let Some(spec) = &service.stream
            && !skipped_streams.contains(&spec.name)
            && is_behind_its_stream(service, spec, broker).await?
        {
            audit.missing_databases.push(format!(
                "{} has newer events than the given database of {}: is that an old copy, or has it just been restored?",
                spec.name,
                spec.service()
            ));
        }
    }
    for (index, consumer) in services.iter().enumerate() {
        for scope in &consumer.subscriptions {
            let Scope {
                durable, stream, ..
            } = scope;
            let uncompared =
                |reason| format!("{durable} consumes {stream} and is not compared: {reason}");
            if skipped_streams.contains(stream) {
                audit.notes.push(uncompared("you have skipped that stream"));
                continue;
            }
            let mut has_producer = false;
            for producer in &services {
                if let Some(spec) = producer.stream.as_ref().filter(|spec| scope.reads(spec)) {
                    let comparison =
                        Comparison::begin(producer, spec, consumer, scope, broker).await?;
                    audit
                        .subscriptions
                        .push(comparison.run(recheck_delay).await?);
                    has_producer = true;
                }
            }
            if has_producer {
                continue;
            }
            let lacks_producer = uncompared("the database of its producer is not given");
            if !comes_from_an_outbox(scope, broker).await? {
                audit
                    .notes
                    .push(uncompared("that stream shows no event from an outbox"));
            } else if index == 0 {
                audit.missing_databases.push(lacks_producer);
            } else {
                audit.notes.push(lacks_producer);
            }
        }
    }
    if let Some(spec) = services.first().and_then(|own| own.stream.as_ref())
        && !skipped_streams.contains(&spec.name)
    {
        name_other_consumers(&mut audit, &spec.name, broker).await?;
    }
    Ok(audit)
}

/// An unordered subscription may read a system that has no outbox, so that there is no database to
/// ask for. Only the events of an outbox have an aggregate and a sequence.
async fn comes_from_an_outbox(scope: &Scope, broker: &Broker) -> Result<bool, BrokerError> {
    if scope.is_ordered {
        return Ok(true);
    }
    for filter in &scope.filters {
        let last = last_message(broker, &scope.stream, filter).await?;
        if last.is_some_and(|last| Envelope::read(&last.message).is_ok()) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns true if the stream ends with an event that this outbox has never had. Suppose that you
/// move a service to a new database, and the audit still has the URL of the old one. All events of
/// the old database have arrived, so without this check the audit would pass for ever.
async fn is_behind_its_stream(
    producer: &Service,
    spec: &StreamSpec,
    broker: &Broker,
) -> Result<bool, OperatorError> {
    let Some(last) = last_message(broker, &spec.name, &spec.subjects()).await? else {
        return Ok(false);
    };
    // Retention may have deleted the event of a message up to the high watermark. A replay leaves
    // no mark, so the same holds for its message above the watermark.
    if last.sequence <= producer.high_watermark().await? || last.message.is_replay() {
        return Ok(false);
    }
    match Envelope::read(&last.message) {
        Ok(event) if event.source == spec.source => Ok(!producer.knows(event.id).await?),
        _ => Ok(false),
    }
}

/// A stream that its producer has not created yet counts as empty.
async fn last_message(
    broker: &Broker,
    stream: &str,
    subjects: &str,
) -> Result<Option<StoredMessage>, BrokerError> {
    match broker.stream(stream).await {
        Ok(_) => broker.last_message(stream, subjects).await,
        Err(BrokerError::NoStream(_)) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Names the consumers of the service's own stream that were not compared. Their own audits answer
/// for them. But an audit that has compared nothing, although there are consumers, must not pass.
async fn name_other_consumers(
    audit: &mut LossAudit,
    stream: &str,
    broker: &Broker,
) -> Result<(), BrokerError> {
    let status = match stream_status(broker, stream).await {
        Err(BrokerError::NoStream(_)) => return Ok(()),
        status => status?,
    };
    let durables = status.consumers.into_iter().map(|consumer| consumer.name);
    for durable in durables.chain(status.silent_consumers) {
        let mut compared = audit.subscriptions.iter();
        if compared.any(|it| it.stream == stream && it.subscription == durable) {
            continue;
        }
        let line = format!(
            "{durable} consumes {stream} and is not compared: no given database has that subscription"
        );
        if audit.subscriptions.is_empty() {
            audit.missing_databases.push(format!(
                "{line}. Give the audit the database of that service. But if you have removed the \
                 subscription for good, delete its durable consumer at the broker."
            ));
        } else {
            audit.notes.push(line);
        }
    }
    Ok(())
}
