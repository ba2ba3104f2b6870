//! Groups of settings: each setting is a flag and an environment variable of the same name.

use std::time::Duration;

use clap::{Args, ValueEnum};
use outbox_core::config::{
    Backoff, ConsumerConfig, RelayConfig, RelayMode, RetentionConfig, StreamConfig,
};

use crate::start::StartError;
use crate::value::duration;

/// The ratio of the relay's longest wait between two polls to its shortest. With the default
/// `RELAY_POLL_MAX` of one second, the wait begins at 20 ms.
const POLL_MAX_TO_MIN: u32 = 50;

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
    /// The relay runs in this process and polls the outbox.
    Embedded,
    /// The relay runs in this process and reads PostgreSQL's write-ahead log. This mode needs
    /// REPLICATION_URL.
    Cdc,
    /// The relay runs in a separate `outbox-relay` process, which the service wakes after each
    /// commit.
    Off,
}

/// Relay settings.
#[derive(Clone, Args)]
#[command(next_help_heading = "Relay")]
pub struct RelayArgs {
    /// PostgreSQL URL of the outbox's database, with a role that may use replication. Only
    /// RELAY=cdc needs this URL.
    #[arg(long, env, hide_env_values = true)]
    pub replication_url: Option<String>,
    /// With RELAY=cdc, how old an unpublished event must be before the relay takes the event by
    /// polling. Polling catches the events that CDC has missed.
    #[arg(long, env, default_value = "2s", value_parser = duration)]
    pub cdc_fallback_delay: Duration,
    /// Maximum number of events that the relay claims from the outbox at once.
    #[arg(long, env, default_value_t = 500, value_parser = batch)]
    pub relay_batch: usize,
    /// How long claimed events are reserved for one relay. A working relay renews the lease, so
    /// this is how long the events wait if their relay dies.
    #[arg(long, env, default_value = "8s", value_parser = duration)]
    pub relay_lease: Duration,
    /// How long the relay waits for the broker to acknowledge a published event. Must be shorter
    /// than RELAY_LEASE.
    #[arg(long, env, default_value = "5s", value_parser = duration)]
    pub relay_publish_timeout: Duration,
    /// Longest wait between two polls while the outbox is empty.
    #[arg(long, env, default_value = "1s", value_parser = duration)]
    pub relay_poll_max: Duration,
    /// Longest wait before the relay retries an event, however often the event has failed.
    /// The actual wait is a random time below a limit, which begins at one second and doubles with
    /// each failure, up to this setting.
    #[arg(long, env, default_value = "5m", value_parser = duration)]
    pub relay_backoff_max: Duration,
    /// How often the relay tries an event that the broker refuses for an unknown reason, before the
    /// event is marked as failed. Failures during a broker outage do not count.
    #[arg(long, env, default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..))]
    pub relay_max_attempts: u32,
}

/// Leaves the fields out, because the URL has a password.
impl std::fmt::Debug for RelayArgs {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RelayArgs").finish_non_exhaustive()
    }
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
        let shared = wal.clone();
        settings.watch(move |options| shared.set_connect_options(options));
        wal.fallback_delay = self.cdc_fallback_delay;
        Ok(RelayMode::Cdc(Box::new(wal)))
    }

    /// The relay's settings.
    pub fn config(&self) -> RelayConfig {
        let mut config = RelayConfig::default();
        config.batch = self.relay_batch;
        config.lease = self.relay_lease;
        config.publish_timeout = self.relay_publish_timeout;
        config.poll_min = self.relay_poll_max / POLL_MAX_TO_MIN;
        config.poll_max = self.relay_poll_max;
        config.backoff = with_max(config.backoff, self.relay_backoff_max);
        config.max_attempts = self.relay_max_attempts;
        config
    }
}

/// How long finished work is kept.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Retention")]
pub struct RetentionArgs {
    /// How long the outbox keeps a published event. Keep this above STREAM_MAX_AGE, so that you can
    /// republish a message that expired before a consumer read it.
    #[arg(long, env, default_value = "14d", value_parser = duration)]
    pub outbox_retention: Duration,
    /// How long the inbox keeps the id of a processed event. A duplicate that arrives later is
    /// still recognised by its sequence.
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
    /// How long the stream keeps a message. If you set this, the service raises the age of an existing
    /// stream where NATS permits that. /health/status shows any other difference from the STREAM_*
    /// settings [default: 7d].
    #[arg(long, env, value_parser = duration)]
    pub stream_max_age: Option<Duration>,
    /// Maximum size of the stream in bytes [default: unlimited].
    #[arg(long, env, value_parser = clap::value_parser!(i64).range(1..))]
    pub stream_max_bytes: Option<i64>,
    /// How long the stream remembers an event's id, so that an event that is published twice is
    /// stored once.
    #[arg(long, env, default_value = "2m", value_parser = duration)]
    pub stream_duplicate_window: Duration,
    /// Number of NATS servers that store a copy of the stream: 1 for a single server, and 3 for a
    /// cluster. 5 is the maximum, and needs five servers. With 2, the stream stops when either server
    /// dies.
    #[arg(long, env, default_value_t = 1)]
    pub stream_replicas: usize,
}

impl StreamArgs {
    /// The stream's settings.
    pub fn config(&self) -> StreamConfig {
        let mut config = StreamConfig::default();
        config.max_age = self.stream_max_age.unwrap_or(config.max_age);
        config.is_max_age_set = self.stream_max_age.is_some();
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
    /// Maximum number of messages that one instance has fetched and not yet acknowledged.
    #[arg(long, env, default_value_t = 500, value_parser = batch)]
    pub consumer_prefetch: usize,
    /// How long the broker waits for an acknowledgement before delivering a message again. A
    /// working instance extends the wait, so this is how long an event waits if its instance dies.
    #[arg(long, env, default_value = "8s", value_parser = duration)]
    pub consumer_ack_wait: Duration,
    /// How often the consumer tries an event before the event becomes a dead letter. With the
    /// default settings, the attempts span about 3.5 hours.
    #[arg(long, env, default_value_t = 25, value_parser = clap::value_parser!(u32).range(1..))]
    pub consumer_max_attempts: u32,
    /// Longest wait before the consumer retries an event, however often the event has failed.
    /// The actual wait is a random time below a limit, which begins at one second and doubles with
    /// each failure, up to this setting.
    #[arg(long, env, default_value = "30m", value_parser = duration)]
    pub consumer_backoff_max: Duration,
    /// Where the service's subscriptions start to read: beginning, now or an RFC 3339 time. This
    /// setting overrides the choice in your code. Once you have used the setting, keep it set.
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
        config.backoff = with_max(config.backoff, self.consumer_backoff_max);
        config
    }
}

/// The timeouts that must fit those of a load balancer.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "HTTP")]
pub struct HttpArgs {
    /// How long a request may wait for the database before the service responds with 503. Keep this
    /// below your load balancer's response timeout.
    #[arg(long, env, default_value = "8s", value_parser = duration)]
    pub http_response_timeout: Duration,
    /// How long a request that changes data may take, including the upload of its body.
    #[arg(long, env, default_value = "50s", value_parser = duration)]
    pub http_request_timeout: Duration,
    /// How long a connection stays open without a request. Keep this above your load balancer's
    /// idle timeout, or clients get 502.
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
    /// Which lines are logged: a default level, and a level for each module that should differ.
    /// Without a default level, warnings and errors are logged. async_nats stays at info or quieter
    /// unless you name it with debug or trace, because at those levels it logs the payloads of
    /// events.
    #[arg(
        long,
        env,
        default_value = "info,async_nats=warn,sqlx=error,pgwire_replication=off"
    )]
    pub rust_log: String,
    /// OTLP/HTTP endpoint to which the process sends traces, such as http://127.0.0.1:4318.
    #[arg(long, env, hide_env_values = true)]
    pub otel_exporter_otlp_endpoint: Option<String>,
    /// How long the process may take to finish its work when it shuts down. In a service, this time
    /// begins after SHUTDOWN_DRAIN.
    #[arg(long, env, default_value = "10s", value_parser = duration)]
    pub shutdown_grace: Duration,
}

/// The format of a log line.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum LogFormat {
    /// Text for people to read.
    Pretty,
    /// One JSON object per line, for a log collector.
    Json,
}

/// Gives `backoff` another maximum. A maximum below the first delay shortens that delay too.
fn with_max(backoff: Backoff, max: Duration) -> Backoff {
    Backoff {
        base: backoff.base.min(max),
        max,
    }
}

fn batch(text: &str) -> Result<usize, String> {
    let batch: usize = text.parse().map_err(|_| "is not a number".to_owned())?;
    if (1..=10_000).contains(&batch) {
        Ok(batch)
    } else {
        Err("must be from 1 to 10000".to_owned())
    }
}
