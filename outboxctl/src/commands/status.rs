//! `outboxctl status`.

use std::time::Duration;

use outbox_core::Broker;

use crate::admin::{self, Operator, OperatorError};
use crate::format::{age, duration, events, rate, size};
use crate::output::{Output, Row};
use crate::problems::causes;
use crate::status::ServiceStatus;

/// Longer than the client's own timeouts, whose errors are more specific.
const BROKER_TIMEOUT: Duration = Duration::from_secs(60);

pub async fn run(operator: &Operator, broker: &Broker) -> Result<Output, OperatorError> {
    let status = ServiceStatus::load(operator, broker, BROKER_TIMEOUT).await?;
    let mut output = Output::new(&status);
    outbox(&mut output, &status.database);
    subscriptions(&mut output, &status);
    super::incidents::table(&mut output, &status.database.incidents);
    output.line("");
    if let Some(transaction) = &status.database.old_transaction {
        let length = match transaction.age_seconds {
            Some(age) => duration(age),
            None => format!("{} later transactions", transaction.transactions_since),
        };
        output.warning(format!("a transaction has blocked vacuum for {length}"));
        output.fields(transaction);
    }
    for cause in causes(&status.database) {
        output.warning(cause);
    }
    if status.problems.is_empty() {
        match status
            .database
            .parked
            .iter()
            .map(|parked| parked.events)
            .sum()
        {
            0 => output.success("no problem"),
            parked => output.warning(format!(
                "no action needed yet: {} parked for less than a minute",
                events(parked)
            )),
        }
    }
    status
        .problems
        .iter()
        .for_each(|problem| output.problem(&problem.text));
    Ok(output)
}

fn outbox(output: &mut Output, status: &admin::Status) {
    let stream = status
        .stream
        .as_ref()
        .map(|stream| format!(" → stream {stream}"))
        .unwrap_or_default();
    output.heading(format!("{}{stream}", status.service));
    output.line(format!(
        "last minute: appended {}, published {}",
        rate(status.appended_last_minute),
        rate(status.published_last_minute)
    ));
    match status.oldest_unpublished_seconds {
        Some(oldest) => output.line(format!(
            "the oldest unpublished event is {} old",
            duration(oldest)
        )),
        None => output.line("every event is published"),
    }
    if let Some(cdc) = &status.cdc {
        match cdc.lag_bytes.zip(cdc.retained_bytes) {
            Some((lag, retained)) => output.line(format!(
                "CDC: {} behind, {} of WAL retained",
                size(lag.unsigned_abs()),
                size(retained.unsigned_abs())
            )),
            None => output.line("CDC: inactive, all relays poll"),
        }
    }
    output.table(
        &["state", "events"],
        status
            .states
            .iter()
            .map(|(state, count)| Row::new(&[state, count]).colored(state)),
    );
    output.table(
        &["worker", "leased", "expired", "time left"],
        status.leases.iter().map(|lease| {
            Row::new(&[
                &lease.worker,
                &lease.events,
                &lease.expired,
                &duration(lease.seconds_left),
            ])
        }),
    );
    let blocked = status.blocked.iter().map(|row| {
        Row::new(&[
            &format!("{}/{}", row.aggregate_type, row.aggregate_id),
            &row.successors,
            &age(&row.failed_at),
        ])
        .details([format!(
            "failed: {} {}",
            row.event_type, row.failed_event_id
        )])
        .details(&row.last_error)
    });
    output.table(&["blocked aggregate", "events behind", "age"], blocked);
}

fn subscriptions(
    output: &mut Output,
    ServiceStatus {
        database, broker, ..
    }: &ServiceStatus,
) {
    output.table(
        &["stream", "messages", "size", "first", "last"],
        broker.stream.iter().map(|row| {
            Row::new(&[
                &row.name,
                &row.messages,
                &size(row.bytes),
                &row.first_sequence,
                &row.last_sequence,
            ])
        }),
    );
    output.table(
        &[
            "subscription",
            "stream",
            "pending",
            "unacknowledged",
            "redelivered",
        ],
        broker.consumers().map(|row| {
            Row::new(&[
                &row.name,
                &row.stream,
                &row.pending,
                &row.ack_pending,
                &row.redelivered,
            ])
        }),
    );
    output.table(
        &["subscription", "processed", "dead letters"],
        database.inboxes.iter().map(|row| {
            Row::new(&[
                &row.consumer,
                &rate(row.processed_last_minute),
                &row.dead_letters,
            ])
        }),
    );
    output.table(
        &["subscription", "parked for", "events", "due", "oldest"],
        database.parked.iter().map(|row| {
            Row::new(&[
                &row.consumer,
                &row.reason,
                &row.events,
                &row.due,
                &duration(row.oldest_seconds),
            ])
        }),
    );
}
