//! Settings, their defaults and their validation.

use std::time::Duration;

const fn seconds(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

const fn days(days: u64) -> Duration {
    Duration::from_secs(days * 24 * 60 * 60)
}

/// How the outbox is published.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub enum RelayMode {
    /// This process polls, and each commit wakes it.
    #[default]
    Polling,
    /// This process reads the WAL, and polls for what it misses.
    #[cfg(feature = "cdc")]
    Cdc(Box<crate::cdc::WalConfig>),
    /// Another process runs the relay, and commits wake it through `NOTIFY`.
    External,
}

/// Relay settings.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct RelayConfig {
    /// Maximum number of events that one claim takes.
    pub batch: usize,
    /// How long a claimed event belongs to this relay alone. A working relay renews it, so this is
    /// the delay that a crash causes, and no limit for a batch.
    pub lease: Duration,
    /// How long a publish waits for the stream's ack.
    pub publish_timeout: Duration,
    /// Minimum wait between two claims while the outbox is empty.
    pub poll_min: Duration,
    /// Maximum wait between two claims while the outbox is empty.
    pub poll_max: Duration,
    /// The retry backoff.
    pub backoff: Backoff,
    /// After this number of attempts, an event that the broker refuses for an unrecognised reason
    /// is failed.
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
    /// Validates the settings.
    pub fn check(&self) -> Result<(), ConfigError> {
        ensure(self.batch > 0, "RELAY_BATCH must be at least 1")?;
        longer_than(
            "RELAY_LEASE",
            self.lease,
            "RELAY_PUBLISH_TIMEOUT",
            self.publish_timeout,
        )?;
        at_least(
            "RELAY_POLL_MAX",
            self.poll_max,
            "RELAY_POLL_MIN",
            self.poll_min,
        )?;
        at_least(
            "RELAY_BACKOFF_MAX",
            self.backoff.max,
            "RELAY_BACKOFF_BASE",
            self.backoff.base,
        )
    }
}

/// Settings for creating a service's stream.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct StreamConfig {
    /// How long the stream keeps an event.
    pub max_age: Duration,
    /// Maximum size of the stream in bytes; `None` for no limit.
    pub max_bytes: Option<i64>,
    /// How long the stream recognises a message id that it has already stored.
    pub duplicate_window: Duration,
    /// Number of servers of a cluster that store the stream.
    pub replicas: usize,
}

impl Default for StreamConfig {
    fn default() -> Self {
        Self {
            max_age: days(7),
            max_bytes: None,
            duplicate_window: seconds(120),
            replicas: 1,
        }
    }
}

impl StreamConfig {
    /// Validates the settings.
    pub fn check(&self) -> Result<(), ConfigError> {
        at_least(
            "STREAM_MAX_AGE",
            self.max_age,
            "STREAM_DUPLICATE_WINDOW",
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
    /// How long the broker waits for an acknowledgement before it delivers a message again; also
    /// the lease on a parked event. A working consumer extends both, so this is the delay that a
    /// crash causes, and no limit for a handler.
    pub ack_wait: Duration,
    /// An event becomes a dead letter after this many attempts. With the defaults they span 3.5
    /// hours on average.
    pub max_attempts: u32,
    /// The retry backoff.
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
    /// Validates the settings.
    pub fn check(&self) -> Result<(), ConfigError> {
        ensure(self.prefetch > 0, "CONSUMER_PREFETCH must be at least 1")?;
        at_least(
            "CONSUMER_BACKOFF_MAX",
            self.backoff.max,
            "CONSUMER_BACKOFF_BASE",
            self.backoff.base,
        )
    }
}

/// Retention periods.
#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub struct RetentionConfig {
    /// How long a published event stays in the outbox, where an operator can republish it. Keep it
    /// longer than the stream's `max_age`, so that a message that expired unconsumed can be
    /// repaired.
    pub outbox: Duration,
    /// How long the inbox keeps the ids of processed events. After that, their sequences identify
    /// duplicates.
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
pub struct Table {
    /// Its name.
    pub name: &'static str,
    /// The indexed timestamp column from which a row's age counts.
    pub since: &'static str,
    /// The statement that removes up to `$2` rows whose column `since` is older than `$1`.
    pub delete: &'static str,
    /// How long a row stays.
    pub age: Duration,
}

/// However long an outage lasts, relay and consumer notice its end within this time.
pub(crate) const MAX_PAUSE: Duration = Duration::from_secs(5);

/// Exponential backoff with full jitter: the delay after failure n is random between zero and
/// `min(base · 2^(n-1), max)`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Backoff {
    /// Maximum delay after the first failure.
    pub base: Duration,
    /// Maximum delay.
    pub max: Duration,
}

impl Backoff {
    /// A random wait after `failures` failures in a row (1 for the first).
    pub fn delay(&self, failures: u32) -> Duration {
        self.span(failures).mul_f64(fastrand::f64())
    }

    /// The same for the pause of a whole loop: at most `MAX_PAUSE`.
    pub(crate) fn pause(&self, failures: u32) -> Duration {
        self.delay_up_to(MAX_PAUSE, failures)
    }

    /// Limits the span and not the result, which would lose its jitter.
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

/// A setting is invalid, or two contradict each other. The message names them as the shipped
/// programs do.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct ConfigError(String);

pub(crate) fn ensure(condition: bool, message: &str) -> Result<(), ConfigError> {
    if condition {
        Ok(())
    } else {
        Err(ConfigError(message.to_owned()))
    }
}

pub(crate) fn at_least(
    setting: &str,
    value: Duration,
    other: &str,
    bound: Duration,
) -> Result<(), ConfigError> {
    ensure(
        value >= bound,
        &format!(
            "{setting} is {}, which is shorter than {other} ({})",
            text(value),
            text(bound)
        ),
    )
}

fn longer_than(
    setting: &str,
    value: Duration,
    other: &str,
    bound: Duration,
) -> Result<(), ConfigError> {
    at_least(setting, value, other, bound)?;
    ensure(
        value > bound,
        &format!(
            "{setting} is {}, which is not longer than {other} ({})",
            text(value),
            text(bound)
        ),
    )
}

fn text(duration: Duration) -> String {
    if duration == Duration::MAX {
        "for ever".to_owned()
    } else {
        humantime::format_duration(duration).to_string()
    }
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
        let line = "RELAY_LEASE is 3s, which is shorter than RELAY_PUBLISH_TIMEOUT (5s)";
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
