//! `status`: the flow of events in text, and what needs an operator.

use std::fmt::Write;
use std::time::Duration;

use outbox_core::Broker;
use outboxctl::{
    BlockedAggregate, BrokerStatus, ConsumerStatus, FullStatus, Lease, LogReading, OldTransaction, Operator,
    OperatorError, ParkedCount, Status, StreamStatus,
};

use crate::answer::Answer;
use crate::incidents;
use crate::table::{Table, state};
use crate::text::{age, bad, duration, good, heading, line, size, warning};

/// Longer than the broker's own timeouts, whose errors say more.
const PATIENCE: Duration = Duration::from_secs(60);

pub(crate) async fn status(operator: &Operator, broker: &Broker) -> Result<Answer, OperatorError> {
    let status = outboxctl::full_status(operator, broker, PATIENCE).await?;
    Ok(Answer::new(&status, describe(&status)).with_problem(!status.problems.is_empty()))
}

fn describe(status: &FullStatus) -> String {
    let FullStatus { database, broker, problems } = status;
    let stream = database.stream.as_ref().map(|stream| format!(" → stream {stream}")).unwrap_or_default();
    let mut text = heading(format!("{}{stream}", database.service));
    text += &describe_flow(database);
    text += &database.log.as_ref().map(describe_log).unwrap_or_default();
    let tables = [
        describe_leases(&database.leases),
        describe_blocked(&database.blocked),
        describe_broker(broker),
        describe_parked(&database.parked),
        incidents::table(&database.losses),
    ];
    for table in tables.iter().filter(|table| !table.is_empty()) {
        let _ = write!(text, "\n{table}");
    }
    if let Some(old) = &database.old_transaction {
        let _ = write!(text, "\n{}", describe_transaction(old));
    }
    text.push('\n');
    match problems.as_slice() {
        [] => text += &good("no problem"),
        problems => text.extend(problems.iter().map(bad)),
    }
    text
}

fn describe_flow(status: &Status) -> String {
    let rate = |count: i64| format!("{:.1}/s", count as f64 / 60.0);
    let mut text = format!(
        "last minute: appended {}, published {}, processed {}\n",
        rate(status.appended_last_minute),
        rate(status.published_last_minute),
        rate(status.processed_last_minute),
    );
    let Some(oldest) = status.oldest_unpublished_seconds else { return text + "every event is published\n" };
    let _ = writeln!(text, "the oldest unpublished event is {} old", duration(oldest));
    let mut table = Table::new(["state", "events"]);
    for (name, count) in &status.states {
        table.row([state(name), count.into()]);
    }
    let _ = write!(text, "\n{table}");
    text
}

fn describe_log(log: &LogReading) -> String {
    line(match (log.unread_bytes, log.kept_bytes) {
        (Some(unread), Some(kept)) => format!(
            "a relay reads the write-ahead log and is {} behind; PostgreSQL keeps {} for it",
            size(unread.unsigned_abs()),
            size(kept.unsigned_abs())
        ),
        _ => "no relay reads the write-ahead log: all of them poll".to_owned(),
    })
}

fn describe_leases(leases: &[Lease]) -> String {
    if leases.is_empty() {
        return String::new();
    }
    let table = Table::of(["worker", "leased", "expired", "time left"], leases, |lease| {
        [(&lease.worker).into(), lease.events.into(), lease.expired.into(), duration(lease.seconds_left).into()]
    });
    table.to_string()
}

fn describe_blocked(blocked: &[BlockedAggregate]) -> String {
    if blocked.is_empty() {
        return String::new();
    }
    let mut table = Table::new(["blocked aggregate", "events behind", "age"]);
    for aggregate in blocked {
        let name = format!("{} {}", aggregate.aggregate_type, aggregate.aggregate_id);
        table.row([name.into(), aggregate.followers.into(), age(&aggregate.failed_at).into()]);
        let error = aggregate.last_error.as_deref().unwrap_or("no error recorded");
        table.detail(format!("failed: {} {}", aggregate.event_type, aggregate.failed_event_id));
        table.detail(error);
    }
    table.to_string()
}

fn describe_broker(broker: &BrokerStatus) -> String {
    let mut text = broker.stream.as_ref().map(describe_stream).unwrap_or_default();
    let consumers: Vec<&ConsumerStatus> = broker.consumers().collect();
    if !consumers.is_empty() {
        let headers = ["stream", "consumer", "pending", "not acknowledged", "redelivered"];
        let table = Table::of(headers, &consumers, |consumer| {
            [
                (&consumer.stream).into(),
                (&consumer.name).into(),
                consumer.pending.into(),
                consumer.ack_pending.into(),
                consumer.redelivered.into(),
            ]
        });
        text += &table.to_string();
    }
    text
}

fn describe_stream(stream: &StreamStatus) -> String {
    let StreamStatus { name, messages, first_sequence, last_sequence, .. } = stream;
    let size = size(stream.bytes);
    line(format!("stream {name}: {messages} messages, {size}, sequences {first_sequence} to {last_sequence}"))
}

fn describe_parked(parked: &[ParkedCount]) -> String {
    if parked.is_empty() {
        return String::new();
    }
    let table = Table::of(["consumer", "parked for", "events", "due", "oldest"], parked, |parked| {
        let oldest = duration(parked.oldest_seconds);
        [(&parked.consumer).into(), (&parked.reason).into(), parked.events.into(), parked.due.into(), oldest.into()]
    });
    table.to_string()
}

fn describe_transaction(old: &OldTransaction) -> String {
    let OldTransaction { pid, application, database_user, state, transactions_since, .. } = old;
    warning(format!(
        "a transaction has kept vacuum from cleaning up for {}: process {pid} of user {database_user} \
         (application {application}, {state}); {transactions_since} transactions have begun since",
        duration(old.age_seconds)
    ))
}
