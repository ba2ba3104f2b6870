//! The tested service, and everything around it.
//!
//! ```text
//! requests ──▶ service ──proxy──▶ its database
//!                 └─────proxy──▶ broker ◀── one producer for each consumed stream
//! ```

use std::cell::Cell;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use futures::future::join_all;
use outbox_core::config::RetentionConfig;
use outbox_core::testing::make_timeout_due;
use outbox_core::{Broker, DomainEvent, Subscription};
use outboxctl::ServiceStatus;
use outboxctl::admin::{self, Operator};
use reqwest::{RequestBuilder, StatusCode};
use serde::Serialize;
use serde_json::Value;
use sqlx::PgPool;

use super::failure::or_panic;
use super::nats_user::NatsUser;
use super::producer::Producer;
use super::{Harness, WAIT_TIMEOUT};
use crate::issuer::Issuer;
use crate::{Nats, Proxy, Service, new_database, new_log, wait_until};

/// With the defaults, the work of a crashed process would wait eight seconds for its successor.
const SHORT_TIMES: [(&str, &str); 7] = [
    ("RELAY_LEASE", "1s"),
    ("RELAY_PUBLISH_TIMEOUT", "500ms"),
    ("RELAY_POLL_MAX", "200ms"),
    ("RELAY_BACKOFF_MAX", "1s"),
    ("CONSUMER_ACK_WAIT", "1s"),
    ("CONSUMER_BACKOFF_MAX", "1s"),
    ("POLL_TIMEOUTS_OFTEN", "true"),
];

const AUDIT_RECHECK_DELAY: Duration = Duration::from_millis(500);

/// The work that waits in the service's database. One statement reads all three tables, because work
/// moves between them: a due timeout is parked, and its handler appends an event.
const WAITING_WORK: &str = "
    SELECT format('the timeout %s is due, but has no handler: register one with with_timeouts', event_type)
    FROM inbox_timeouts WHERE payload IS NOT NULL AND due_at <= now()
    UNION
    SELECT CASE WHEN reason = 'ready' THEN format('%s is parked: check that its version %s has a handler, or is ignored', event_type, event_version)
                ELSE format('%s is parked after %s failed tries (%s)', event_type, failures, coalesce(last_error, reason)) END
    FROM parked_events
    UNION
    SELECT format('an event of %s is not published (%s)', aggregate_type, coalesce(last_error, 'no error'))
    FROM outbox_deliveries WHERE published_at IS NULL";

/// The first sequence that an aggregate has skipped. Nothing deletes events during a test, so the
/// events of each aggregate must be numbered 1, 2, 3.
const SKIPPED_SEQUENCE: &str = "
    SELECT format('%s %s has skipped sequence %s', aggregate_type, aggregate_id, position)
    FROM (
        SELECT aggregate_type, aggregate_id, aggregate_sequence,
               row_number() OVER (PARTITION BY aggregate_type, aggregate_id ORDER BY aggregate_sequence) AS position
        FROM outbox_events
    ) event
    WHERE aggregate_sequence > position
    ORDER BY position LIMIT 1";

/// A running service with a database and a broker of its own. Everything stops on drop.
///
/// [`send`](Self::send), [`send_for_status`](Self::send_for_status), [`publish`](Self::publish) and
/// [`run_timeout`](Self::run_timeout) are the steps of a scenario. Each returns only when all that
/// follows from it has happened, including any redelivery. So the next line can assert the result
/// without polling.
#[derive(Debug)]
pub struct Stack {
    // The first field, so that the service ends before its servers.
    /// The service's process.
    pub service: Service,
    /// The service's database.
    pub db: PgPool,
    pub(super) repeats_requests: Cell<bool>,
    /// The file in which the service lists each crash point that it reaches.
    pub(super) crash_point_log: PathBuf,
    pub(super) to_database: Proxy,
    pub(super) to_broker: Proxy,
    pub(super) nats: Nats,
    /// Keeps the issuer running, because the service fetches its keys again from time to time.
    pub(super) issuer: Option<Issuer>,
    /// The producer of each consumed stream, by the stream's name.
    producers: BTreeMap<String, Producer>,
    subscriptions: Vec<Subscription>,
    broker: Broker,
}

impl Stack {
    pub(super) async fn start(harness: &Harness) -> anyhow::Result<Self> {
        // If you ran `cargo dev` during the test, the next restart would otherwise start a build
        // without crash points.
        let program = crate::programs::pin(&harness.program).await?;
        let name = program.file_name().unwrap_or_default();
        let user = NatsUser::of(&name.to_string_lossy())?;
        let nats = match &user {
            Some(user) => Nats::start_with(&user.broker_config()).await?,
            None => Nats::start().await?,
        };
        let mut producers = BTreeMap::new();
        for Subscription { stream, .. } in &harness.subscriptions {
            if !producers.contains_key(&stream.name) {
                producers.insert(stream.name.clone(), Producer::start(stream, &nats).await?);
            }
        }

        let database = new_database("service").await?;
        let (database_url, to_database) = Proxy::of(&database).await?;
        let (nats_url, to_broker) = Proxy::of(nats.first_url()).await?;
        let crash_point_log = new_log("crash-points")?;
        let log_path = crash_point_log.display().to_string();
        let mut settings = vec![
            ("DATABASE_URL", &*database_url),
            ("NATS_URL", &*nats_url),
            ("RELAY", "embedded"),
            ("CRASH_POINT_LOG", &*log_path),
        ];
        if let Some(user) = &user {
            settings.extend([
                ("NATS_USER", &*user.name),
                ("NATS_PASSWORD", &*user.password),
            ]);
        }
        settings.extend(SHORT_TIMES);
        for (variable, value) in &harness.settings {
            settings.push((variable, value));
        }
        let stack = Self {
            service: Service::start_program(&program, &settings)?,
            db: PgPool::connect(&database).await?,
            broker: Broker::connect(nats.url(), "harness").await?,
            repeats_requests: Cell::new(false),
            subscriptions: harness.subscriptions.clone(),
            crash_point_log,
            producers,
            to_database,
            to_broker,
            nats,
            issuer: None,
        };
        let denial = wait_until(*WAIT_TIMEOUT, "a denial", async || {
            stack.ensure_nothing_was_denied().err().ok_or(())
        });
        tokio::select! {
            ready = stack.service.wait_until_ready(*WAIT_TIMEOUT) => ready?,
            Ok(denial) = denial => return Err(denial),
        }
        // This also waits for the durable consumers. One that starts at `Now` would skip an event
        // from before its start.
        stack.wait_until_idle().await?;
        Ok(stack)
    }

    /// Sends a request, and returns the JSON of the response, or `null` if the response has no JSON.
    ///
    /// Like a real client, this method repeats the request after a 5xx response or none. So make the
    /// request safe to repeat, with the scenario's id in its path or as its idempotency key.
    ///
    /// # Panics
    /// If the response is not 2xx.
    pub async fn send(&self, request: RequestBuilder) -> Value {
        let (_, body) = self.send_expecting(request, StatusCode::is_success).await;
        body
    }

    /// Like [`send`](Self::send), for a request that the service may refuse. Returns the status with
    /// the JSON, so that you can assert, for example, that a request for a seat that is sold gets 409.
    ///
    /// A 5xx response is no refusal, and is repeated as in `send`.
    pub async fn send_for_status(&self, request: RequestBuilder) -> (StatusCode, Value) {
        self.send_expecting(request, |_| true).await
    }

    async fn send_expecting(
        &self,
        request: RequestBuilder,
        is_expected: fn(&StatusCode) -> bool,
    ) -> (StatusCode, Value) {
        let copy = || request.try_clone().expect("the body is no stream");
        if self.repeats_requests.get() {
            // A client that has waited too long repeats its request while the first is still running.
            // One of the two may get 409 for that, as the draft standard for idempotency keys says.
            for response in join_all([copy().send(), copy().send()])
                .await
                .iter()
                .flatten()
            {
                let status = response.status();
                assert!(
                    is_expected(&status)
                        || !status.is_client_error()
                        || status == StatusCode::CONFLICT,
                    "{} got {status} for one of two concurrent requests",
                    response.url().path()
                );
            }
        }
        let mut server_errors = BTreeMap::<u16, u32>::new();
        let response = wait_until(*WAIT_TIMEOUT, "the request gets a response", async || {
            let response = copy().send().await.map_err(|error| error.to_string())?;
            let status = response.status();
            let summary = format!("{} got {status}", response.url().path());
            let body = response.text().await.map_err(|error| error.to_string())?;
            if status.is_server_error() {
                *server_errors.entry(status.as_u16()).or_default() += 1;
                return Err(format!(
                    "{summary}; responses so far, by status: {server_errors:?}"
                ));
            }
            assert!(is_expected(&status), "{summary}: {body}");
            Ok((status, body))
        });
        let (status, body) = or_panic(response.await);
        or_panic(self.wait_until_idle().await);
        (status, serde_json::from_str(&body).unwrap_or_default())
    }

    /// Publishes `event` to the subscription's stream, as the next event of the aggregate `key`.
    ///
    /// # Panics
    /// If the event becomes a dead letter, or stays parked.
    pub async fn publish<E: DomainEvent + Serialize>(
        &self,
        subscription: &Subscription,
        key: impl ToString,
        event: &E,
    ) {
        let producer = self.producers.get(&subscription.stream.name);
        let producer = producer.expect("name the subscription with Harness::with_subscription");
        or_panic(producer.append(key, event).await);
        or_panic(self.wait_until_idle().await);
    }

    /// Lets the scheduled timeout of type `E` with this key take effect now.
    ///
    /// # Panics
    /// If no such timeout is scheduled, if it has no handler, or if its handler fails.
    pub async fn run_timeout<E: DomainEvent>(&self, key: impl ToString) {
        or_panic(make_timeout_due::<E>(&self.db, key).await);
        or_panic(self.wait_until_idle().await);
    }

    /// Asserts that no timeout of type `E` is scheduled for this key, for example because the
    /// previous step should have cancelled it.
    ///
    /// Without this assertion, a missing `timeouts::cancel` passes: the harness runs the leftover
    /// timeout after your assertions, and cannot know that its effect is wrong.
    pub async fn assert_no_timeout<E: DomainEvent>(&self, key: impl ToString) {
        or_panic(self.ensure_no_timeout(E::TYPE, &key.to_string()).await);
    }

    async fn ensure_no_timeout(&self, event_type: &str, key: &str) -> anyhow::Result<()> {
        let sql = "SELECT FROM inbox_timeouts WHERE event_type = $1 AND key = $2";
        let query = sqlx::query(sql).bind(event_type).bind(key);
        ensure!(
            query.fetch_optional(&self.db).await?.is_none(),
            "the timeout {event_type} is still scheduled for {key}: is a call of timeouts::cancel missing?"
        );
        Ok(())
    }

    /// Waits until no event is on its way. Fails if one has become a dead letter, or has skipped a
    /// sequence.
    pub(super) async fn wait_until_idle(&self) -> anyhow::Result<()> {
        let idle = wait_until(*WAIT_TIMEOUT, "the service becomes idle", async || {
            match self.ensure_idle().await {
                // The events behind a dead letter wait for ever, so we do not wait for them.
                Err(_) if matches!(self.find_dead_letter().await, Ok(Some(_))) => Ok(()),
                result => result.map_err(|error| format!("{error:#}")),
            }
        })
        .await;
        self.ensure_nothing_was_denied()?;
        if let Some((event_type, reason)) = self.find_dead_letter().await? {
            bail!("{event_type} has become a dead letter: {reason}");
        }
        self.ensure_no_sequence_is_skipped().await?;
        idle
    }

    /// Looks at the places through which an event travels, from the first to the last.
    async fn ensure_idle(&self) -> anyhow::Result<()> {
        for (stream, producer) in &self.producers {
            ensure!(
                producer.has_published_all().await?,
                "an event is not in {stream} yet"
            );
        }
        // A redelivery that is still to come could double an effect after the scenario's assertions.
        for subscription in &self.subscriptions {
            let (undelivered, unacknowledged) = subscription.lag(&self.broker).await?;
            ensure!(
                undelivered + unacknowledged == 0,
                "{} has {undelivered} undelivered and {unacknowledged} unacknowledged messages",
                subscription.durable
            );
        }
        let waiting: Vec<String> = sqlx::query_scalar(WAITING_WORK).fetch_all(&self.db).await?;
        ensure!(waiting.is_empty(), waiting.join("; "));
        Ok(())
    }

    /// Adds to the error of a failed run that events were skipped, if any were. That is no
    /// error by itself, because a service may ignore a type of event.
    pub(super) async fn mention_skipped_events(&self, error: anyhow::Error) -> anyhow::Error {
        let sql = "SELECT format('%s has skipped event %s of %s %s', consumer, aggregate_sequence, aggregate_type, aggregate_id)
                   FROM processed_events WHERE is_skipped LIMIT 1";
        match sqlx::query_scalar::<_, String>(sql)
            .fetch_one(&self.db)
            .await
        {
            Ok(skipped) => {
                error.context(format!("{skipped}, because its handlers ignore that type"))
            }
            Err(_) => error,
        }
    }

    async fn find_dead_letter(&self) -> sqlx::Result<Option<(String, String)>> {
        sqlx::query_as("SELECT coalesce(event_type, 'a message'), reason FROM dead_letters LIMIT 1")
            .fetch_optional(&self.db)
            .await
    }

    /// The service itself does not notice a skipped sequence. Only its consumers do, and the stack
    /// has none.
    async fn ensure_no_sequence_is_skipped(&self) -> anyhow::Result<()> {
        let query = sqlx::query_scalar::<_, String>(SKIPPED_SEQUENCE);
        match query.fetch_optional(&self.db).await? {
            Some(skipped) => bail!(
                "{skipped}, for which each consumer would wait for ever: raise a version only together with an event"
            ),
            None => Ok(()),
        }
    }

    /// The broker does not answer a request that it denies, so the service only sees a timeout.
    fn ensure_nothing_was_denied(&self) -> anyhow::Result<()> {
        let log = self.service.log();
        match log
            .lines()
            .find(|line| line.contains("Permissions Violation"))
        {
            Some(line) => bail!("the service's deploy/nats.conf lacks a permission: {line}"),
            None => Ok(()),
        }
    }

    /// Fails if `outboxctl status` or `outboxctl audit` would report a problem.
    pub(super) async fn ensure_no_problem(&self) -> anyhow::Result<()> {
        let operator = Operator::new(self.db.clone(), self.service.name(), "harness");
        // After a crash of the broker, our own connection may need a moment to come back.
        wait_until(
            *WAIT_TIMEOUT,
            "outboxctl status reports no problem",
            async || {
                let status = ServiceStatus::load(&operator, &self.broker, *WAIT_TIMEOUT).await;
                let problems = status.map_err(|error| vec![error.to_string()])?.problems;
                let problems: Vec<String> =
                    problems.into_iter().map(|problem| problem.text).collect();
                problems.is_empty().ok_or(problems)
            },
        )
        .await?;

        let producers = self.producers.values();
        let mut operators: Vec<_> = producers.map(|it| it.operator.clone()).collect();
        operators.push(operator);
        let retention = RetentionConfig::default().outbox;
        let audit = admin::audit(&operators, retention, AUDIT_RECHECK_DELAY, &self.broker).await;
        let findings = audit.context("outboxctl audit")?.findings;
        let findings: Vec<String> = findings
            .iter()
            .map(|finding| format!("{} at {}: {}", finding.kind, finding.id, finding.detail))
            .collect();
        ensure!(
            findings.is_empty(),
            "outboxctl audit reports {}",
            findings.join("; ")
        );
        Ok(())
    }
}
