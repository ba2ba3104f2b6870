//! A gate before the database: it opens when the outbox has been compared with its stream.
//!
//! Only new connections pass the gate, so work on open ones costs nothing. A database that goes back ends its open
//! connections, or the gatekeeper replaces them.

use std::sync::Arc;
use std::time::Duration;

use outbox_core::tools::{GENERATION, Generation, OutboxRecall, generation, renew_sessions};
use outbox_core::{BrokerError, Health, error_chain, with_db_timeout};
use sqlx::postgres::PgRow;
use sqlx::{PgPool, Row};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout};

/// The part that readiness names while the outbox has forgotten events.
pub(crate) const OUTBOX: &str = "outbox";

/// How often the gatekeeper looks for another generation of the database.
const PERIOD: Duration = Duration::from_secs(1);

/// How often it records up to where outbox and stream agree.
const RECORD_PERIOD: Duration = Duration::from_secs(10);

/// How long the first comparison waits for the broker.
const BROKER_WITHIN: Duration = Duration::from_secs(2);

/// All clones are one gate.
#[derive(Debug, Clone, Default)]
pub(crate) struct Gate {
    door: Arc<watch::Sender<Door>>,
    knock: Arc<Notify>,
}

#[derive(Debug, Default, PartialEq)]
enum Door {
    /// No gatekeeper runs: the service has no stream, or its tables are not there yet.
    #[default]
    Unguarded,
    Closed,
    OpenFor(Generation),
}

impl Gate {
    /// What a new connection asks its database, in the same round trip as its other first statements.
    pub(crate) fn question(&self) -> &'static str {
        if *self.door.borrow() == Door::Unguarded { "" } else { GENERATION }
    }

    /// Waits until the generation that has answered a new connection has been compared. The pool limits the wait.
    pub(crate) async fn pass(&self, answer: &[PgRow]) -> Result<(), sqlx::Error> {
        let mut door = self.door.subscribe();
        let Some(generation) = answer.last().filter(|_| *door.borrow() != Door::Unguarded) else { return Ok(()) };
        let open = Door::OpenFor(generation.try_get(0)?);
        if *door.borrow() != open {
            self.knock.notify_one();
            // The gate keeps the sender.
            let _ = door.wait_for(|door| *door == open).await;
        }
        Ok(())
    }
}

/// Opens the gate for each generation of the database, after it has compared the outbox with the stream.
pub(crate) struct Gatekeeper {
    db: PgPool,
    recall: OutboxRecall,
    gate: Gate,
    health: Health,
    /// After this time, no relay publishes an event that it claimed in an earlier generation.
    leases_end: Duration,
}

/// What the gatekeeper remembers between two looks.
#[derive(Default)]
struct Compared {
    generation: Option<Generation>,
    /// Until then, it compares with each look.
    again_until: Option<Instant>,
    recorded_at: Option<Instant>,
}

impl Gatekeeper {
    /// Closes the gate to new connections. `db` must not lead through it.
    pub(crate) fn new(db: PgPool, recall: OutboxRecall, gate: Gate, health: Health, lease: Duration) -> Self {
        gate.door.send_replace(Door::Closed);
        // Sessions from before have not passed it.
        renew_sessions();
        Self { db, recall, gate, health, leases_end: 2 * lease }
    }

    pub(crate) async fn run(self) {
        let _ = timeout(BROKER_WITHIN, self.recall.broker().connected_after(0)).await;
        let mut compared = Compared::default();
        loop {
            // Without a database, no connection waits at the gate, and readiness names the database itself.
            if let Ok(now) = with_db_timeout(generation(&self.db)).await {
                self.look(now, &mut compared).await;
            }
            tokio::select! {
                () = sleep(PERIOD) => {}
                () = self.gate.knock.notified() => {}
            }
        }
    }

    async fn look(&self, now: Generation, compared: &mut Compared) {
        if matches!(&*self.gate.door.borrow(), Door::OpenFor(before) if *before != now) {
            // A dump that replaces the tables closes no session.
            renew_sessions();
        }
        let is_new = compared.generation.as_ref() != Some(&now);
        let must_compare = is_new || compared.again_until.is_some_and(|until| Instant::now() < until);
        if must_compare && self.recall.broker().is_connected() {
            // The gate must not wait for a broker that has stopped.
            let compared_now = tokio::select! {
                compared_now = self.recall.compare(&now) => compared_now,
                () = self.recall.broker().disconnected() => Err(BrokerError::request("the connection ended").into()),
            };
            match compared_now {
                Ok(may_have_gone_back) => {
                    if is_new && may_have_gone_back {
                        compared.again_until = Some(Instant::now() + self.leases_end);
                    }
                    compared.generation = Some(now.clone());
                    self.report().await;
                }
                Err(error) => {
                    tracing::debug!(error = error_chain(&error), "the outbox is compared with its stream later")
                }
            }
        } else if !must_compare && compared.recorded_at.is_none_or(|at| at.elapsed() >= RECORD_PERIOD) {
            if let Err(error) = self.recall.record_position(&now).await {
                tracing::debug!(error = error_chain(&error), "the outbox records its position later");
            }
            compared.recorded_at = Some(Instant::now());
        }
        if self.health.is_failing(OUTBOX) {
            self.report().await;
        }
        // Also without the broker: the service accepts writes, and compares as soon as the broker answers.
        self.gate.door.send_if_modified(|door| {
            let open = Door::OpenFor(now);
            let is_news = *door != open;
            *door = open;
            is_news
        });
    }

    /// Readiness is red, and clients cannot change anything, while the changes of forgotten events are missing.
    async fn report(&self) {
        match self.recall.count_open().await {
            Ok(0) => self.health.recover(OUTBOX),
            Ok(open) => {
                let reason = format!("the database had forgotten {open} events: docs/runbook.md, section StoreForgot");
                self.health.fail(OUTBOX, reason);
            }
            Err(error) => tracing::debug!(error = error_chain(&error), "the forgotten events are counted later"),
        }
    }
}
