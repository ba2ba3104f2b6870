//! Reads committed events from the WAL.
//!
//! PostgreSQL keeps all WAL that the reader of a *replication slot* has not confirmed, so a
//! permanent slot whose relay is gone would fill the disk. Our slot is therefore temporary:
//! PostgreSQL drops it when the relay dies, or has been frozen for `WAL_SENDER_TIMEOUT`. The reader
//! also confirms each position at once, without waiting until the events are published.
//!
//! The price is that a new reader cannot resume where the last one stopped. Polling publishes the
//! events in between.

use std::path::PathBuf;
use std::pin::Pin;
use std::time::Duration;

use futures::{FutureExt, Stream, StreamExt, stream};
use percent_encoding::percent_decode_str;
use pgwire_replication::{
    PgWireError, ReplicationClient, ReplicationConfig, ReplicationEvent, SslMode, TlsConfig,
};
use sqlx::postgres::{PgConnectOptions, PgSslMode};
use sqlx::{AssertSqlSafe, ConnectOptions, PgPool};
use tokio::task::unconstrained;

use super::decode::Decoder;
use super::error::WalError;
use super::event::WalEvent;
use super::slot::{APPLICATION, Outbox, Slot, create_slot, find_outbox, is_standby};
use crate::db::{with_db_timeout, with_timeout};
use crate::outbox::json::MAX_PAYLOAD_BYTES;

/// PostgreSQL creates a slot only after all older transactions have ended, and keeps WAL for it
/// meanwhile. So if a long transaction is open, we give up after this time and try again later.
const CREATE_SLOT_TIMEOUT: Duration = Duration::from_secs(5);

/// If the reader is silent for this long, PostgreSQL closes its connection and drops its slot.
const WAL_SENDER_TIMEOUT: Duration = Duration::from_secs(10);

const STATUS_INTERVAL: Duration = Duration::from_secs(1);

const OPEN_TIMEOUT: Duration = Duration::from_secs(20);

/// The maximum size of a message from PostgreSQL, with room for an event's other columns. At a larger
/// one, the reader ends without having read it, and polling marks the event as failed.
const MAX_MESSAGE_BYTES: usize = MAX_PAYLOAD_BYTES + 128 * 1024;

const MAX_BATCH_BYTES: usize = 16 * 1024 * 1024;

type Messages = Pin<Box<dyn Stream<Item = Result<ReplicationEvent, PgWireError>> + Send>>;

/// Reads the events of one outbox from PostgreSQL's WAL.
pub struct WalReader {
    messages: Messages,
    decoder: Decoder,
    slot: Slot,
}

impl std::fmt::Debug for WalReader {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("WalReader")
            .field("slot", &self.slot)
            .finish_non_exhaustive()
    }
}

impl WalReader {
    /// Begins to read the outbox in `db`. `replication` leads to the same database, as a role with
    /// the right to replicate. Up to `batch` messages wait in memory.
    pub async fn open(
        db: &PgPool,
        replication: &PgConnectOptions,
        batch: usize,
    ) -> Result<Self, WalError> {
        let Outbox {
            schema,
            slot: name,
            publication,
            ..
        } = prepare(db).await?;
        let config = replication_config(replication, &name, &publication).with_buffer_size(batch);
        let (client, pid) = with_timeout(OPEN_TIMEOUT, start(config, &name)).await?;
        let slot = Slot { name, pid };
        slot.status(db).await?.ok_or(WalError::OtherDatabase)?;
        Ok(Self {
            messages: Box::pin(messages(client)),
            decoder: Decoder::new(schema),
            slot,
        })
    }

    /// Returns the reader's replication slot.
    pub fn slot(&self) -> &Slot {
        &self.slot
    }

    /// Waits for the next event, and returns it together with any others that have already arrived,
    /// up to `batch` events in all.
    ///
    /// # Errors
    /// After a [`WalError`], drop this reader and open a new one.
    pub async fn read(&mut self, batch: usize) -> Result<Vec<WalEvent>, WalError> {
        let mut events = Vec::new();
        let mut size = 0;
        while events.len() < batch && size < MAX_BATCH_BYTES {
            // Unconstrained, because Tokio would otherwise end each batch after 128 messages.
            let next = unconstrained(self.messages.next());
            let message = if events.is_empty() {
                Some(next.await)
            } else {
                next.now_or_never()
            };
            let Some(message) = message else { break };
            if let ReplicationEvent::XLogData {
                data,
                server_time_micros,
                ..
            } = message.ok_or_else(ended)??
            {
                size += data.len();
                if let Some(values) = self.decoder.decode(data)? {
                    events.push(WalEvent::new(&values, server_time_micros)?);
                }
            }
        }
        Ok(events)
    }
}

/// Checks that this relay may read the WAL, and creates the publication if there is none.
async fn prepare(db: &PgPool) -> Result<Outbox, WalError> {
    let outbox = with_db_timeout(find_outbox(db)).await?;
    if outbox.is_taken {
        return Err(WalError::Taken);
    }
    if with_db_timeout(is_standby(db)).await? {
        return Err(WalError::Standby);
    }
    if let Some(problem) = outbox.problem {
        return Err(WalError::IncompatiblePublication {
            name: outbox.publication,
            problem,
        });
    }
    if let Some(statement) = outbox.create_publication.clone() {
        with_db_timeout(sqlx::raw_sql(AssertSqlSafe(&*statement)).execute(db))
            .await
            .map_err(|source| {
                match source
                    .as_database_error()
                    .and_then(|error| error.code())
                    .as_deref()
                {
                    // `duplicate_object` or `unique_violation`: another relay has just created the
                    // publication, and is about to take the slot.
                    Some("42710" | "23505") => WalError::Taken,
                    _ => WalError::NoPublication { statement, source },
                }
            })?;
        tracing::info!(name = outbox.publication, "created the publication");
    }
    Ok(outbox)
}

fn ended() -> PgWireError {
    PgWireError::Protocol("PostgreSQL ended the stream".to_owned())
}

fn replication_config(
    replication: &PgConnectOptions,
    slot: &str,
    publication: &str,
) -> ReplicationConfig {
    let user = replication.get_username();
    let socket = replication
        .get_socket()
        .map(|path| path.display().to_string());
    // sqlx gives out the password and the files for TLS only as parts of a URL, and writes "file: "
    // before a path.
    let url = replication.clone().username("relay").to_url_lossy();
    let password = percent_decode_str(url.password().unwrap_or_default())
        .decode_utf8_lossy()
        .into_owned();
    let file = |name: &str| {
        let (_, value) = url.query_pairs().find(|(key, _)| key == name)?;
        Some(PathBuf::from(value.trim_start_matches("file: ")))
    };
    // Without the feature `wal-tls`, the client refuses every mode except `Disable`. So in such a
    // build, we turn TLS off if the URL says that it is optional.
    let mode = match replication.get_ssl_mode() {
        PgSslMode::Disable => SslMode::Disable,
        PgSslMode::Allow | PgSslMode::Prefer if cfg!(not(feature = "wal-tls")) => SslMode::Disable,
        PgSslMode::Allow | PgSslMode::Prefer => SslMode::Prefer,
        PgSslMode::Require => SslMode::Require,
        PgSslMode::VerifyCa => SslMode::VerifyCa,
        PgSslMode::VerifyFull => SslMode::VerifyFull,
    };
    let tls = TlsConfig {
        mode,
        ca_pem_path: file("sslrootcert"),
        // Otherwise `verify-full` refuses IP addresses.
        sni_hostname: Some(replication.get_host().to_owned()),
        client_cert_pem_path: file("sslcert"),
        client_key_pem_path: file("sslkey"),
    };
    ReplicationConfig::new(
        socket.unwrap_or_else(|| replication.get_host().to_owned()),
        user,
        password,
        replication.get_database().unwrap_or(user),
        slot,
        publication,
    )
    .with_port(replication.get_port())
    .with_tls(tls)
    .with_binary(true)
    .with_max_message_size(MAX_MESSAGE_BYTES)
    .with_status_interval(STATUS_INTERVAL)
    .with_wakeup_interval(STATUS_INTERVAL)
    .with_application_name(APPLICATION)
    // `wal_sender_timeout` applies only once streaming has begun. Without `idle_session_timeout`, a
    // relay that froze just after it had created its slot would keep the slot for ever.
    .with_options(format!(
        "-c idle_session_timeout={0}ms -c wal_sender_timeout={0}ms {1}",
        WAL_SENDER_TIMEOUT.as_millis(),
        replication.get_options().unwrap_or_default()
    ))
}

/// Connects, creates the slot and starts streaming. Returns the client, and the id of the
/// PostgreSQL process that serves it.
async fn start(
    config: ReplicationConfig,
    slot: &str,
) -> Result<(ReplicationClient, i32), WalError> {
    let mut client = ReplicationClient::connect_gated(config).await?;
    client
        .simple_query(&format!(
            "SET statement_timeout = {}",
            CREATE_SLOT_TIMEOUT.as_millis()
        ))
        .await?;
    let rows = client.simple_query(&create_slot(slot)).await?;
    let pid = rows.first().and_then(|row| {
        std::str::from_utf8(row.first()?.as_ref()?)
            .ok()?
            .parse()
            .ok()
    });
    client.simple_query("SET statement_timeout = 0").await?;
    client.start().await?;
    client.wait_started().await?;
    Ok((client, pid.ok_or_else(ended)?))
}

/// Returns the messages that `client` receives, and confirms each position as soon as it is read.
/// The positions of keepalives count too, or the slot of an idle outbox would retain the WAL that
/// other tables write.
fn messages(
    client: ReplicationClient,
) -> impl Stream<Item = Result<ReplicationEvent, PgWireError>> {
    stream::unfold(client, async |mut client| {
        let message = client.recv().await.transpose()?;
        match message {
            Ok(ReplicationEvent::Commit { end_lsn, .. }) => client.update_applied_lsn(end_lsn),
            Ok(ReplicationEvent::KeepAlive { wal_end, .. }) => client.update_applied_lsn(wal_end),
            _ => {}
        }
        Some((message, client))
    })
}
