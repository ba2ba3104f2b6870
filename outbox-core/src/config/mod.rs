//! The settings of the relay, the stream, the consumer and retention, with their defaults and their
//! validation.
//!
//! To change a setting, start from `default()` and assign the field.

#[cfg(feature = "cdc")]
pub(crate) mod wal;

use std::time::Duration;

use crate::util::duration::format_duration;

const fn seconds(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

const fn days(days: u64) -> Duration {
    Duration::from_secs(days * 24 * 60 * 60)
}

/// Where the relay runs, and how the relay finds new events.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub enum RelayMode {
    /// The relay runs in this process and polls the outbox. Each commit of an event wakes the
    /// relay.
    #[default]
    Polling,
    /// The relay runs in this process and reads new events from PostgreSQL's write-ahead log (WAL).
    /// The relay also polls, for the events that it misses in the WAL.
    #[cfg(feature = "cdc")]
    Cdc(Box<wal::WalConfig>),
    /// Another process runs the relay. After a commit, this process wakes that relay through
    /// `NOTIFY`.
    External,
}

/// Relay settings.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct RelayConfig {
    /// Maximum number of events that one claim takes.
    pub batch: usize,
    /// How long a claimed event belongs to this relay alone. Must be longer than `publish_timeout`.
    ///
    /// A working relay renews its lease, so a batch may take longer than this. But if the relay
    /// crashes, its events wait for up to this time before another relay can claim them.
    pub lease: Duration,
    /// How long a publish waits for the stream's ack.
    pub publish_timeout: Duration,
    /// The wait between two polls after a poll has found an event that no wake-up had announced. The
    /// wait doubles with each claim that finds none, up to `poll_max`.
    pub poll_min: Duration,
    /// Maximum wait between two polls while the outbox is empty.
    pub poll_max: Duration,
    /// How long an event waits for a retry after a failure.
    pub backoff: Backoff,
    /// If the broker refuses an event this many times for an unrecognised reason, the event is
    /// failed, and waits for an operator. Failures during an outage of the broker do not count.
    pub max_attempts: u32,
}

impl Default for RelayConfig {
    fn default() -> Self {
        Self {
            batch: 500,
            lease: seconds(8),
            publish_timeout: seconds(5),
            poll_min: Duration::from_millis(20),
            poll_max: seconds(1),
            backoff: Backoff {
                base: seconds(1),
                max: seconds(300),
            },
            max_attempts: 10,
        }
    }
}

impl RelayConfig {
    /// Fails if a setting is invalid, or if two settings contradict each other.
    #[doc(hidden)]
    pub fn check(&self) -> Result<(), ConfigError> {
        not_zero("relay.batch", self.batch)?;
        longer_than(
            "relay.lease",
            self.lease,
            "relay.publish_timeout",
            self.publish_timeout,
        )?;
        at_least(
            "relay.poll_max",
            self.poll_max,
            "relay.poll_min",
            self.poll_min,
        )?;
        at_least(
            "relay.backoff.max",
            self.backoff.max,
            "relay.backoff.base",
            self.backoff.base,
        )
    }
}

/// Settings for creating a service's stream. If an existing stream differs, the library logs a warning.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct StreamConfig {
    /// How long the stream keeps an event. If you change this from its default, the library also raises
    /// the age of an existing stream, where NATS permits that.
    pub max_age: Duration,
    /// True if somebody has chosen `max_age`, even if it equals the default.
    #[doc(hidden)]
    pub is_max_age_set: bool,
    /// Maximum size of the stream in bytes; `None` for no limit. A full stream refuses new events,
    /// which then wait in the outbox.
    pub max_bytes: Option<i64>,
    /// How long the stream remembers a message id. Within this time, the broker drops a second
    /// message with the same id.
    pub duplicate_window: Duration,
    /// Number of servers of a cluster that store the stream.
    pub replicas: usize,
}

impl Default for StreamConfig {
    fn default() -> Self {
        Self {
            max_age: days(7),
            is_max_age_set: false,
            max_bytes: None,
            duplicate_window: seconds(120),
            replicas: 1,
        }
    }
}

impl StreamConfig {
    /// Returns false for a mere default, which must not overrule an administrator.
    pub(crate) fn has_chosen_age(&self) -> bool {
        self.is_max_age_set || self.max_age != Self::default().max_age
    }

    /// Fails if a setting is invalid, or if two settings contradict each other.
    #[doc(hidden)]
    pub fn check(&self) -> Result<(), ConfigError> {
        at_least(
            "stream.max_age",
            self.max_age,
            "stream.duplicate_window",
            self.duplicate_window,
        )
    }
}

/// Consumer settings.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct ConsumerConfig {
    /// Maximum number of messages that one instance has fetched and not acknowledged.
    pub prefetch: usize,
    /// How long the broker waits for an acknowledgement before it delivers a message again. This is
    /// also the length of the lease on a parked event.
    ///
    /// A working consumer extends both times, so a handler may take longer than this. But if the
    /// consumer crashes, its events wait for up to this time before another instance gets them.
    pub ack_wait: Duration,
    /// An event becomes a dead letter after this many attempts. With the default settings, the
    /// attempts span 3.5 hours on average.
    pub max_attempts: u32,
    /// How long an event waits for a retry after a failure.
    pub backoff: Backoff,
}

impl Default for ConsumerConfig {
    fn default() -> Self {
        Self {
            prefetch: 500,
            ack_wait: seconds(8),
            max_attempts: 25,
            backoff: Backoff {
                base: seconds(1),
                max: seconds(1800),
            },
        }
    }
}

impl ConsumerConfig {
    /// Fails if a setting is invalid, or if two settings contradict each other.
    #[doc(hidden)]
    pub fn check(&self) -> Result<(), ConfigError> {
        not_zero("consumer.prefetch", self.prefetch)?;
        at_least(
            "consumer.backoff.max",
            self.backoff.max,
            "consumer.backoff.base",
            self.backoff.base,
        )
    }
}

/// How long the rows of finished work are kept.
#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub struct RetentionConfig {
    /// How long a published event stays in the outbox, from where an operator can republish the
    /// event. Keep this longer than the stream's `max_age`, so that an event can still be
    /// republished if its message expires before a consumer has read it.
    pub outbox: Duration,
    /// How long a row stays in `processed_events`, which records which event took each sequence. A
    /// duplicate that arrives later is still caught, because its sequence is not above the
    /// aggregate's `last_sequence` in `inbox_sequences`.
    pub inbox: Duration,
}

impl Default for RetentionConfig {
    fn default() -> Self {
        Self {
            outbox: days(14),
            inbox: days(22),
        }
    }
}

/// A table whose old rows retention removes.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Table {
    /// The table's name.
    pub name: &'static str,
    /// The indexed timestamp column from which a row's age counts.
    pub since: &'static str,
    /// The statement that deletes one batch. It must delete up to `$2` rows whose column `since` is
    /// older than the interval `$1`.
    pub delete: &'static str,
    /// How long a row stays.
    pub age: Duration,
}

impl Table {
    /// Describes a table. The arguments become the fields of the same names.
    pub fn new(
        name: &'static str,
        since: &'static str,
        delete: &'static str,
        age: Duration,
    ) -> Self {
        Self {
            name,
            since,
            delete,
            age,
        }
    }
}

/// The longest pause of a loop after a failure. However long an outage lasts, the relay and the
/// consumer therefore notice its end within this time.
pub(crate) const MAX_PAUSE: Duration = Duration::from_secs(5);

/// Exponential backoff with full jitter: the delay after failure n is random between zero and
/// `min(base · 2^(n-1), max)`.
///
/// For example, with a `base` of 1 s, the delay after the fourth failure is between 0 and 8 s. The
/// delay is random so that events which failed together are not all retried at the same moment.
///
/// The attempts are rows in the database, so a retry library would have only this delay to compute.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Backoff {
    /// Maximum delay after the first failure.
    pub base: Duration,
    /// Maximum delay.
    pub max: Duration,
}

impl Backoff {
    /// Returns a random wait after `failures` failures in a row. Pass 1 after the first failure.
    pub fn delay(&self, failures: u32) -> Duration {
        self.span(failures).mul_f64(fastrand::f64())
    }

    /// Like `delay`, but for the pause of a whole loop, which lasts at most `MAX_PAUSE`.
    pub(crate) fn pause(&self, failures: u32) -> Duration {
        self.delay_up_to(MAX_PAUSE, failures)
    }

    /// Like `delay`, but at most `limit`.
    ///
    /// The limit applies to the range from which the delay is drawn. If we capped the drawn delay
    /// instead, nearly every delay in a long outage would equal `limit`, and the jitter would be
    /// gone.
    pub(crate) fn delay_up_to(&self, limit: Duration, failures: u32) -> Duration {
        Self {
            max: self.max.min(limit),
            ..*self
        }
        .delay(failures)
    }

    fn span(&self, failures: u32) -> Duration {
        // Saturating, so that no number of failures overflows the exponent.
        let factor = 2u32.saturating_pow(failures.saturating_sub(1));
        self.base.saturating_mul(factor).min(self.max)
    }
}

/// A setting is invalid, or two settings contradict each other. The message names each setting by
/// its path in [`RuntimeConfig`](crate::RuntimeConfig), such as `relay.lease`.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct ConfigError {
    message: String,
    fields: Vec<&'static str>,
}

impl ConfigError {
    /// Returns the paths that the message names. If your program reads its settings under other
    /// names, you can replace each path by the name that your user knows.
    pub fn fields(&self) -> &[&'static str] {
        &self.fields
    }
}

/// Checks a rule that concerns no field, such as that each durable name is used once.
pub(crate) fn ensure(condition: bool, message: &str) -> Result<(), ConfigError> {
    if condition {
        return Ok(());
    }
    Err(ConfigError {
        message: message.to_owned(),
        fields: Vec::new(),
    })
}

fn not_zero(field: &'static str, value: usize) -> Result<(), ConfigError> {
    if value > 0 {
        return Ok(());
    }
    Err(ConfigError {
        message: format!("{field} must be at least 1"),
        fields: vec![field],
    })
}

fn at_least(
    field: &'static str,
    value: Duration,
    other: &'static str,
    bound: Duration,
) -> Result<(), ConfigError> {
    if value >= bound {
        return Ok(());
    }
    Err(ConfigError {
        message: format!(
            "{field} is {}, which is shorter than {other} ({})",
            format_duration(value),
            format_duration(bound)
        ),
        fields: vec![field, other],
    })
}

fn longer_than(
    field: &'static str,
    value: Duration,
    other: &'static str,
    bound: Duration,
) -> Result<(), ConfigError> {
    if value != bound {
        return at_least(field, value, other, bound);
    }
    Err(ConfigError {
        message: format!(
            "{field} is {}, which is not longer than {other} ({})",
            format_duration(value),
            format_duration(bound)
        ),
        fields: vec![field, other],
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_contradiction_names_both_settings_and_their_values() {
        let config = RelayConfig {
            lease: seconds(3),
            ..RelayConfig::default()
        };
        let line = "relay.lease is 3s, which is shorter than relay.publish_timeout (5s)";
        assert_eq!(
            config.check().map_err(|error| error.to_string()),
            Err(line.to_owned())
        );
    }

    const BACKOFF: Backoff = Backoff {
        base: Duration::from_secs(1),
        max: Duration::from_secs(300),
    };

    #[test]
    fn the_span_doubles_up_to_its_cap_and_never_overflows() {
        let spans = [1, 2, 3, 9, 10, 33, 64, u32::MAX].map(|n| BACKOFF.span(n).as_secs());
        assert_eq!(spans, [1, 2, 4, 256, 300, 300, 300, 300]);
    }

    #[test]
    fn pauses_keep_their_jitter_in_a_long_outage() {
        let short = (0..1000)
            .filter(|_| BACKOFF.pause(100) < MAX_PAUSE / 2)
            .count();
        assert!((300..700).contains(&short), "{short}");
    }

    #[test]
    fn the_wait_is_spread_over_the_whole_span() {
        let waits: Vec<_> = (0..1000).map(|_| BACKOFF.delay(4)).collect();
        assert!(waits.iter().all(|wait| *wait <= Duration::from_secs(8)));
        assert!(waits.iter().any(|wait| *wait < Duration::from_secs(2)));
        assert!(waits.iter().any(|wait| *wait > Duration::from_secs(6)));
    }
}
