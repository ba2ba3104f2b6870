//! Keeps a second database, such as a staging copy, away from the streams of the first.
//!
//! 1. Somebody starts the services on a dump of production, and forgets to change `NATS_URL`.
//! 2. Both databases pull from the same durable consumer, so each gets half of the messages.
//! 3. Staging pays production's orders through its sandbox, and publishes that they are paid.
//!
//! So a process that starts asks on the broker who else serves its names, and each running instance
//! answers with the epoch of its database. If only instances of another *writable* database answer,
//! the process is refused: it is unready, does no work, and asks again every second. Nothing is
//! stored, so the refusal ends by itself six seconds after the other instances are gone. A refused
//! process also waits six seconds after an outage of the broker, so that they can reconnect.
//!
//! A move to a new database does not look like a copy, because the old database is closed or
//! read-only by then. Nor does a failover, because an instance reads the epoch at the moment when it
//! answers, and by then it either uses the new primary too or reaches no primary.

use std::future::ready;
use std::time::Duration;

use async_nats::{Message, StatusCode};
use futures::future::try_join_all;
use futures::stream::select_all;
use futures::{StreamExt, TryStreamExt};
use sqlx::PgPool;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::check::{ReconcileError, read_database_epoch, while_connected};
use crate::db::on_live_connection;
use crate::nats::broker::{Broker, BrokerError};
use crate::outbox::Outbox;
use crate::outbox::admission::{Admission, Decision};
use crate::telemetry::health::Health;
use crate::telemetry::metric;

/// The health component that fails while this process takes no writes, because the other instances
/// of its service may use another database. Let your readiness check fail with it, so that a rollout
/// onto the wrong database halts.
pub const SECOND_DATABASE: &str = "second database";

/// The health component that fails while the process cannot ask or answer.
const COMPONENT: &str = "other instances";

/// How long a process waits for its first connection to the broker before it works without one.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a process waits for answers. Usually the first answer ends the wait, or the broker says
/// at once that nobody listens.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// After an outage of the broker or a refusal, silence means nothing for this long. A running
/// instance may just be reconnecting, and its NATS client waits up to four seconds between attempts.
const RECONNECT_TIME: Duration = Duration::from_secs(6);

/// An answer begins with this word if the instance cannot reach a primary.
const UNREACHABLE: &str = "unreachable";

const MAX_CONCURRENT_ANSWERS: usize = 256;

const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The other processes that use the same streams under the same names.
pub(crate) struct Peers {
    db: PgPool,
    broker: Broker,
    health: Health,
    admission: Admission,
    /// Where the question is asked, such as `_PEERS.ORDERS.payment-service`.
    subjects: Vec<String>,
}

/// What the answers of all instances amount to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Answer {
    /// At least one instance uses the same database as this process.
    ThisDatabase,
    /// No instance does, and at least one uses another writable database.
    AnotherDatabase,
    /// The instances that have answered cannot reach their database.
    Unreachable,
    Silence,
}

impl Peers {
    pub fn new(outbox: &Outbox, broker: Broker) -> Self {
        Self {
            db: outbox.db.clone(),
            broker,
            health: outbox.health.clone(),
            admission: outbox.admission.clone(),
            subjects: Vec::new(),
        }
    }

    /// Adds a name under which this process publishes to `stream`, or consumes it.
    pub fn add(&mut self, stream: &str, name: &str) {
        let token = name.replace(|c: char| !c.is_ascii_alphanumeric() && c != '-', "_");
        self.subjects.push(format!("_PEERS.{stream}.{token}"));
    }

    /// Asks until this process is admitted, and then answers the others. Runs until it is dropped.
    pub async fn run(self) {
        self.ask_until_admitted().await;
        loop {
            self.health.report(COMPONENT, &self.answer().await);
            sleep(RETRY_DELAY).await;
        }
    }

    async fn ask_until_admitted(&self) {
        let _ = timeout(CONNECT_TIMEOUT, self.broker.connected_after(0)).await;
        let mut trusts_silence_at = Instant::now();
        loop {
            let connection = self.broker.connections();
            let answer = while_connected(&self.broker, self.ask()).await;
            self.health.report(COMPONENT, &answer);
            match answer {
                Ok(Answer::ThisDatabase) => break,
                Ok(Answer::AnotherDatabase) => {
                    self.refuse();
                    trusts_silence_at = Instant::now() + RECONNECT_TIME;
                }
                // A refused process stays refused while the others cannot reach their database.
                // Otherwise a staging copy would be admitted during production's next failover.
                Ok(Answer::Unreachable) if self.admission.get() == Decision::Refused => {
                    trusts_silence_at = Instant::now() + RECONNECT_TIME;
                }
                Ok(_) if Instant::now() < trusts_silence_at => {}
                Ok(Answer::Unreachable) => {
                    tracing::warn!(
                        "the running instances of this service get no response from their database, so this process \
                         starts its work without knowing whether it uses the same database"
                    );
                    break;
                }
                Ok(Answer::Silence) => break,
                Err(ReconcileError::Broker(_)) => {
                    if self.admission.get() == Decision::Pending {
                        self.allow_writes(Decision::NoBroker);
                    }
                    // After an outage, the other instances need time to reconnect before they can
                    // answer. That wait is not needed if our own first connection is merely slow.
                    if !self.broker.is_in_first_attempt() {
                        trusts_silence_at = Instant::now() + RECONNECT_TIME;
                    }
                }
                Err(_) => {}
            }
            let _ = timeout(RETRY_DELAY, self.broker.connected_after(connection)).await;
        }
        if self.admission.get() == Decision::Refused {
            tracing::info!(
                "no instance uses another database any more; this process starts its work"
            );
        }
        self.allow_writes(Decision::Granted);
    }

    fn allow_writes(&self, decision: Decision) {
        self.admission.set(decision);
        self.health.recover(SECOND_DATABASE);
        metrics::gauge!(metric::SECOND_DATABASE).set(0.0);
    }

    fn refuse(&self) {
        if self.admission.get() == Decision::Refused {
            return;
        }
        let reason = "the running instances of this service use another database, so this process does no work until \
                      they are gone. If this database is a copy, give it a NATS account of its own. If it is the right \
                      one, stop the other database's instances";
        tracing::error!(reason, "this process waits, and asks again every second");
        self.admission.set(Decision::Refused);
        self.health.fail(SECOND_DATABASE, reason);
        metrics::gauge!(metric::SECOND_DATABASE).set(1.0);
    }

    /// Asks under each of the process's names, and collects the answers.
    async fn ask(&self) -> Result<Answer, ReconcileError> {
        let own_epoch = on_live_connection(&self.db, || read_database_epoch(&self.db)).await?;
        let client = &self.broker.client;
        let mut inboxes = Vec::new();
        for subject in &self.subjects {
            let inbox = client.new_inbox();
            let replies = client.subscribe(inbox.clone()).await;
            let replies = replies
                .map_err(BrokerError::request)?
                .take_while(|reply| ready(reply.status != Some(StatusCode::NO_RESPONDERS)));
            inboxes.push(replies.boxed());
            client
                .publish_with_reply(subject.clone(), inbox, "".into())
                .await
                .map_err(BrokerError::request)?;
        }
        let mut replies = select_all(inboxes);
        let deadline = Instant::now() + ANSWER_TIMEOUT;
        let mut answer = Answer::Silence;
        while let Ok(Some(reply)) = timeout_at(deadline, replies.next()).await {
            if reply.payload == own_epoch {
                return Ok(Answer::ThisDatabase);
            }
            if !reply.payload.starts_with(UNREACHABLE.as_bytes()) {
                answer = Answer::AnotherDatabase;
            } else if answer == Answer::Silence {
                answer = Answer::Unreachable;
            }
        }
        Ok(answer)
    }

    /// Answers the questions of other processes, until the subscriptions end.
    async fn answer(&self) -> Result<(), BrokerError> {
        let client = &self.broker.client;
        let subjects = self.subjects.iter().cloned();
        let subscriptions = try_join_all(subjects.map(|subject| client.subscribe(subject))).await;
        let questions = select_all(subscriptions.map_err(BrokerError::request)?);
        self.health.recover(COMPONENT);
        // While the database is down, each answer takes a second. If three copies had to wait in
        // line, the last would time out, take that for silence, and start its work.
        questions
            .map(Ok)
            .try_for_each_concurrent(MAX_CONCURRENT_ANSWERS, |question| self.reply_to(question))
            .await
    }

    async fn reply_to(&self, question: Message) -> Result<(), BrokerError> {
        if let Some(inbox) = question.reply
            && let Some(answer) = self.describe_database().await
        {
            let sent = self.broker.client.publish(inbox, answer.into()).await;
            sent.map_err(BrokerError::request)?;
        }
        Ok(())
    }

    /// Returns the epoch of this process's database, or [`UNREACHABLE`]. Returns `None` if somebody
    /// has made the database read-only, because such a database has handed its work over.
    async fn describe_database(&self) -> Option<String> {
        let read = || sqlx::query_scalar(EPOCH_IF_WRITABLE).fetch_one(&self.db);
        match timeout(ANSWER_TIMEOUT / 2, on_live_connection(&self.db, read)).await {
            Ok(Ok(database_epoch)) => database_epoch,
            _ => Some(UNREACHABLE.to_owned()),
        }
    }
}

/// A standby returns no row, and so counts as unreachable: it is usually a former primary, to which
/// the instance is still connected just after a failover.
const EPOCH_IF_WRITABLE: &str = "
    SELECT CASE WHEN current_setting('transaction_read_only') = 'off' THEN database_epoch() END
    WHERE NOT pg_is_in_recovery()";
