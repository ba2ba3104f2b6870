//! Keeps a copy of the database, such as staging, away from the broker of the original.
//!
//! 1. Somebody starts the services on a dump of production, and forgets to change `NATS_URL`.
//! 2. Both databases pull from the same durable consumer, so each gets half of the messages.
//! 3. Staging pays production's orders through its sandbox, and publishes that they are paid.
//!
//! So before a process publishes or consumes anything, the process asks on the broker who else serves
//! its names. Each running process answers with the epoch of its database. If only other databases
//! answer, this one is the newcomer and stays away.
//!
//! A failover does not look like a copy, because a process reads the epoch at the moment when it
//! answers. By then it uses the new primary too, or it answers that it cannot reach a primary.

use std::future::ready;
use std::time::Duration;

use async_nats::StatusCode;
use futures::StreamExt;
use futures::future::try_join_all;
use futures::stream::select_all;
use sqlx::PgPool;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::check::{ReconcileError, read_database_epoch, while_connected};
use super::checkpoint::Checkpoints;
use super::incidents::{self, IncidentKind, LostRange};
use crate::db::with_db_timeout;
use crate::nats::broker::{Broker, BrokerError};
use crate::telemetry::health::Health;

/// The health component that fails while this database is kept away from the broker.
const COPIED_DATABASE: &str = "copied database";

/// The health component that fails while the question has no answer.
const COMPONENT: &str = "other instances";

/// How long a process waits for its first connection to the broker. In a new epoch, writes wait too.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a process waits for answers. Usually the first answer ends the wait, or the broker says
/// at once that nobody listens.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// After an outage of the broker, silence means nothing for this long, because the NATS client of a
/// running process waits up to four seconds between its attempts to reconnect.
const RECONNECT_TIME: Duration = Duration::from_secs(6);

/// An answer has this word in place of the server's start time if the process cannot reach its database.
const UNREACHABLE: &str = "unreachable";

const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Whether this process may publish and consume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Admission {
    /// The process is asking.
    Pending,
    /// The process cannot ask, because the broker is unavailable.
    NoBroker,
    /// Another database serves the same names.
    Refused,
    /// This is final. A process that serves is never stopped, because it may be production.
    Granted,
}

/// The other processes that use the same streams under the same names.
pub(crate) struct Peers {
    db: PgPool,
    broker: Broker,
    health: Health,
    names: Vec<Name>,
    admission: watch::Sender<Admission>,
}

/// A name under which this process publishes to a stream, or consumes one.
struct Name {
    /// Where the question is asked, such as `_PEERS.ORDERS.payment-service`.
    subject: String,
    checkpoints: Checkpoints,
}

enum Answer {
    Nobody,
    ThisDatabase,
    OnlyOthers {
        stream: String,
        database_epoch: String,
    },
    /// A process has used another database, and cannot tell whether that one still exists.
    Unclear,
}

impl Peers {
    pub fn new(db: PgPool, broker: Broker, health: Health) -> Self {
        Self {
            db,
            broker,
            health,
            names: Vec::new(),
            admission: watch::Sender::new(Admission::Pending),
        }
    }

    /// Adds a name on `stream`. `reader` is the durable consumer, or empty for the own outbox.
    pub fn add(&mut self, stream: &str, name: &str, reader: &str) {
        let token = name.replace(|c: char| !c.is_ascii_alphanumeric() && c != '-', "_");
        self.names.push(Name {
            subject: format!("_PEERS.{stream}.{token}"),
            checkpoints: Checkpoints {
                db: self.db.clone(),
                broker: self.broker.clone(),
                reader: reader.to_owned(),
                stream: stream.to_owned(),
            },
        });
    }

    pub fn admission(&self) -> watch::Receiver<Admission> {
        self.admission.subscribe()
    }

    /// Completes when this process may consume. The relay needs no such wait, because its gate stays
    /// closed until the reconciler has checked the stream.
    pub fn admitted(&self) -> impl Future<Output = ()> + use<> {
        let mut admission = self.admission();
        async move {
            let granted = admission.wait_for(|admission| *admission == Admission::Granted);
            if granted.await.is_err() {
                std::future::pending().await
            }
        }
    }

    /// Asks until this process is admitted, and then answers the others. Runs until it is dropped.
    pub async fn run(self) {
        let _ = timeout(CONNECT_TIMEOUT, self.broker.connected_after(0)).await;
        let mut trusts_silence_at = Instant::now();
        loop {
            let connection = self.broker.connections();
            match while_connected(&self.broker, self.ask_once(trusts_silence_at)).await {
                Ok(Some(admission)) => {
                    self.health.recover(COMPONENT);
                    self.set(admission);
                }
                Ok(None) => {
                    let reason = "this process waits until the running instances can say which database they use";
                    self.health.report_failure(COMPONENT, reason, None);
                }
                Err(error) => {
                    if let ReconcileError::Broker(_) = error {
                        // A first connection that is only slow is no outage.
                        if !self.broker.is_in_first_attempt() {
                            trusts_silence_at = Instant::now() + RECONNECT_TIME;
                        }
                        if self.is(Admission::Pending) {
                            self.set(Admission::NoBroker);
                        }
                    }
                    self.health.report(COMPONENT, &Err::<(), _>(error));
                }
            }
            if self.is(Admission::Granted) {
                break;
            }
            let _ = timeout(RETRY_DELAY, self.broker.connected_after(connection)).await;
        }
        loop {
            self.health.report(COMPONENT, &self.answer().await);
            sleep(RETRY_DELAY).await;
        }
    }

    fn is(&self, admission: Admission) -> bool {
        *self.admission.borrow() == admission
    }

    fn set(&self, admission: Admission) {
        if self.is(admission) {
            return;
        }
        if admission == Admission::Refused {
            let reason = "another database already uses this service's streams, so this process publishes and consumes \
                          nothing. If this database is a copy, give it a NATS account of its own. If it is the right \
                          one, stop the other one's services. Then run: outboxctl incidents resolve database_copied --yes";
            tracing::error!(reason, "this database is not admitted to the broker");
            self.health.fail(COPIED_DATABASE, reason);
        } else if admission == Admission::Granted {
            self.health.recover(COPIED_DATABASE);
        }
        self.admission.send_replace(admission);
    }

    /// Returns `None` if the answers allow no decision yet.
    ///
    /// A refusal is stored as an incident. Otherwise the copy would get in as soon as production is
    /// stopped for a moment.
    async fn ask_once(
        &self,
        trusts_silence_at: Instant,
    ) -> Result<Option<Admission>, ReconcileError> {
        let db = &self.db;
        let database_epoch = read_database_epoch(db).await?;
        match self.collect_answers(&database_epoch).await? {
            Answer::Nobody if Instant::now() >= trusts_silence_at => {}
            Answer::Nobody | Answer::Unclear => return Ok(None),
            // A failover may have looked like a copy for as long as both primaries took writes.
            Answer::ThisDatabase => {
                with_db_timeout(sqlx::query(RESOLVE_REFUSAL).execute(db)).await?;
            }
            Answer::OnlyOthers {
                stream,
                database_epoch: other,
            } => {
                // The answer may be from this database, after a restart.
                if read_database_epoch(db).await? != database_epoch {
                    return Ok(None);
                }
                let kind = if self.has_served(&database_epoch, &other).await? {
                    IncidentKind::StreamShared
                } else {
                    IncidentKind::DatabaseCopied
                };
                with_db_timeout(incidents::open(db, kind, &stream, None, LostRange::NONE)).await?;
            }
        }
        let refusal = with_db_timeout(sqlx::query(FIND_REFUSAL).fetch_optional(db)).await?;
        Ok(Some(
            refusal.map_or(Admission::Granted, |_| Admission::Refused),
        ))
    }

    async fn collect_answers(&self, own_epoch: &str) -> Result<Answer, BrokerError> {
        let client = &self.broker.client;
        let mut inboxes = Vec::new();
        for name in &self.names {
            let inbox = client.new_inbox();
            let replies = client.subscribe(inbox.clone()).await;
            let replies = replies
                .map_err(BrokerError::request)?
                .take_while(|reply| ready(reply.status != Some(StatusCode::NO_RESPONDERS)));
            inboxes.push(replies.map(move |reply| (name, reply)).boxed());
            client
                .publish_with_reply(name.subject.clone(), inbox, "".into())
                .await
                .map_err(BrokerError::request)?;
        }
        let mut replies = select_all(inboxes);
        let deadline = Instant::now() + ANSWER_TIMEOUT;
        let mut answer = Answer::Nobody;
        while let Ok(Some((name, reply))) = timeout_at(deadline, replies.next()).await {
            let database_epoch = String::from_utf8_lossy(&reply.payload).into_owned();
            if database_epoch == own_epoch {
                return Ok(Answer::ThisDatabase);
            }
            if !database_epoch.starts_with(UNREACHABLE) {
                let stream = name.checkpoints.stream.clone();
                answer = Answer::OnlyOthers {
                    stream,
                    database_epoch,
                };
            } else if matches!(answer, Answer::Nobody)
                && object_ids(&database_epoch) != object_ids(own_epoch)
            {
                // With the same object ids, the process has only not found the new primary yet.
                answer = Answer::Unclear;
            }
        }
        Ok(answer)
    }

    /// Returns true if this database has used one of these streams before. Then a copy has started
    /// while production was stopped, and production must not be locked out.
    ///
    /// The proof is a checkpoint that this database has written, and whose message is in the stream.
    /// A dump has the checkpoints of its original, but other object ids. A copy of the data files has
    /// the same object ids as its original, so between those two only the same epoch counts.
    async fn has_served(&self, database_epoch: &str, other: &str) -> Result<bool, ReconcileError> {
        for name in &self.names {
            let Some(earlier) = name.checkpoints.epoch_of_last_match().await? else {
                continue;
            };
            let ids = object_ids(database_epoch);
            if earlier == database_epoch
                || (object_ids(&earlier) == ids && object_ids(other) != ids)
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    async fn answer(&self) -> Result<(), ReconcileError> {
        let client = &self.broker.client;
        let mut last_epoch = read_database_epoch(&self.db).await?;
        let subscriptions = self
            .names
            .iter()
            .map(|name| client.subscribe(name.subject.clone()));
        let subscriptions = try_join_all(subscriptions).await;
        let mut questions = select_all(subscriptions.map_err(BrokerError::request)?);
        self.health.recover(COMPONENT);
        while let Some(question) = questions.next().await {
            let Some(inbox) = question.reply else {
                continue;
            };
            let database_epoch = sqlx::query_scalar(EPOCH_OF_PRIMARY).fetch_one(&self.db);
            let answer = match timeout(ANSWER_TIMEOUT / 2, database_epoch).await {
                Ok(Ok(database_epoch)) => {
                    last_epoch = database_epoch;
                    last_epoch.clone()
                }
                _ => format!(
                    "{UNREACHABLE} {}",
                    object_ids(&last_epoch).unwrap_or_default()
                ),
            };
            let sent = client.publish(inbox, answer.into()).await;
            sent.map_err(BrokerError::request)?;
        }
        Ok(())
    }
}

/// An epoch is the server's start time, followed by the object ids of the database and its outbox.
fn object_ids(database_epoch: &str) -> Option<&str> {
    database_epoch.split_once(' ').map(|(_, ids)| ids)
}

/// A former primary that has become a standby is not another database.
const EPOCH_OF_PRIMARY: &str = "SELECT database_epoch() WHERE NOT pg_is_in_recovery()";

const FIND_REFUSAL: &str = "SELECT FROM data_loss_incidents WHERE kind = 'database_copied' AND resolved_at IS NULL LIMIT 1";

const RESOLVE_REFUSAL: &str = "UPDATE data_loss_incidents SET resolved_at = now() WHERE kind = 'database_copied' AND resolved_at IS NULL";
