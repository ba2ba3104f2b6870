//! The metrics of relay and consumer, in one table.

use std::time::Duration;

use time::OffsetDateTime;

/// A metric, as the documentation lists it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Metric {
    /// The Prometheus name.
    pub name: &'static str,
    /// The metric type.
    pub kind: Kind,
    /// Label names. Values must have low cardinality: no ids or raw paths.
    pub labels: &'static [&'static str],
    /// The help text.
    pub help: &'static str,
}

/// The kinds of metrics.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// A monotonic count.
    Counter,
    /// A current value.
    Gauge,
    /// A distribution.
    Histogram,
}

/// Defines a constant for each metric, and the table `ALL` of them.
#[doc(hidden)]
#[macro_export]
macro_rules! metrics_table {
    ($($constant:ident: $kind:ident $name:literal [$($label:literal),*] $help:literal;)*) => {
        $(#[doc = $help] pub const $constant: &str = $name;)*
        /// Every metric of this crate.
        pub const ALL: &[$crate::telemetry::metric::Metric] = &[$($crate::telemetry::metric::Metric {
            name: $name, kind: $crate::telemetry::metric::Kind::$kind, labels: &[$($label),*], help: $help
        }),*];
    };
}

metrics_table! {
    APPENDED: Counter "outbox_appended_total" ["event_type"] "Events appended, including those rolled back.";
    PUBLISHED: Counter "outbox_published_total" ["event_type"] "Events acknowledged by the stream and marked.";
    PUBLISH_FAILURES: Counter "outbox_publish_failures_total" ["event_type", "kind"] "Publishes without an ack; kind is timeout, transient, permanent or unrecognised.";
    FAILED: Counter "outbox_failed_total" ["event_type"] "Events that failed permanently and need an operator.";
    BROKER_DUPLICATES: Counter "outbox_broker_duplicates_total" [] "Publishes that the stream deduplicated.";
    EXPIRED_LEASES: Counter "outbox_expired_leases_total" [] "Events that a claim found with an expired lease.";
    LOST_LEASES: Counter "outbox_lost_leases_total" [] "Events whose lease was lost before their outcome was recorded.";
    ATTEMPTS: Histogram "outbox_attempts" [] "Attempts that a published event took.";
    CLAIMED: Histogram "outbox_claimed_events" [] "Events taken by one claim.";
    CLAIM_SECONDS: Histogram "outbox_claim_seconds" [] "Duration of a claim.";
    BATCH_SECONDS: Histogram "outbox_batch_seconds" [] "Duration of a batch that had events, from before its claim to its last mark.";
    PUBLISH_SECONDS: Histogram "outbox_publish_seconds" [] "From a publish to its ack or failure.";
    APPEND_TO_ACK_SECONDS: Histogram "outbox_append_to_ack_seconds" [] "From an event's append to its mark, by the database's clock.";
    WAL_ACTIVE: Gauge "outbox_wal_active" [] "1 while this relay reads the write-ahead log, 0 while it only polls. This and the next five exist only with RELAY=cdc.";
    WAL_FAILURES: Counter "outbox_wal_failures_total" ["reason"] "Failures to read the WAL; reason is refused, unpublished, database, table, address, standby or size.";
    WAL_PUBLISHED: Counter "outbox_wal_published_total" [] "Events published from the write-ahead log. Polling published the others.";
    WAL_LAG_SECONDS: Gauge "outbox_wal_lag_seconds" [] "Highest age at which PostgreSQL sent an event of the last five seconds.";
    WAL_LAG_BYTES: Gauge "outbox_wal_lag_bytes" [] "Write-ahead log that this relay has not read yet.";
    WAL_RETAINED_BYTES: Gauge "outbox_wal_retained_bytes" [] "WAL retained for this relay.";
    DELIVERIES: Counter "inbox_deliveries_total" ["consumer", "event_type", "outcome"] "Messages handled; outcome is applied, duplicate, parked or dead. Unknown types are labelled other.";
    PARKED_TOTAL: Counter "inbox_parked_total" ["event_type", "reason"] "Times an event was parked; reason is gap, ready or retry.";
    INBOX_BATCH: Histogram "inbox_batch_events" [] "Events in one transaction of a consumer. Without shared transactions, an event that has a handler is alone. Aggregate batches are not measured.";
    INBOX_BATCH_SECONDS: Histogram "inbox_batch_seconds" [] "Duration of one transaction of a consumer, including its handlers. Aggregate batches are not measured.";
    APPEND_TO_EFFECT_SECONDS: Histogram "inbox_append_to_effect_seconds" [] "From an event's append, by its producer's clock, to its effect, by this process's.";
    OLDEST_UNPUBLISHED: Gauge "outbox_oldest_unpublished_age_seconds" [] "Age of the oldest event that is neither published nor failed nor blocked; 0 if none.";
    EVENTS: Gauge "outbox_events" ["state"] "Unpublished events by state: ready, scheduled, leased, blocked, failed. Capped at 100,000.";
    SNAPSHOT_AGE: Gauge "outbox_snapshot_age_seconds" [] "Age of the oldest transaction that blocks vacuum in this database; 0 if none.";
    PARKED: Gauge "inbox_parked_events" ["reason"] "Events that wait for an earlier one (gap), a first attempt (ready) or a retry. Capped at 10,000 for each subscription.";
    GAPS: Gauge "inbox_gaps" [] "Parked events whose predecessor is missing for no known reason. Capped at 10,000.";
    UNHANDLED: Gauge "inbox_unhandled_events" ["consumer", "event_type"] "Parked events for which no running release has a handler. Capped at about 100 for each type. After 50 types, further ones are labelled other.";
    OVERDUE_TIMEOUTS: Gauge "inbox_overdue_timeouts" [] "Timeouts that have been due for over a minute, and that no instance has taken. Capped at 10,000.";
    DEAD_LETTERS: Gauge "inbox_dead_letters" [] "Dead letters, for an operator to retry or discard. Capped at 10,000.";
    PENDING: Gauge "inbox_consumer_pending_messages" ["consumer"] "Messages of the stream not delivered to the consumer yet.";
    ACK_PENDING: Gauge "inbox_consumer_ack_pending_messages" ["consumer"] "Messages delivered and not acknowledged yet.";
    READING: Gauge "inbox_consumer_reading" ["consumer"] "1 while this process can pull messages from the stream, even if there are none, and 0 while it cannot.";
    INCIDENTS: Gauge "data_loss_incidents" ["kind"] "Incidents that are open, or were detected within the last hour.";
    SECOND_DATABASE: Gauge "outbox_second_database" [] "1 while this process does no work because the other instances of its service use another database.";
    RETENTION_LAG: Gauge "retention_lag_seconds" ["table"] "How long the table's oldest row is overdue for deletion; 0 if none.";
    POOL: Gauge "database_pool_connections" ["pool", "state"] "Connections of this process to its database, by pool (shared, background): used or idle.";
}

/// Increments a counter that is labelled by event type.
pub(crate) fn count(name: &'static str, event_type: &str) {
    metrics::counter!(name, "event_type" => event_type.to_owned()).increment(1);
}

/// Records a marked event, `seconds` after its append.
pub(crate) fn published(event_type: &str, attempts: i32, seconds: f64) {
    count(PUBLISHED, event_type);
    metrics::histogram!(APPEND_TO_ACK_SECONDS).record(seconds);
    metrics::histogram!(ATTEMPTS).record(attempts);
}

/// The time since `then` by the local clock; `None` if it is in the future.
pub(crate) fn age(then: OffsetDateTime) -> Option<Duration> {
    Duration::try_from(OffsetDateTime::now_utc() - then).ok()
}
