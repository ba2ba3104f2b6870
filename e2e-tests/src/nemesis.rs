//! The nemesis: injects seeded random faults under load, then checks the guarantees.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::Write;
use std::path::PathBuf;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Context, bail};
use futures::future::{join_all, try_join_all};
use rustix::process::Signal;
use sqlx::PgPool;
use test_support::{
    DatabaseBackup, Nats, Postgres, Proxy, Service, StoreBackup, new_log, print_progress,
    relay_is_cdc, wait_until,
};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;
use tokio::sync::RwLock;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use uuid::Uuid;

use crate::auditor::{Auditor, Verdict};
use crate::checker::{Checker, Counts};
use crate::clients::{Clients, Placed};
use crate::provider::{Provider, pass_the_deadline, start_provider};
use crate::report::{Report, format_counts};
use crate::schedule::{
    Fault, FaultPlan, LONG_DEADLINE, NetworkFault, Outage, PROCESSES, Schedule, Server,
};

const READY_TIMEOUT: Duration = Duration::from_secs(60);
/// Measured from the end of the last fault.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(90);
const STOP_TIMEOUT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Each audit is a new process with new connections, which takes CPU from the services.
const AUDIT_INTERVAL: Duration = Duration::from_secs(2);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(15);

/// Runs the nemesis on a dedicated stack. Violations are in the report; an error means that the
/// harness failed.
pub async fn run_nemesis(seed: u64, length: Duration) -> anyhow::Result<Report> {
    let schedule = Schedule::draw(seed, length);
    print_progress(&format!("nemesis: seed {seed}, {} s", length.as_secs()));
    let stack = Stack::start(&schedule).await?;
    test_support::build(&["outboxctl"]).await?;
    let started_at = Instant::now();
    let clients = Clients::new(
        stack.processes[..2]
            .iter()
            .map(|process| process.service.url("/orders"))
            .collect(),
    )
    .with_payment_method("pm_card_visa");

    let (placed, ended) = tokio::select! {
        both = async { tokio::join!(stack.place(&clients, &schedule, started_at), stack.inject_faults(&clients, &schedule, started_at)) } => both,
        never = stack.report_progress(&clients, length, started_at) => never,
        never = stack.audit_all_the_time() => never,
    };
    let ended = ended?;
    stack.log_event("all faults have ended");
    stack.report(&schedule, &clients, &placed, ended).await
}

/// The servers, and the processes that reach them through proxies.
struct Stack {
    // Before the servers they use, because fields are dropped in this order.
    processes: Vec<Process>,
    provider: Box<dyn Provider>,
    /// `PAYMENT_DEADLINE`.
    deadline: Duration,
    nats: Nats,
    orders_db: PgPool,
    payments_db: PgPool,
    orders_url: String,
    payments_url: String,
    /// The way of the pools and URLs above to whichever server is the primary.
    to_postgres: Proxy,
    /// Every fault holds this for reading, and a failover for writing.
    postgres: RwLock<Postgres>,
    /// Held from a backup until its restore, so that the database and the broker never lose the same
    /// event. The checker demands a full repair, which needs one of the two copies. The drills in
    /// `data_loss::all_stores` take both.
    restore_turn: tokio::sync::Mutex<()>,
    store: Mutex<Option<StoreBackup>>,
    /// The last backup of payment-service's database.
    saved: tokio::sync::Mutex<Option<DatabaseBackup>>,
    progress: Mutex<Progress>,
    journal: Mutex<File>,
    logs: PathBuf,
}

struct Process {
    service: Service,
    to_postgres: Proxy,
    to_nats: Proxy,
}

#[derive(Default)]
struct Progress {
    faults: BTreeMap<String, usize>,
    findings: Vec<String>,
    /// True once a fault has taken data from a server.
    has_lost_data: bool,
}

impl Stack {
    async fn start(schedule: &Schedule) -> anyhow::Result<Self> {
        let postgres = if schedule.has_failover() {
            let local = Postgres::start_program().await;
            local.context("this seed has a failover, which needs PostgreSQL on this machine")?
        } else {
            Postgres::start().await?
        };
        let nats = Nats::start().await?;
        let orders_url = postgres.create_database_of("order-service").await?;
        let payments_url = postgres.create_database("payments").await?;
        let provider = start_provider(schedule.seed).await;
        let journal = new_log("nemesis")?;
        let mut processes = Vec::new();
        let nodes = nats.nodes();
        for (program, relay) in PROCESSES.into_iter().zip(schedule.relays) {
            // On a cluster, the instances of a service connect to different servers.
            let broker = nodes[processes.len() % nodes.len()].url();
            let relay = if relay == "embedded" && relay_is_cdc() {
                "cdc"
            } else {
                relay
            };
            let database = if program == "order-service" {
                &orders_url
            } else {
                &payments_url
            };
            processes.push(
                Process::start(program, relay, database, broker, &*provider, schedule).await?,
            );
        }
        for process in &processes {
            process.service.wait_until_ready(READY_TIMEOUT).await?;
        }
        let (orders_url, to_postgres) = Proxy::of(&orders_url).await?;
        let proxy_address = format!("127.0.0.1:{}", to_postgres.port());
        let payments_url = payments_url.replace(&postgres.address(), &proxy_address);
        Ok(Self {
            processes,
            provider,
            deadline: schedule.deadline,
            nats,
            orders_db: PgPool::connect(&orders_url).await?,
            payments_db: PgPool::connect(&payments_url).await?,
            orders_url,
            payments_url,
            to_postgres,
            postgres: RwLock::new(postgres),
            restore_turn: tokio::sync::Mutex::default(),
            store: Mutex::default(),
            saved: tokio::sync::Mutex::default(),
            progress: Mutex::default(),
            logs: journal.parent().context("a log is in a folder")?.to_owned(),
            journal: Mutex::new(File::create(journal)?),
        })
    }

    fn progress(&self) -> MutexGuard<'_, Progress> {
        self.progress.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Appends a timestamped line to the journal.
    fn log_event(&self, what: &str) {
        let now = OffsetDateTime::now_utc()
            .format(&Rfc3339)
            .unwrap_or_default();
        let mut journal = self.journal.lock().unwrap_or_else(PoisonError::into_inner);
        let _ = writeln!(journal, "{now} {what}");
    }

    fn add_finding(&self, finding: String) {
        self.log_event(&finding);
        self.progress().findings.push(finding);
    }

    fn auditor(&self) -> Auditor {
        Auditor::new(&self.orders_url, &self.payments_url, self.nats.url())
    }

    /// The scheduled audit may fail while a server is down, but must take no delay for a loss.
    async fn audit_all_the_time(&self) -> ! {
        loop {
            sleep(AUDIT_INTERVAL).await;
            let verdict = self.auditor().run_scheduled().await;
            let has_lost_data = self.progress().has_lost_data;
            match verdict {
                Ok(Verdict::Loss(report)) if !has_lost_data => self.add_finding(report),
                Ok(verdict) => self.log_event(&format!("the scheduled audit: {verdict:?}")),
                Err(error) => self.log_event(&error.to_string()),
            }
        }
    }

    async fn report_progress(&self, clients: &Clients, length: Duration, started_at: Instant) -> ! {
        loop {
            sleep(PROGRESS_INTERVAL).await;
            let faults: usize = self.progress().faults.values().sum();
            let now = started_at.elapsed().as_secs();
            let length = length.as_secs();
            print_progress(&format!(
                "{now} of {length} s: {faults} faults, responses {}",
                format_counts(&clients.responses())
            ));
        }
    }

    async fn place(
        &self,
        clients: &Clients,
        schedule: &Schedule,
        started_at: Instant,
    ) -> Vec<Placed> {
        let requests = schedule.orders.iter().map(async |plan| {
            let deadline = schedule.length + RECOVERY_TIMEOUT - started_at.elapsed();
            match timeout(deadline, clients.execute(plan, started_at)).await {
                Ok(Ok(placed)) => return Some(placed),
                Ok(Err(finding)) => self.add_finding(finding),
                Err(_elapsed) => {
                    self.add_finding(format!("the order under key {} got no response", plan.key))
                }
            }
            None
        });
        join_all(requests).await.into_iter().flatten().collect()
    }

    /// Runs all lanes concurrently and returns their end time.
    async fn inject_faults(
        &self,
        clients: &Clients,
        schedule: &Schedule,
        started_at: Instant,
    ) -> anyhow::Result<Instant> {
        try_join_all(schedule.lanes.iter().map(async |lane| {
            for plan in lane {
                sleep_until(started_at + plan.at).await;
                self.cause(plan, clients)
                    .await
                    .with_context(|| plan.to_string())?;
                self.log_event(&format!("ended: {plan}"));
            }
            anyhow::Ok(())
        }))
        .await?;
        Ok(Instant::now())
    }

    async fn cause(&self, plan: &FaultPlan, clients: &Clients) -> anyhow::Result<()> {
        let announce = || {
            self.log_event(&plan.to_string());
            *self.progress().faults.entry(plan.fault.kind()).or_default() += 1;
        };
        if plan.fault == Fault::Failover {
            let mut postgres = self.postgres.write().await;
            announce();
            return self.fail_over(&mut postgres, clients, plan.lasts).await;
        }
        let is_restore = matches!(
            plan.fault,
            Fault::DatabaseRestore | Fault::Server(_, Outage::Restore)
        );
        let _turn = if is_restore {
            Some(self.restore_turn.lock().await)
        } else {
            None
        };
        let postgres = self.postgres.read().await;
        announce();
        // On a cluster, an outage hits one server, which the seed chooses through the fault's time.
        let nodes = self.nats.nodes();
        let node = &nodes[plan.at.as_millis() as usize % nodes.len()];
        self.inject(&plan.fault, &postgres, node).await?;
        sleep(plan.lasts).await;
        if is_restore {
            self.progress().has_lost_data = true;
        }
        self.heal(&plan.fault, &postgres, node)
            .await
            .context("at its end")
    }

    /// Loses everything that both databases commit during `lag`.
    ///
    /// The checker demands every order that a client has got a 201 for. No software can bring back an
    /// order that neither the standby nor the stream has, so clients pause until their last requests
    /// are published. For the same reason, no other fault runs meanwhile.
    async fn fail_over(
        &self,
        primary: &mut Postgres,
        clients: &Clients,
        lag: Duration,
    ) -> anyhow::Result<()> {
        let standby = primary.start_standby().await?;
        standby.stop_replication().await?;
        sleep(lag).await;
        let _paused = clients.pause().await;
        let is_published = "SELECT WHERE NOT EXISTS (
            SELECT FROM outbox_deliveries JOIN outbox_events USING (event_id)
            WHERE published_at IS NULL AND event_type IN ('OrderCreated', 'OrderCancelled'))";
        await_row(&self.orders_db, is_published).await?;

        self.progress().has_lost_data = true;
        primary.kill().await?;
        standby.promote().await?;
        let proxies = self.processes.iter().map(|process| &process.to_postgres);
        for proxy in proxies.chain([&self.to_postgres]) {
            proxy.redirect(standby.port());
        }
        *primary = standby;
        let is_compared =
            "SELECT FROM outbox_reconciled_epoch WHERE compared_epoch = database_epoch()";
        await_row(&self.payments_db, is_compared).await?;
        await_row(&self.orders_db, is_compared).await?;
        let is_repaired =
            "SELECT WHERE NOT EXISTS (SELECT FROM recovered_events WHERE resolved_at IS NULL)";
        await_row(&self.orders_db, is_repaired).await
    }

    async fn inject(&self, fault: &Fault, postgres: &Postgres, node: &Nats) -> anyhow::Result<()> {
        match fault {
            Fault::Kill(victims) => drop(
                try_join_all(
                    self.select_processes(victims)
                        .map(|it| self.stop(it, Signal::KILL)),
                )
                .await?,
            ),
            Fault::Stop(victims) => drop(
                try_join_all(
                    self.select_processes(victims)
                        .map(|it| self.stop(it, Signal::TERM)),
                )
                .await?,
            ),
            Fault::Freeze(victims) => drop(
                try_join_all(self.select_processes(victims).map(|it| it.service.freeze())).await?,
            ),
            Fault::Server(Server::Postgres, Outage::Stop) => postgres.stop().await?,
            Fault::Server(Server::Postgres, Outage::Crash) => postgres.kill().await?,
            Fault::Server(Server::Postgres, Outage::Freeze) => postgres.freeze().await?,
            Fault::Server(Server::Nats, Outage::Stop) => node.stop().await?,
            Fault::Server(Server::Nats, Outage::Crash) => node.kill().await?,
            Fault::Server(Server::Nats, Outage::Freeze) => node.freeze().await?,
            Fault::Server(Server::Nats, Outage::Restore) => {
                let copy = self.nats.save_store().await?;
                *self.store.lock().unwrap_or_else(PoisonError::into_inner) = Some(copy);
            }
            Fault::Server(Server::Postgres, Outage::Restore) | Fault::Failover => {
                bail!("this fault cannot be injected")
            }
            Fault::Network(server, kind, victims) => {
                self.select_processes(victims).for_each(|it| match kind {
                    NetworkFault::Cut => it.proxy_to(*server).cut(),
                    NetworkFault::Blackhole => it.proxy_to(*server).blackhole(),
                    NetworkFault::Refuse => it.proxy_to(*server).refuse(true),
                    NetworkFault::Hold => it.proxy_to(*server).hold(true),
                    NetworkFault::Delay(delay) => it.proxy_to(*server).delay(*delay),
                })
            }
            Fault::Gateway => self.provider.set_held(true),
            Fault::DatabaseRestore => {
                let saved = wait_until(READY_TIMEOUT, "the database is saved", async || {
                    postgres.save_database(&self.payments_url).await
                });
                *self.saved.lock().await = Some(saved.await?);
            }
        }
        Ok(())
    }

    async fn heal(&self, fault: &Fault, postgres: &Postgres, node: &Nats) -> anyhow::Result<()> {
        match fault {
            Fault::Kill(victims) | Fault::Stop(victims) => {
                try_join_all(
                    self.select_processes(victims)
                        .map(|it| it.service.restart()),
                )
                .await?;
            }
            Fault::Freeze(victims) => drop(
                try_join_all(self.select_processes(victims).map(|it| it.service.thaw())).await?,
            ),
            Fault::Server(Server::Postgres, Outage::Stop | Outage::Crash) => {
                postgres.restart().await?
            }
            Fault::Server(Server::Postgres, Outage::Freeze) => postgres.thaw().await?,
            Fault::Server(Server::Nats, Outage::Stop | Outage::Crash) => node.restart().await?,
            Fault::Server(Server::Nats, Outage::Freeze) => node.thaw().await?,
            Fault::Server(_, Outage::Restore) => {
                let copy = self
                    .store
                    .lock()
                    .unwrap_or_else(PoisonError::into_inner)
                    .take();
                self.nats
                    .restore_store(&copy.context("it was saved at the beginning")?)
                    .await?;
            }
            Fault::Network(server, kind, victims) => {
                self.select_processes(victims).for_each(|it| match kind {
                    NetworkFault::Cut | NetworkFault::Blackhole => {}
                    NetworkFault::Refuse => it.proxy_to(*server).refuse(false),
                    NetworkFault::Hold => it.proxy_to(*server).hold(false),
                    NetworkFault::Delay(_) => it.proxy_to(*server).delay(Duration::ZERO),
                })
            }
            Fault::Gateway => self.provider.set_held(false),
            Fault::Failover => {}
            Fault::DatabaseRestore => {
                let saved = self
                    .saved
                    .lock()
                    .await
                    .take()
                    .context("the database was saved")?;
                // Another fault may have stopped the server, at any step.
                let restore = async || postgres.restore_database(&saved).await;
                wait_until(READY_TIMEOUT, "the database is restored", restore).await?;
            }
        }
        Ok(())
    }

    fn select_processes(&self, victims: &[usize]) -> impl Iterator<Item = &Process> {
        victims.iter().map(|victim| &self.processes[*victim])
    }

    /// Stops a process. An earlier or unclean exit is a finding.
    async fn stop(&self, process: &Process, signal: Signal) -> anyhow::Result<()> {
        self.check_running(process).await?;
        let ended = match signal {
            Signal::KILL => process.service.kill().await?,
            _ => process.service.terminate(STOP_TIMEOUT).await?,
        };
        // There is no exit code if the signal arrives before its handler is installed.
        if ended.code().is_some_and(|code| code != 0) {
            self.add_finding(format!(
                "{} was told to stop and exited with {ended}",
                process.service.name()
            ));
        }
        Ok(())
    }

    async fn check_running(&self, process: &Process) -> anyhow::Result<()> {
        if let Some(status) = process.service.exit_status().await? {
            self.add_finding(format!(
                "{} exited unexpectedly with {status}",
                process.service.name()
            ));
        }
        Ok(())
    }

    /// Waits for recovery and builds the report.
    async fn report(
        &self,
        schedule: &Schedule,
        clients: &Clients,
        placed: &[Placed],
        ended: Instant,
    ) -> anyhow::Result<Report> {
        let (counts, remaining) = loop {
            let checked = self.check(placed).await;
            let is_over = ended.elapsed() > RECOVERY_TIMEOUT;
            match checked {
                Ok(Ok(counts)) => break (counts, Vec::new()),
                Ok(Err(findings)) if is_over => break (Counts::default(), findings),
                Err(error) if is_over => {
                    break (
                        Counts::default(),
                        vec![format!("nothing can be checked: {error:#}")],
                    );
                }
                _ => sleep(POLL_INTERVAL).await,
            }
        };
        let recovery_time = ended.elapsed();
        if let Err(reason) = self.auditor().ensure_no_finding().await {
            self.add_finding(format!("{reason:#}"));
        }
        for process in &self.processes {
            self.check_running(process).await?;
            if process.service.log().contains("panicked at") {
                self.add_finding(format!("{} panicked", process.service.name()));
            }
        }
        let responses = clients.responses();
        if let Some(times) = responses.get("500") {
            self.add_finding(format!("{times} requests returned 500"));
        }
        remaining
            .into_iter()
            .for_each(|finding| self.add_finding(finding));
        let progress = std::mem::take(&mut *self.progress());
        Ok(Report {
            seed: schedule.seed,
            length: schedule.length,
            orders: placed.len(),
            cancellations: placed.iter().filter(|placed| placed.is_cancelled).count(),
            responses,
            faults: progress.faults,
            events: counts.events,
            republished: counts.duplicates,
            redelivered: self
                .checker()
                .await?
                .redelivered()
                .await
                .unwrap_or_default(),
            gateway_retries: self.provider.repeats(),
            recovery_time,
            findings: progress.findings,
            logs: self.logs.clone(),
        })
    }

    async fn checker(&self) -> anyhow::Result<Checker<'_>> {
        let jetstream = self.nats.jetstream().await?;
        Ok(Checker {
            orders_db: &self.orders_db,
            payments_db: &self.payments_db,
            jetstream,
        })
    }

    /// Checks the guarantees and readiness once.
    async fn check(&self, placed: &[Placed]) -> anyhow::Result<Result<Counts, Vec<String>>> {
        if self.deadline == LONG_DEADLINE {
            pass_the_deadline(&self.payments_db).await?;
        }
        let payment_service = &self.processes[2].service;
        self.provider
            .resolve_returned_refunds(payment_service, &self.payments_db)
            .await?;
        let checker = self.checker().await?;
        let accepted: BTreeSet<Uuid> = placed.iter().map(|placed| placed.id).collect();
        let (counts, mut findings) = match checker.check(&accepted).await? {
            Ok(counts) => (counts, self.provider.check(&checker).await?),
            Err(findings) => (Counts::default(), findings),
        };
        findings.extend(self.unexpected_statuses(placed).await?);
        for process in &self.processes {
            if let Err(reason) = process
                .service
                .wait_until_ready(Duration::from_secs(2))
                .await
            {
                findings.push(format!(
                    "{} is not ready: {}",
                    process.service.name(),
                    reason.root_cause()
                ));
            }
        }
        Ok(if findings.is_empty() {
            Ok(counts)
        } else {
            Err(findings)
        })
    }

    async fn unexpected_statuses(&self, placed: &[Placed]) -> anyhow::Result<Vec<String>> {
        let orders: Vec<(Uuid, String)> = sqlx::query_as("SELECT id, status FROM orders")
            .fetch_all(&self.orders_db)
            .await?;
        let status_of: BTreeMap<Uuid, String> = orders.into_iter().collect();
        let lost = self.lost_captures().await?;
        let expired = self.expired().await?;
        let unexpected = placed.iter().filter_map(|order| {
            let Placed { id, amount, .. } = order;
            let status = status_of.get(id).map(String::as_str);
            let expected = if order.is_cancelled && (lost.contains(id) || expired.contains(id)) {
                &["cancelled"][..]
            } else if expired.contains(id) {
                &["declined"]
            } else {
                self.provider.expected_statuses(*amount, order.is_cancelled)
            };
            let is_expected = status.is_some_and(|status| expected.contains(&status));
            (!is_expected)
                .then(|| format!("order {id} of {amount} is {status:?} and not {expected:?}"))
        });
        Ok(unexpected.collect())
    }

    /// The orders that faults have delayed beyond `PAYMENT_DEADLINE`. If such an order has a prepared
    /// charge, its payment is stored as pending, and a cancellation may get there before the deadline's
    /// own look-up.
    async fn expired(&self) -> sqlx::Result<Vec<Uuid>> {
        let sql = "SELECT order_id FROM payments
                   WHERE status = 'declined'
                     AND CASE reason WHEN 'expired' THEN updated_at WHEN 'cancelled' THEN created_at END >= ordered_at + $1";
        sqlx::query_scalar(sql)
            .bind(outbox_core::db::interval(self.deadline))
            .fetch_all(&self.payments_db)
            .await
    }

    /// The orders whose capture and refund a restore has removed before they were published. The
    /// service finds a refunded charge, and cannot know that it had recorded the capture.
    async fn lost_captures(&self) -> sqlx::Result<Vec<Uuid>> {
        let losses = [Fault::DatabaseRestore.kind(), Fault::Failover.kind()];
        if !losses
            .iter()
            .any(|loss| self.progress().faults.contains_key(loss))
        {
            return Ok(Vec::new());
        }
        let sql = "SELECT order_id FROM payments WHERE status = 'declined' AND reason = 'refunded'";
        sqlx::query_scalar(sql).fetch_all(&self.payments_db).await
    }
}

async fn await_row(db: &PgPool, sql: &'static str) -> anyhow::Result<()> {
    let row = wait_until(READY_TIMEOUT, sql, async || {
        sqlx::query(sql).fetch_one(db).await
    });
    row.await.map(drop)
}

impl Process {
    async fn start(
        program: &str,
        relay: &str,
        database: &str,
        broker: &str,
        provider: &dyn Provider,
        schedule: &Schedule,
    ) -> anyhow::Result<Self> {
        let (database, to_postgres) = Proxy::of(database).await?;
        let (broker, to_nats) = Proxy::of(broker).await?;
        let mut settings = vec![
            ("DATABASE_URL", database.as_str()),
            ("NATS_URL", broker.as_str()),
            ("RELAY", relay),
        ];
        if program == "payment-service" {
            settings.extend(provider.settings());
        }
        settings.extend(
            schedule
                .settings
                .iter()
                .map(|(variable, value)| (*variable, value.as_str())),
        );
        Ok(Self {
            service: Service::start(program, &settings).await?,
            to_postgres,
            to_nats,
        })
    }

    fn proxy_to(&self, server: Server) -> &Proxy {
        match server {
            Server::Postgres => &self.to_postgres,
            Server::Nats => &self.to_nats,
        }
    }
}
