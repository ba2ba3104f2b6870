//! Groups of settings: each setting is a flag and an environment variable of the same name.

use std::time::Duration;

use clap::{Args, ValueEnum};
use outbox_core::config::{
    Backoff, ConsumerConfig, RelayConfig, RelayMode, RetentionConfig, StreamConfig,
};

use crate::start::StartError;
use crate::value::duration;

/// A setting that is on or off.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Switch {
    /// Enabled.
    On,
    /// Disabled.
    Off,
}

/// The process that runs the relay.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum RelaySetting {
    /// Polls in this process.
    Embedded,
    /// Reads the WAL in this process. Needs REPLICATION_URL.
    Cdc,
    /// An `outbox-relay` process runs it. This process wakes it after each commit.
    Off,
}

/// Relay settings.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Relay")]
pub struct RelayArgs {
    /// The outbox's database, as a replication role, for RELAY=cdc.
    #[arg(long, env, hide_env_values = true)]
    pub replication_url: Option<String>,
    /// Age at which polling takes an event that CDC has missed.
    #[arg(long, env, default_value = "2s", value_parser = duration)]
    pub cdc_fallback_delay: Duration,
    /// Maximum events per claim.
    #[arg(long, env, default_value_t = 500, value_parser = batch)]
    pub relay_batch: usize,
    /// Lease on claimed events: how long they wait if their relay dies.
    #[arg(long, env, default_value = "8s", value_parser = duration)]
    pub relay_lease: Duration,
    /// Timeout for a publish ack.
    #[arg(long, env, default_value = "5s", value_parser = duration)]
    pub relay_publish_timeout: Duration,
    /// Minimum poll interval while idle.
    #[arg(long, env, default_value = "20ms", value_parser = duration)]
    pub relay_poll_min: Duration,
    /// Maximum poll interval while idle.
    #[arg(long, env, default_value = "1s", value_parser = duration)]
    pub relay_poll_max: Duration,
    /// First backoff; it doubles with each failure.
    #[arg(long, env, default_value = "1s", value_parser = duration)]
    pub relay_backoff_base: Duration,
    /// Maximum backoff.
    #[arg(long, env, default_value = "5m", value_parser = duration)]
    pub relay_backoff_max: Duration,
    /// Attempts before an unclassified broker error fails an event.
    #[arg(long, env, default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..))]
    pub relay_max_attempts: u32,
}

impl RelayArgs {
    /// The library's form of `mode`. Fails for `cdc` if the program was built without the feature
    /// `cdc`, or if `REPLICATION_URL` cannot be used.
    pub fn mode(&self, mode: RelaySetting) -> Result<RelayMode, StartError> {
        match mode {
            RelaySetting::Embedded => Ok(RelayMode::Polling),
            RelaySetting::Off => Ok(RelayMode::External),
            #[cfg(feature = "cdc")]
            RelaySetting::Cdc => self.cdc_mode(),
            #[cfg(not(feature = "cdc"))]
            RelaySetting::Cdc => Err(StartError::setting(
                "RELAY",
                "this program was built without CDC: enable the feature `cdc` of service-kit, or set RELAY=embedded",
            )),
        }
    }

    #[cfg(feature = "cdc")]
    fn cdc_mode(&self) -> Result<RelayMode, StartError> {
        use outbox_core::cdc::WalConfig;

        use crate::db::connection::ConnectionSettings;

        const URL: &str = "REPLICATION_URL";
        let Some(url) = &self.replication_url else {
            return Err(StartError::setting(URL, "is missing; RELAY=cdc needs it"));
        };
        let settings = ConnectionSettings::new(URL, url, "outbox-relay")?;
        if settings.options().get_application_name() != Some("outbox-relay") {
            return Err(StartError::setting(
                URL,
                "application_name must be outbox-relay",
            ));
        }
        let mut wal = WalConfig::new(settings.options().clone());
        let replication = wal.replication.clone();
        settings.watch(move |options| drop(replication.send_replace(options)));
        wal.fallback_delay = self.cdc_fallback_delay;
        Ok(RelayMode::Cdc(Box::new(wal)))
    }

    /// The relay's settings.
    pub fn config(&self) -> RelayConfig {
        let mut config = RelayConfig::default();
        config.batch = self.relay_batch;
        config.lease = self.relay_lease;
        config.publish_timeout = self.relay_publish_timeout;
        config.poll_min = self.relay_poll_min;
        config.poll_max = self.relay_poll_max;
        config.backoff = Backoff {
            base: self.relay_backoff_base,
            max: self.relay_backoff_max,
        };
        config.max_attempts = self.relay_max_attempts;
        config
    }
}

/// How long finished work is kept.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Retention")]
pub struct RetentionArgs {
    /// Retention of published events. Keep it above STREAM_MAX_AGE.
    #[arg(long, env, default_value = "14d", value_parser = duration)]
    pub outbox_retention: Duration,
    /// Retention of processed event ids.
    #[arg(long, env, default_value = "22d", value_parser = duration)]
    pub inbox_retention: Duration,
}

impl RetentionArgs {
    /// The settings of retention.
    pub fn config(&self) -> RetentionConfig {
        let mut config = RetentionConfig::default();
        config.outbox = self.outbox_retention;
        config.inbox = self.inbox_retention;
        config
    }
}

/// Settings of the service's stream.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Stream")]
pub struct StreamArgs {
    /// Retention of a new stream. To extend an existing one, use `nats stream edit`.
    #[arg(long, env, default_value = "7d", value_parser = duration)]
    pub stream_max_age: Duration,
    /// Maximum size of the stream in bytes [default: unlimited].
    #[arg(long, env, value_parser = clap::value_parser!(i64).range(1..))]
    pub stream_max_bytes: Option<i64>,
    /// Deduplication window of the stream.
    #[arg(long, env, default_value = "2m", value_parser = duration)]
    pub stream_duplicate_window: Duration,
    /// Replicas of the stream.
    #[arg(long, env, default_value_t = 1)]
    pub stream_replicas: usize,
}

impl StreamArgs {
    /// The stream's settings.
    pub fn config(&self) -> StreamConfig {
        let mut config = StreamConfig::default();
        config.max_age = self.stream_max_age;
        config.max_bytes = self.stream_max_bytes;
        config.duplicate_window = self.stream_duplicate_window;
        config.replicas = self.stream_replicas;
        config
    }
}

/// Consumer settings.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Consumer")]
pub struct ConsumerArgs {
    /// Maximum unacknowledged messages per instance.
    #[arg(long, env, default_value_t = 500, value_parser = batch)]
    pub consumer_prefetch: usize,
    /// How long an event in flight waits if its instance dies. A working instance extends it.
    #[arg(long, env, default_value = "8s", value_parser = duration)]
    pub consumer_ack_wait: Duration,
    /// Attempts before an event becomes a dead letter; about 3.5 hours by default.
    #[arg(long, env, default_value_t = 25, value_parser = clap::value_parser!(u32).range(1..))]
    pub consumer_max_attempts: u32,
    /// First backoff; it doubles with each failure.
    #[arg(long, env, default_value = "1s", value_parser = duration)]
    pub consumer_backoff_base: Duration,
    /// Maximum backoff.
    #[arg(long, env, default_value = "30m", value_parser = duration)]
    pub consumer_backoff_max: Duration,
    /// Start position: beginning, now or an RFC 3339 time. Overrides the code's choice, and must
    /// stay set.
    #[arg(long, env)]
    pub consumer_start: Option<outbox_core::Start>,
    /// How long outbox and inbox keep finished work.
    #[command(flatten)]
    pub retention: RetentionArgs,
}

impl ConsumerArgs {
    /// The consumer's settings.
    pub fn config(&self) -> ConsumerConfig {
        let mut config = ConsumerConfig::default();
        config.prefetch = self.consumer_prefetch;
        config.ack_wait = self.consumer_ack_wait;
        config.max_attempts = self.consumer_max_attempts;
        config.backoff = Backoff {
            base: self.consumer_backoff_base,
            max: self.consumer_backoff_max,
        };
        config
    }
}

/// The timeouts that must fit those of a load balancer.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "HTTP")]
pub struct HttpArgs {
    /// How long a request waits for the database before it gets 503. Keep it below the load
    /// balancer's response timeout.
    #[arg(long, env, default_value = "8s", value_parser = duration)]
    pub http_response_timeout: Duration,
    /// Timeout of a request that changes data, including the upload of its body.
    #[arg(long, env, default_value = "50s", value_parser = duration)]
    pub http_request_timeout: Duration,
    /// How long a connection stays open without a request. Keep it above the load balancer's idle
    /// timeout, or clients get 502.
    #[arg(long, env, default_value = "75s", value_parser = duration)]
    pub http_idle_timeout: Duration,
}

/// Logging, tracing and shutdown.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Process")]
pub struct ProcessArgs {
    /// Format of the log on standard error.
    #[arg(long, env, default_value = "pretty")]
    pub log_format: LogFormat,
    /// Log filter.
    #[arg(
        long,
        env,
        default_value = "info,async_nats=warn,sqlx=error,pgwire_replication=off"
    )]
    pub rust_log: String,
    /// OTLP/HTTP endpoint for traces, such as http://127.0.0.1:4318.
    #[arg(long, env)]
    pub otel_exporter_otlp_endpoint: Option<String>,
    /// Shutdown timeout, after SHUTDOWN_DRAIN.
    #[arg(long, env, default_value = "10s", value_parser = duration)]
    pub shutdown_grace: Duration,
}

/// The format of a log line.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum LogFormat {
    /// For people.
    Pretty,
    /// For machines: one JSON object per line.
    Json,
}

fn batch(text: &str) -> Result<usize, String> {
    let batch: usize = text.parse().map_err(|_| "is not a number".to_owned())?;
    if (1..=10_000).contains(&batch) {
        Ok(batch)
    } else {
        Err("must be from 1 to 10000".to_owned())
    }
}
