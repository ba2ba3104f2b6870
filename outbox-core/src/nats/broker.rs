//! The connection to NATS, which the relay, the consumers and the reconciler of a process share.
//!
//! The connection is made in the background and is retried for ever, so a service can start and
//! accept writes while the broker is down. Connections are numbered, because a broker may have lost
//! data between two connections: see `Broker::connections`.

use std::error::Error;
use std::future::ready;
use std::mem::replace;
use std::panic::catch_unwind;
use std::str::FromStr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_nats::connection::State;
use async_nats::jetstream::context::{Context as JetStream, ContextBuilder, GetStreamErrorKind};
use async_nats::jetstream::response::Response;
use async_nats::jetstream::{ErrorCode, stream};
use async_nats::rustls::ClientConfig;
use async_nats::{Auth, Client, ClientError, ConnectErrorKind, ConnectOptions, ServerAddr};
use percent_encoding::percent_decode_str;
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::time::timeout;

use super::message::{self, StoredMessage};
use crate::telemetry::error_chain;
use crate::util::sync::lock;

/// How long any request to the broker may take, other than a publish.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// How often the client pings the broker. The client reconnects after three missed pings.
const PING_INTERVAL: Duration = Duration::from_secs(5);

/// The text of the client's error when the broker refuses the credentials.
const REFUSED: &str = "authorization violation";

/// How often `Broker::disconnected` looks at the state of the connection.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// Why the broker could not be used.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BrokerError {
    /// The broker's address is invalid, or needs TLS that the application has not set up, so a
    /// retry cannot help.
    #[error("{0}")]
    Setting(#[source] Box<dyn Error + Send + Sync>),
    /// None of the broker's servers accepts a connection.
    #[error("no connection to {servers}: {reason}")]
    NotConnected {
        /// The servers' hosts and ports.
        servers: Arc<str>,
        /// The client's most recent report, such as the error of its last attempt to connect.
        reason: String,
    },
    /// The stream does not exist.
    #[error("stream {0} does not exist")]
    NoStream(String),
    /// The settings of a stream or a consumer at the broker would break the guarantees. The error
    /// persists until an operator corrects those settings.
    #[error("{0}")]
    Misconfigured(String),
    /// A request failed. A later request may succeed.
    #[error("request to the broker failed: {}", error_chain(&**.0))]
    Request(#[source] Box<dyn Error + Send + Sync>),
}

impl BrokerError {
    /// Wraps `cause` in a [`BrokerError::Request`].
    #[doc(hidden)]
    pub fn request(cause: impl Into<Box<dyn Error + Send + Sync>>) -> Self {
        Self::Request(cause.into())
    }
}

/// A NATS connection that reconnects in the background.
///
/// # Examples
///
/// ```
/// # async fn example() -> anyhow::Result<()> {
/// // It returns at once, so that a service starts and takes orders while its broker is down.
/// let broker = outbox_core::Broker::connect("nats://user:secret@localhost:4222", "shipping").await?;
/// # Ok(()) }
/// ```
#[derive(Debug, Clone)]
pub struct Broker {
    pub(crate) client: Client,
    pub(crate) api_prefix: Arc<str>,
    connected: watch::Receiver<()>,
    /// The servers' hosts and ports, for error messages.
    servers: Arc<str>,
    last_report: Arc<Mutex<String>>,
    /// True if the broker has denied the subscription for replies on the current connection.
    are_replies_denied: Arc<AtomicBool>,
}

impl Broker {
    /// Connects in the background, with the credentials in `url`. Fails if `url` is not a
    /// comma-separated list of NATS URLs, or if it asks for TLS and rustls has no crypto provider.
    ///
    /// Replies arrive on subjects under `_INBOX_<service>`, so that the broker's permissions can
    /// keep one service from reading the replies to another service. In that prefix, `_` replaces
    /// each character other than a letter, a digit or `-`. With the space of a name such as "web
    /// UI", the broker could not read the reply subject, and no request would get a response.
    pub async fn connect(url: &str, service: &str) -> Result<Self, BrokerError> {
        let inbox = service.replace(|c: char| !c.is_ascii_alphanumeric() && c != '-', "_");
        let auth = url_credentials(url)?;
        check_tls_provider(url)?;
        let options = ConnectOptions::with_auth_callback(move |_| ready(Ok(auth.clone())));
        Self::connect_with(
            url,
            options
                .name(service)
                .custom_inbox_prefix(format!("_INBOX_{inbox}")),
        )
        .await
    }

    /// Connects in the background, with the credentials and the TLS settings in `options`.
    /// Credentials in `url` are ignored, but [`url_credentials`] reads them for you.
    ///
    /// This function overrides the request timeout, the ping interval, the reconnect limit, the
    /// event callback and the server selection callback of `options`.
    ///
    /// Unless `options` has a `tls_client_config`, TLS uses your application's default rustls
    /// provider. This function cannot check that there is one, and without one the client's
    /// background task panics. So call `CryptoProvider::install_default` first.
    pub async fn connect_with(url: &str, options: ConnectOptions) -> Result<Self, BrokerError> {
        let servers = servers(url)?
            .into_iter()
            .map(without_login)
            .collect::<Result<Vec<_>, _>>()?;
        let hosts: Vec<String> = servers
            .iter()
            .map(|server| format!("{}:{}", server.host(), server.port()))
            .collect();
        let hosts: Arc<str> = hosts.join(",").into();
        let logged_hosts = hosts.clone();
        let (sender, connected) = watch::channel(());
        let last_report = Arc::<Mutex<String>>::default();
        let last = last_report.clone();
        let are_replies_denied = Arc::<AtomicBool>::default();
        let client = options
            .request_timeout(Some(REQUEST_TIMEOUT))
            .ping_interval(PING_INTERVAL)
            .retry_on_initial_connect()
            .max_reconnects(None)
            .event_callback(report_events(
                hosts.clone(),
                sender,
                last_report.clone(),
                are_replies_denied.clone(),
            ))
            // We do not choose a server here. We use this callback because no other callback sees
            // why a connection failed, for example because of an unknown CA.
            .reconnect_to_server_callback(move |servers, _| {
                let error = servers
                    .into_iter()
                    .filter_map(|server| server.last_error)
                    .collect::<Vec<_>>()
                    .join("; ")
                    .replace(
                        REFUSED,
                        &format!("{REFUSED}: check the user and the password or token"),
                    );
                if !error.is_empty() && replace(&mut *lock(&last), error.clone()) != error {
                    tracing::warn!(
                        servers = &*logged_hosts,
                        error,
                        "the broker cannot be reached"
                    );
                }
                ready(None)
            })
            .connect(servers)
            .await
            .map_err(|error| BrokerError::Setting(error.into()))?;
        Ok(Self {
            client,
            api_prefix: "$JS.API".into(),
            connected,
            servers: hosts,
            last_report,
            are_replies_denied,
        })
    }

    /// Uses another JetStream API prefix, such as `$JS.<domain>.API`.
    #[must_use]
    pub fn with_api_prefix(self, prefix: &str) -> Self {
        Self {
            api_prefix: prefix.into(),
            ..self
        }
    }

    /// Says why the client is not connected: the client's most recent report, or "no reply".
    #[doc(hidden)]
    pub fn last_error(&self) -> String {
        match lock(&self.last_report).trim_start_matches("client error: nats: ") {
            "" => "no reply".to_owned(),
            report => report.to_owned(),
        }
    }

    /// Returns true until the first attempt to connect has succeeded or failed.
    pub(crate) fn is_in_first_attempt(&self) -> bool {
        lock(&self.last_report).is_empty()
    }

    /// Returns true if the client is connected.
    pub fn is_connected(&self) -> bool {
        self.client.connection_state() == State::Connected
    }

    /// Returns a warning if the server is older than the oldest version that we test.
    pub(crate) fn version_warning(&self) -> Option<String> {
        // The version is empty until the first connection.
        let version = self.client.server_info().version;
        let is_too_old = !version.is_empty() && !self.client.is_server_compatible(2, 12, 0);
        is_too_old.then(|| format!("NATS {version} is too old: the guarantees need 2.12 or newer"))
    }

    /// Returns how many connections the client has made so far, which is also the number of the
    /// current connection. The number rises before the first message arrives on a new connection.
    ///
    /// Compare two readings to notice a reconnect. What the broker said on an older connection may
    /// no longer hold, because the broker may have restarted and lost data since.
    #[doc(hidden)]
    pub fn connections(&self) -> u64 {
        self.client.statistics().connects.load(Ordering::Relaxed)
    }

    /// Waits until the client has made a connection with a higher number than `connection`.
    #[doc(hidden)]
    pub async fn connected_after(&self, connection: u64) {
        if self
            .connected
            .clone()
            .wait_for(|()| self.connections() > connection)
            .await
            .is_err()
        {
            std::future::pending().await
        }
    }

    /// Waits until the client is disconnected. The client notices a half-open connection only after
    /// three missed pings.
    #[doc(hidden)]
    pub async fn disconnected(&self) {
        while self.is_connected() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits for the first connection. Fails if there is none after [`REQUEST_TIMEOUT`].
    #[doc(hidden)]
    pub async fn connected(&self) -> Result<(), BrokerError> {
        timeout(REQUEST_TIMEOUT, self.connected_after(0))
            .await
            .map_err(|_elapsed| BrokerError::NotConnected {
                servers: self.servers.clone(),
                reason: self.last_error(),
            })
    }

    /// Makes `request`, and starts it again if the client reconnects before the reply arrives. Use
    /// this only for a request that changes nothing, because the broker may receive the request
    /// twice.
    ///
    /// A reconnect can happen while the broker is healthy: the client may end its connection when
    /// it receives a message that it cannot read.
    #[doc(hidden)]
    pub async fn retry_on_reconnect<T, F: Future<Output = T>>(&self, request: impl Fn() -> F) -> T {
        loop {
            let connection = self.connections();
            tokio::select! {
                reply = request() => return reply,
                () = self.connected_after(connection) => {}
            }
        }
    }

    /// Waits up to a second until the client has sent everything in its buffer, above all the
    /// acknowledgements of consumed messages.
    ///
    /// Without a connection this returns at once, and the broker later redelivers the
    /// unacknowledged messages.
    #[doc(hidden)]
    pub async fn flush(&self) {
        if !self.is_connected() {
            return;
        }
        let _ = timeout(FLUSH_TIMEOUT, self.client.flush()).await;
    }

    /// Returns the JetStream API of async-nats on this connection, for anything that this crate
    /// does not offer. Each request waits at most `timeout`.
    #[doc(hidden)]
    pub fn jetstream(&self, timeout: Duration) -> JetStream {
        ContextBuilder::new()
            .timeout(timeout)
            .api_prefix(&*self.api_prefix)
            .build(self.client.clone())
    }

    /// Fetches the current description of the stream `name`. Fails with `BrokerError::NoStream` if
    /// the stream does not exist, and with `BrokerError::Request` while it has no leader.
    #[doc(hidden)]
    pub async fn stream(&self, name: &str) -> Result<stream::Stream, BrokerError> {
        let response = self.jetstream(REQUEST_TIMEOUT).get_stream(name).await;
        if response.is_err() {
            self.reconnect_if_replies_are_denied().await?;
        }
        let stream = response.map_err(|error| match error.kind() {
            GetStreamErrorKind::JetStream(cause)
                if cause.error_code() == ErrorCode::STREAM_NOT_FOUND =>
            {
                BrokerError::NoStream(name.to_owned())
            }
            _ if self.is_connected() && !self.client.server_info().jetstream => {
                BrokerError::request(format!(
                    "{error}; this NATS server runs without JetStream, so start it with --jetstream"
                ))
            }
            _ => BrokerError::request(error),
        })?;
        // While a stream of a cluster has no leader, each replica answers with its own state. A
        // replica that lags ends at message 90 although the stream has 100, and the reconciler
        // would take that for a loss.
        if let Some(cluster) = &stream.cached_info().cluster
            && cluster.leader.is_none()
        {
            return Err(BrokerError::request(format!("stream {name} has no leader")));
        }
        Ok(stream)
    }

    /// Starts a new connection, and fails, if no reply can arrive on the current one. Without this:
    ///
    /// 1. An administrator reloads the broker with a mistake in our permissions, and the broker
    ///    removes the one subscription on which the client receives all replies.
    /// 2. The administrator corrects the mistake.
    /// 3. async-nats subscribes again only on a new connection, so every request still times out.
    ///
    /// The reconciler and the consumers ask for their stream after each failure, so it is enough to
    /// call this there. Each call follows a request that has timed out, which spaces the reconnects.
    async fn reconnect_if_replies_are_denied(&self) -> Result<(), BrokerError> {
        if !self.are_replies_denied.swap(false, Ordering::Relaxed) {
            return Ok(());
        }
        self.client
            .force_reconnect()
            .await
            .map_err(BrokerError::request)?;
        Err(BrokerError::request(
            "this NATS user may not subscribe to its replies; the log names the subject",
        ))
    }

    /// Fetches the message at `sequence`. Returns `None` if the stream holds no message there.
    #[doc(hidden)]
    pub async fn message_at(
        &self,
        stream: &str,
        sequence: u64,
    ) -> Result<Option<StoredMessage>, BrokerError> {
        self.stored_message(stream, json!({"seq": sequence})).await
    }

    /// Fetches the first message at or after `sequence`. Returns `None` if the stream holds no such
    /// message.
    #[doc(hidden)]
    pub async fn next_message(
        &self,
        stream: &str,
        sequence: u64,
    ) -> Result<Option<StoredMessage>, BrokerError> {
        self.stored_message(stream, json!({"seq": sequence, "next_by_subj": ">"}))
            .await
    }

    /// Fetches the last message whose subject matches the filter `subjects`. Returns `None` if the
    /// stream holds no such message.
    #[doc(hidden)]
    pub async fn last_message(
        &self,
        stream: &str,
        subjects: &str,
    ) -> Result<Option<StoredMessage>, BrokerError> {
        self.stored_message(stream, json!({"last_by_subj": subjects}))
            .await
    }

    /// Fetches one message through the JetStream API. The broker wraps the message in JSON, so we
    /// can read even a message whose malformed headers would end the client's connection if the
    /// message were delivered directly.
    async fn stored_message(
        &self,
        stream: &str,
        request: Value,
    ) -> Result<Option<StoredMessage>, BrokerError> {
        let subject = format!("STREAM.MSG.GET.{stream}");
        let jetstream = self.jetstream(REQUEST_TIMEOUT);
        let reply = self
            .retry_on_reconnect(|| jetstream.request(subject.clone(), &request))
            .await;
        match reply.map_err(BrokerError::request)? {
            Response::Ok(response) => message::stored(response)
                .map(Some)
                .map_err(BrokerError::request),
            Response::Err { error } if error.error_code() == ErrorCode::NO_MESSAGE_FOUND => {
                Ok(None)
            }
            Response::Err { error } => Err(BrokerError::request(error)),
        }
    }
}

fn servers(url: &str) -> Result<Vec<ServerAddr>, BrokerError> {
    // An unescaped `/`, `?` or `#` in a password ends the URL's host part early. The parser would
    // then complain about the port, so we give a more helpful error first.
    let has_unescaped_password = url.split("://").any(|part| {
        part.rsplit_once('@')
            .is_some_and(|(login, _)| login.contains(['/', '?', '#']))
    });
    if has_unescaped_password {
        let advice = "the password seems to contain /, ? or #: write these as %2F, %3F and %23";
        return Err(BrokerError::Setting(advice.into()));
    }
    let servers = url
        .split(',')
        .map(ServerAddr::from_str)
        .collect::<Result<_, _>>();
    servers.map_err(|error| {
        let advice = "write a URL that begins with nats://, tls://, ws:// or wss://";
        BrokerError::Setting(format!("{error}; {advice}").into())
    })
}

/// async-nats logs a server's whole URL at the level `debug`, so the URL that it gets must have no
/// password or token. The login travels in the connect options.
fn without_login(server: ServerAddr) -> Result<ServerAddr, BrokerError> {
    let mut url = server.into_inner();
    // These fail only for a URL without a host, which cannot have a login either.
    let _ = url.set_password(None);
    let _ = url.set_username("");
    ServerAddr::from_url(url).map_err(|error| BrokerError::Setting(error.into()))
}

/// rustls panics unless the application has installed a crypto provider, or has enabled the feature
/// of exactly one. In the client's background task, that panic would leave us disconnected for ever.
/// rustls has no way to ask about its features, so we try here what that task will do.
#[allow(deprecated, reason = "async-nats makes this very call")]
fn check_tls_provider(url: &str) -> Result<(), BrokerError> {
    let uses_tls = servers(url)?
        .iter()
        .any(|server| matches!(server.scheme(), "tls" | "wss"));
    if uses_tls && catch_unwind(ClientConfig::builder).is_err() {
        let advice = "TLS needs one rustls crypto provider, but this program has none or several; \
                      enable the feature `aws-lc-rs` of async-nats, and call \
                      `async_nats::rustls::crypto::aws_lc_rs::default_provider().install_default()` first";
        return Err(BrokerError::Setting(advice.into()));
    }
    Ok(())
}

/// Returns the credentials in `nats://user:password@host` or `nats://token@host`.
///
/// async-nats ignores credentials in a URL, so you need this function if you build your own
/// `ConnectOptions`. Fails if `url` is not a list of NATS URLs.
pub fn url_credentials(url: &str) -> Result<Auth, BrokerError> {
    let decode = |text: &str| Some(percent_decode_str(text).decode_utf8_lossy().into_owned());
    let mut auth = Auth::new();
    match servers(url)?
        .iter()
        .find_map(|server| Some((server.username()?, server.password())))
    {
        Some((user, Some(password))) => {
            auth.username = decode(user);
            auth.password = decode(password);
        }
        Some((token, None)) => auth.token = decode(token),
        None => {}
    }
    Ok(auth)
}

/// Returns the client's event callback, which signals each new connection on `connected`, and logs
/// the client's events. A problem is not logged again if it repeats the previous report, so that a
/// long outage does not flood the log.
fn report_events(
    servers: Arc<str>,
    connected: watch::Sender<()>,
    last: Arc<Mutex<String>>,
    are_replies_denied: Arc<AtomicBool>,
) -> impl Fn(async_nats::Event) -> std::future::Ready<()> + Send + Sync {
    move |event| {
        let report = event.to_string();
        let mut last = lock(&last);
        let changed = *last != report;
        if is_denial_of_replies(&report) {
            are_replies_denied.store(true, Ordering::Relaxed);
        }
        match event {
            async_nats::Event::Connected => {
                are_replies_denied.store(false, Ordering::Relaxed);
                tracing::info!("connected to the broker");
                connected.send_replace(());
            }
            async_nats::Event::Disconnected if changed => {
                tracing::warn!("disconnected from the broker")
            }
            // This event is the only sign that the broker has denied a publish or a subscription.
            async_nats::Event::ServerError(error) if changed => {
                tracing::error!(%error, "the broker refused")
            }
            // Skip these errors, because the server selection callback logs them with their cause.
            async_nats::Event::ClientError(ClientError::Other(kind))
                if kind != ConnectErrorKind::Dns.to_string() =>
            {
                return ready(());
            }
            async_nats::Event::ClientError(error) if changed => {
                tracing::warn!(servers = &*servers, %error, "the broker cannot be reached")
            }
            other => tracing::debug!(event = %other, "broker client"),
        }
        *last = report;
        ready(())
    }
}

/// Recognises `Permissions Violation for Subscription to "_INBOX_shop.a1.b2.*"`. The subscription
/// for replies is our only one with a wildcard. A service can work without another subscription,
/// such as that to `_PEERS`, and a reconnect would then only disturb it.
fn is_denial_of_replies(report: &str) -> bool {
    report.contains("Permissions Violation for Subscription") && report.contains(".*\"")
}
