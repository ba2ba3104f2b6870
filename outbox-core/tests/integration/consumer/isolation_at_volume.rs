//! Guarantee 5 at volume: from a seed, a share of the aggregates fails, hangs, is locked, has a gap
//! or has a dead letter. The others complete meanwhile, and all complete after the repair.

use std::assert_matches;
use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use outbox_core::{
    CallLimits, DomainEvent, ExternalHandler, HandlerError, Handlers, Received, Runtime,
    RuntimeConfig, Subscription, Transaction,
};
use outboxctl::admin::{self, DryRun, InboxFilter, InboxTable, Operator, Resolution};
use serde::{Deserialize, Serialize};
use sqlx::PgPool;
use sqlx::postgres::PgPoolOptions;
use test_support::sql::{query_value, run_with};
use test_support::things::{TestOutbox, begin, broker, database, drain, replication, run};
use test_support::{Nats, Postgres, eventually};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::support::Transactions;

const INSTANCES: usize = 3;
const EVENTS_PER_AGGREGATE: i64 = 3;
const COMPLETION_TIMEOUT: Duration = Duration::from_secs(180);

/// What is wrong with the first event of an aggregate.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
enum Fault {
    None,
    Fails,
    Hangs,
    Locked,
    Missing,
    Rejected,
}

const FAULTS: [Fault; 5] = [
    Fault::Fails,
    Fault::Hangs,
    Fault::Locked,
    Fault::Missing,
    Fault::Rejected,
];

#[derive(Serialize, Deserialize)]
struct Counted {
    counter: i32,
    fault: Fault,
}

impl DomainEvent for Counted {
    const AGGREGATE: &'static str = "counter";
    const TYPE: &'static str = "Counted";
}

#[derive(Clone, Default)]
struct Dependency {
    /// By counter and sequence.
    calls: Arc<Mutex<HashMap<(i32, i64), usize>>>,
    is_repaired: Arc<AtomicBool>,
}

impl ExternalHandler<Counted> for Dependency {
    type Output = ();

    async fn call(&self, event: &Received<Counted>) -> Result<(), HandlerError> {
        *self
            .calls
            .lock()
            .unwrap()
            .entry((event.data.counter, event.envelope.sequence))
            .or_default() += 1;
        match event.data.fault {
            _ if self.is_repaired.load(Ordering::SeqCst) => Ok(()),
            Fault::Fails => Err(HandlerError::Unavailable("it fails".into())),
            Fault::Hangs => std::future::pending().await,
            Fault::Rejected => Err(HandlerError::Reject("it is rejected".into())),
            Fault::None | Fault::Locked | Fault::Missing => Ok(()),
        }
    }

    async fn handle(
        &self,
        tx: &mut Transaction,
        event: &Received<Counted>,
        (): &(),
    ) -> Result<(), HandlerError> {
        sqlx::query("UPDATE counters SET applied = applied || $2 WHERE id = $1")
            .bind(event.data.counter)
            .bind(event.envelope.sequence)
            .execute(&mut **tx)
            .await?;
        Ok(())
    }
}

/// The triggers count in sequences, which a rollback does not undo.
const SCHEMA: &str = "
    CREATE TABLE counters (id int PRIMARY KEY, fault text, applied bigint[] NOT NULL DEFAULT '{}') WITH (fillfactor = 20);
    CREATE SEQUENCE statements;
    CREATE SEQUENCE polled_gaps;
    CREATE FUNCTION tally() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM nextval(TG_ARGV[0]); RETURN NULL; END';
    CREATE TRIGGER statements AFTER INSERT OR UPDATE OR DELETE ON parked_events EXECUTE FUNCTION tally('statements');
    CREATE TRIGGER polled_gaps AFTER UPDATE ON parked_events FOR EACH ROW
        WHEN (NEW.reason = 'gap' AND NEW.lease_id IS NOT NULL) EXECUTE FUNCTION tally('polled_gaps')";

struct Scenario {
    /// The index is the counter's id.
    faults: Vec<Fault>,
    producer: TestOutbox,
    db: PgPool,
    dependency: Dependency,
}

impl Scenario {
    async fn new(seed: u64, aggregates: usize) -> Self {
        let mut random = fastrand::Rng::with_seed(seed);
        let bad_percent = random.u32(20..=50);
        println!("seed {seed}: {bad_percent} % of {aggregates} aggregates are bad");
        let mut choose = || {
            if random.u32(..100) < bad_percent {
                random.choice(FAULTS).unwrap()
            } else {
                Fault::None
            }
        };
        let faults: Vec<Fault> = (0..aggregates).map(|_| choose()).collect();
        let db = database(Postgres::shared().await.unwrap()).await;
        run(&db, SCHEMA).await;
        run_with(&db, "INSERT INTO counters SELECT id - 1, fault FROM unnest($1::text[]) WITH ORDINALITY AS row (fault, id)", faults.iter().map(|fault| format!("{fault:?}")).collect::<Vec<_>>()).await;
        Self {
            faults,
            producer: TestOutbox::new().await,
            db,
            dependency: Dependency::default(),
        }
    }

    /// Each instance has only four connections for its consumers.
    async fn start_instances(
        &self,
        transactions: Transactions,
        shutdown: &CancellationToken,
    ) -> JoinSet<()> {
        let mut instances = JoinSet::new();
        for _ in 0..INSTANCES {
            let pool = PgPoolOptions::new()
                .max_connections(4)
                .connect_lazy_with(replication(&self.db));
            let broker = broker(Nats::shared().await.unwrap(), "counters").await;
            let limits = CallLimits::from_timeout(Duration::from_millis(500)).with_concurrency(32);
            let handlers = Handlers::new()
                .on_external(self.dependency.clone(), &limits)
                .ignoring(&[]);
            // The test counts calls. If a busy machine delays a renewal until the lease expires,
            // another instance rightly repeats the call. No instance dies, so a long lease is free.
            let mut config = RuntimeConfig::default();
            config.consumer.ack_wait = COMPLETION_TIMEOUT / 3;
            let runtime = Runtime::new(outbox_core::Outbox::new(pool), broker, config)
                .with_consumer(
                    Subscription::new(self.producer.name.clone(), "counters"),
                    transactions.apply_to(handlers),
                );
            let shutdown = shutdown.clone();
            instances.spawn(async { runtime.run(shutdown).await.unwrap() });
        }
        instances
    }

    /// Publishes either the events that make gaps by their absence, or all others.
    async fn publish(&self, missing: bool) {
        let mut tx = begin(&self.producer.db).await;
        for sequence in 1..=EVENTS_PER_AGGREGATE {
            for (counter, fault) in (0..).zip(&self.faults) {
                let fault = if sequence == 1 { *fault } else { Fault::None };
                if missing == (fault == Fault::Missing) {
                    tx.append(counter, sequence, &Counted { counter, fault })
                        .unwrap();
                }
            }
        }
        tx.commit().await.unwrap();
        drain(&self.producer.relay()).await;
    }

    async fn number(&self, sql: &'static str) -> usize {
        query_value::<i64>(&self.db, sql).await as usize
    }

    async fn await_number(&self, sql: &'static str, expected: usize) {
        eventually(
            COMPLETION_TIMEOUT,
            &format!("{sql} is {expected}"),
            async || match self.number(sql).await {
                number if number == expected => Ok(()),
                number => Err(number),
            },
        )
        .await;
    }

    fn count(&self, fault: Fault) -> usize {
        self.faults.iter().filter(|other| **other == fault).count()
    }

    /// The calls after the first one of each event.
    fn retries(&self) -> usize {
        self.dependency
            .calls
            .lock()
            .unwrap()
            .values()
            .map(|calls| calls - 1)
            .sum()
    }

    /// Waits until every good aggregate is complete, and every event of a bad one is stored.
    async fn assert_good_aggregates_complete(&self) {
        let good = self.count(Fault::None);
        self.await_number(COMPLETE, good).await;
        let stored =
            (self.faults.len() - good) * EVENTS_PER_AGGREGATE as usize - self.count(Fault::Missing);
        self.await_number(
            "SELECT (SELECT count(*) FROM parked_events) + (SELECT count(*) FROM dead_letters)",
            stored,
        )
        .await;
        self.await_number(
            "SELECT count(*) FROM parked_events WHERE reason = 'ready'",
            0,
        )
        .await;
        assert_eq!(
            self.number("SELECT count(*) FROM counters WHERE fault <> 'None' AND applied <> '{}'")
                .await,
            0
        );
        assert_eq!(
            self.number("SELECT count(*) FROM dead_letters").await,
            self.count(Fault::Rejected)
        );
        let missing = self
            .number("SELECT count(*) FROM parked_events WHERE is_predecessor_missing")
            .await;
        assert_eq!(missing, self.count(Fault::Missing));

        let calls = self.dependency.calls.lock().unwrap();
        for (counter, fault) in (0..).zip(&self.faults) {
            let calls = [1, 2, 3]
                .map(|sequence| calls.get(&(counter, sequence)).copied().unwrap_or_default());
            match fault {
                Fault::None => assert_eq!(calls, [1, 1, 1], "counter {counter}"),
                Fault::Missing => assert_eq!(calls, [0, 0, 0], "counter {counter}"),
                Fault::Rejected => assert_eq!(calls, [1, 0, 0], "counter {counter}"),
                _ => assert_matches!(
                    calls,
                    [(1..), 0, 0],
                    "counter {counter}, {fault:?}: {calls:?}"
                ),
            }
        }
    }

    /// While only bad aggregates remain, the work depends on the instances and the time, and not on
    /// how many events wait. A slow machine does less of it.
    async fn assert_waiting_is_cheap(&self) {
        // The budget keeps the tokens of a success for two seconds, and a claimed retry may wait
        // for a hanging call.
        let quiet = "SELECT count(*) FROM processed_events WHERE processed_at > now() - interval '4 seconds'";
        self.await_number(quiet, 0).await;
        let started_at = Instant::now();
        let retries_before = self.retries();
        let failures_before = self.number(FAILURES).await;
        let statements_before = self.number(STATEMENTS).await;
        eventually(COMPLETION_TIMEOUT, "retries go on", async || {
            match self.retries() - retries_before {
                50.. => Ok(()),
                retries => Err(retries),
            }
        })
        .await;
        let retries = self.retries() - retries_before;
        let statements = self.number(STATEMENTS).await - statements_before;
        // Most statements of a retry follow its call, and that of a locked aggregate may have been
        // made before the count began.
        let finished = self.number(FAILURES).await - failures_before;
        println!("{statements} statements; {retries} retries started and {finished} finished");
        let instance_seconds = INSTANCES * (started_at.elapsed().as_secs() as usize + 3);
        assert!(retries <= 5 * instance_seconds, "{retries} retries");
        // Ten polls a second. A retry needs a claim, its own statements and one more poll.
        assert!(statements <= 11 * instance_seconds + 7 * retries.max(finished));
    }

    async fn repair(&self) {
        self.dependency.is_repaired.store(true, Ordering::SeqCst);
        self.publish(true).await;
        let operator = Operator::new(self.db.clone(), "DATABASE_URL", "test");
        let all = InboxFilter::default();
        admin::resolve(
            &operator,
            InboxTable::DeadLetters,
            Resolution::Retry,
            &all,
            DryRun::No,
            |_, _| {},
        )
        .await
        .unwrap();
    }
}

const COMPLETE: &str = "SELECT count(*) FROM counters WHERE applied = '{1,2,3}'";
const FAILURES: &str = "SELECT sum(failures) FROM parked_events";
const STATEMENTS: &str = "SELECT last_value FROM statements";

async fn assert_isolation(transactions: Transactions, seed: u64, aggregates: usize) {
    let scenario = Scenario::new(seed, aggregates).await;
    let mut lock = scenario.db.begin().await.unwrap();
    run(
        &mut *lock,
        "SELECT FROM counters WHERE fault = 'Locked' FOR UPDATE",
    )
    .await;
    let shutdown = CancellationToken::new();
    let instances = scenario.start_instances(transactions, &shutdown).await;
    scenario.publish(false).await;

    scenario.assert_good_aggregates_complete().await;
    scenario.assert_waiting_is_cheap().await;

    lock.rollback().await.unwrap();
    scenario.repair().await;
    scenario.await_number(COMPLETE, aggregates).await;
    assert_eq!(
        scenario.number("SELECT count(*) FROM parked_events").await,
        0
    );
    assert_eq!(
        scenario
            .number("SELECT count(*) FROM polled_gaps WHERE is_called")
            .await,
        0
    );
    shutdown.cancel();
    instances.join_all().await;
}

/// The instances run in this process, and would otherwise share one thread.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long drill"]
async fn thousands_of_bad_aggregates_from_a_new_seed_delay_no_good_one() {
    assert_isolation(Transactions::Own, fastrand::u64(..1_000_000), 4_000).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long drill"]
async fn thousands_of_bad_aggregates_delay_no_good_one_in_shared_transactions() {
    assert_isolation(Transactions::Shared, fastrand::u64(..1_000_000), 4_000).await;
}
