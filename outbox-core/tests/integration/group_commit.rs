//! Requests that share a transaction: what one of them can and cannot do to the others.
//!
//! Each test has one thread, so the requests that it submits together always form one group.

use std::assert_matches;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures::future::{join_all, select_all};
use futures::{FutureExt, poll};
use outbox_core::{Error, EventContext, GroupCommit, Outbox, column};
use serde_json::json;
use sqlx::postgres::PgPoolOptions;
use sqlx::{ConnectOptions, PgPool};
use test_support::things::{TestOutbox, ThingHappened, WAIT_TIMEOUT, context, run};
use test_support::{Proxy, await_rows, eventually};
use tokio::runtime::Runtime;
use tokio::time::timeout;

/// The name of a thing to store, which also chooses how its request misbehaves, and a counter of the
/// runs that have had the request.
type Request = (&'static str, Arc<AtomicUsize>);

#[derive(Debug, thiserror::Error)]
enum ThingError {
    #[error("out of stock")]
    OutOfStock,
    #[error(transparent)]
    Transaction(#[from] Error),
}

async fn store(outbox: &Outbox, requests: &[Request]) -> Result<Vec<String>, ThingError> {
    for (_, runs) in requests {
        runs.fetch_add(1, Ordering::Relaxed);
    }
    let names = column(requests, |(name, _)| *name);
    let mut tx = outbox.begin_new(&context()).await?;
    let insert = sqlx::query("INSERT INTO things SELECT unnest($1::text[])").bind(&names);
    insert.execute(&mut *tx).await.map_err(Error::from)?;
    assert!(!names.contains(&"panics"), "a bug");
    if names.contains(&"hangs") {
        std::future::pending::<()>().await;
    }
    if names.contains(&"refused") {
        return Err(ThingError::OutOfStock);
    }
    for name in &names {
        tx.with_context(&EventContext::new(*name));
        tx.append(name, 1, &ThingHappened(json!({})))?;
    }
    let committed = tx.commit().await;
    if names.contains(&"hides-its-error") && committed.is_err() {
        return Err(ThingError::OutOfStock);
    }
    committed?;
    assert!(!names.contains(&"panics-late"), "a bug");
    if names.contains(&"fails-late") {
        return Err(ThingError::OutOfStock);
    }
    if names.contains(&"locks-late") {
        let mut tx = outbox.begin_new(&context()).await?;
        let lock = sqlx::query("LOCK releases").execute(&mut *tx);
        lock.await.map_err(Error::from)?;
    }
    Ok(column(&names, |name| name.to_uppercase()))
}

const THINGS: &str = "
    CREATE TABLE things (name text PRIMARY KEY CHECK (name <> 'invalid'));
    CREATE TABLE releases ();
    CREATE FUNCTION at_commit() RETURNS trigger LANGUAGE plpgsql AS $$
    BEGIN
        IF NEW.name = 'deferred' THEN RAISE check_violation; END IF;
        IF NEW.name = 'cancelled' THEN RAISE query_canceled; END IF;
        IF NEW.name = 'XX000' THEN RAISE internal_error; END IF;
        IF NEW.name = 'fatal' THEN PERFORM pg_terminate_backend(pg_backend_pid()), pg_sleep(30); END IF;
        WHILE NEW.name = 'slow' AND NOT EXISTS (SELECT FROM releases) LOOP PERFORM pg_sleep(0.01); END LOOP;
        RETURN NULL;
    END $$;
    CREATE CONSTRAINT TRIGGER at_commit AFTER INSERT ON things INITIALLY DEFERRED
    FOR EACH ROW EXECUTE FUNCTION at_commit();
    CREATE FUNCTION slow_rule() RETURNS trigger LANGUAGE plpgsql AS $$
    BEGIN
        WHILE NOT EXISTS (SELECT FROM releases) LOOP PERFORM pg_sleep(0.01); END LOOP;
        RETURN NULL;
    END $$;
    CREATE TRIGGER slow_rule AFTER INSERT ON things
    FOR EACH ROW WHEN (NEW.name = 'slow-rule') EXECUTE FUNCTION slow_rule()";

const NAMES: &str = "SELECT name FROM things ORDER BY name";
const IS_SLEEPING: &str = "SELECT DISTINCT true FROM pg_stat_activity
                           WHERE datname = current_database() AND wait_event = 'PgSleep'";

/// Counts the waits for a key that are far longer than a group or a first try may wait.
const LONG_WAITS: &str = "SELECT count(*) FROM pg_stat_activity
                          WHERE datname = current_database() AND wait_event = 'transactionid'
                            AND query_start < now() - interval '1 second'";

struct Things {
    group: GroupCommit<Request, String, ThingError>,
    runs: Arc<AtomicUsize>,
}

impl Things {
    fn new(db: &PgPool) -> Self {
        Self::on(Outbox::new(db.clone()))
    }

    fn for_requests(db: &PgPool, connections: u32, lock_timeout: Duration) -> Self {
        Self::on(Outbox::new(db.clone()).for_requests(connections, lock_timeout))
    }

    fn on(outbox: Outbox) -> Self {
        Self {
            group: GroupCommit::new(outbox, |outbox, requests| store(outbox, requests).boxed()),
            runs: Arc::default(),
        }
    }

    async fn submit(&self, name: &'static str) -> Result<String, ThingError> {
        self.group.submit((name, Arc::clone(&self.runs))).await
    }

    async fn submit_all(&self, names: &[&'static str]) -> Vec<Result<String, ThingError>> {
        join_all(names.iter().map(|name| self.submit(name))).await
    }

    fn runs(&self) -> usize {
        self.runs.load(Ordering::Relaxed)
    }
}

async fn database() -> PgPool {
    let db = TestOutbox::new().await.db;
    run(&db, THINGS).await;
    db
}

fn is_transient(result: &Result<String, ThingError>) -> bool {
    matches!(result, Err(ThingError::Transaction(error)) if error.is_transient())
}

#[tokio::test]
async fn concurrent_requests_share_a_commit_unless_groups_have_one_request() {
    let db = database().await;
    let commits = "SELECT count(DISTINCT xmin::text) FROM things";
    let mut things = Things::new(&db);
    let results = things.submit_all(&["a", "b", "c"]).await;
    let results: Vec<_> = results.into_iter().map(Result::unwrap).collect();
    assert_eq!(results, ["A", "B", "C"]);
    await_rows(&db, commits, &["1"]).await;

    things.group = things.group.with_groups_of_one();
    things.submit_all(&["d", "e", "f"]).await;
    await_rows(&db, commits, &["4"]).await;
}

#[tokio::test]
async fn a_refused_request_fails_alone_and_with_its_own_error() {
    let db = database().await;
    let things = Things::new(&db);

    let own = things.submit_all(&["a", "refused", "b"]).await;
    assert_matches!(own[..], [Ok(_), Err(ThingError::OutOfStock), Ok(_)]);
    for names in [["c", "invalid"], ["d", "deferred"]] {
        let results = things.submit_all(&names).await;
        let is_right = matches!(
            results[..],
            [Ok(_), Err(ThingError::Transaction(Error::Database(_)))]
        );
        assert!(is_right, "{results:?}");
    }
    let panics = std::panic::AssertUnwindSafe(things.submit("panics")).catch_unwind();
    let (healthy, panicked) = tokio::join!(things.submit("e"), panics);
    assert!(healthy.is_ok() && panicked.is_err(), "{healthy:?}");

    await_rows(&db, NAMES, &["a", "b", "c", "d", "e"]).await;
    await_rows(&db, "SELECT count(*) FROM outbox_events", &["5"]).await;
}

#[tokio::test]
async fn only_the_request_that_needs_a_lock_waits_for_it() {
    let db = database().await;
    let things = Things::new(&db);
    let lock = db.begin_with("BEGIN; INSERT INTO things VALUES ('locked')");
    let lock = lock.await.unwrap();

    let (locked, ()) = tokio::join!(things.submit("locked"), async {
        things.submit("free").await.unwrap();
        await_rows(&db, LONG_WAITS, &["1"]).await;
        lock.rollback().await.unwrap();
    });

    assert_eq!(locked.unwrap(), "LOCKED");
}

#[tokio::test]
async fn a_slow_request_holds_up_no_other() {
    let db = database().await;
    let things = Things::new(&db);
    for (slow, others) in [("slow-rule", ["a", "b"]), ("hangs", ["c", "d"])] {
        tokio::select! {
            biased;
            result = things.submit(slow) => panic!("{slow} has ended: {result:?}"),
            results = things.submit_all(&others) => assert_matches!(results[..], [Ok(_), Ok(_)]),
        }
    }
    await_rows(&db, NAMES, &["a", "b", "c", "d"]).await;
    // The statement would run on, and no other test could create a replication slot.
    run(&db, "INSERT INTO releases DEFAULT VALUES").await;
}

#[tokio::test]
async fn a_frozen_process_loses_the_locks_of_its_group() {
    /// Blocks this test's only thread, until another client has got the key that the group holds.
    async fn freeze(outbox: &Outbox, requests: &[()]) -> Result<Vec<()>, Error> {
        if requests.len() > 1 {
            let mut tx = outbox.begin_new(&context()).await?;
            sqlx::query("INSERT INTO things VALUES ('held')")
                .execute(&mut *tx)
                .await?;
            let options = outbox.pool().connect_options();
            let other_client = async move {
                let insert = "SET lock_timeout = '20s'; INSERT INTO things VALUES ('held')";
                sqlx::raw_sql(insert)
                    .execute(&mut options.connect().await?)
                    .await
            };
            let thread = std::thread::spawn(|| Runtime::new()?.block_on(other_client));
            thread.join().unwrap()?;
        }
        Ok(requests.to_vec())
    }
    let db = database().await;
    let group = GroupCommit::new(Outbox::new(db.clone()), |outbox, requests| {
        freeze(outbox, requests).boxed()
    });

    eventually(WAIT_TIMEOUT, "the other client has the key", async || {
        join_all([group.submit(()), group.submit(())]).await;
        sqlx::query(NAMES).fetch_one(&db).await
    })
    .await;
}

#[tokio::test]
async fn a_group_keeps_a_shorter_timeout_and_a_request_its_nowait() {
    async fn show(outbox: &Outbox, requests: &[&'static str]) -> Result<Vec<String>, Error> {
        let mut tx = outbox.begin_new(&context()).await?;
        let value = sqlx::query_scalar(requests[0]).fetch_one(&mut *tx).await?;
        Ok(vec![value; requests.len()])
    }
    let db = database().await;
    let outbox = Outbox::new(db.clone()).with_settings([("lock_timeout", "10ms")]);
    let outbox = outbox.for_requests(2, Duration::from_mins(10));
    let group = GroupCommit::new(outbox, |outbox, requests| show(outbox, requests).boxed());

    for timeout in join_all(["SHOW lock_timeout"; 2].map(|sql| group.submit(sql))).await {
        assert_eq!(timeout.unwrap(), "10ms");
    }
    let _lock = db.begin_with("BEGIN; TABLE things").await.unwrap();
    let refused = timeout(WAIT_TIMEOUT, group.submit("LOCK things NOWAIT")).await;
    assert!(refused.unwrap().unwrap_err().is_transient());
}

#[tokio::test]
async fn a_request_tries_twice_and_only_half_of_the_connections_wait_for_a_lock() {
    let db = database().await;
    let things = Things::for_requests(&db, 4, Duration::from_mins(10));
    let lock = db.begin_with("BEGIN; INSERT INTO things VALUES ('a'), ('b'), ('c')");
    let lock = lock.await.unwrap();

    let locked = select_all(["a", "b", "c"].map(|name| things.submit(name).boxed()));
    let (first, _, waiting) = timeout(WAIT_TIMEOUT, locked).await.unwrap();
    assert!(is_transient(&first), "{first:?}");
    await_rows(&db, LONG_WAITS, &["2"]).await;
    things.submit("free").await.unwrap();
    lock.rollback().await.unwrap();

    assert_matches!(join_all(waiting).await[..], [Ok(_), Ok(_)]);
    await_rows(&db, "SELECT count(*) FROM things", &["3"]).await;
    // Each ran in the group and briefly alone, and two had a second try.
    assert_eq!(things.runs(), 3 + 3 + 2 + 1);
}

#[tokio::test]
async fn a_request_gives_up_after_the_lock_timeout() {
    let db = database().await;
    let lock = db.begin_with("BEGIN; INSERT INTO things VALUES ('locked')");
    let _lock = lock.await.unwrap();
    let things = Things::for_requests(&db, 1, Duration::from_millis(300));

    let result = things.submit("locked").await;

    assert!(is_transient(&result), "{result:?}");
    assert_eq!(things.runs(), 2);
}

#[tokio::test]
async fn a_cancel_gets_a_second_try_but_a_statement_timeout_does_not() {
    let db = database().await;
    let things = Things::for_requests(&db, 2, Duration::from_mins(10));
    let (result, ()) = tokio::join!(things.submit("slow-rule"), async {
        await_rows(&db, IS_SLEEPING, &["t"]).await;
        let cancel = IS_SLEEPING.replace("true", "pg_cancel_backend(pid)");
        await_rows(&db, &cancel, &["t"]).await;
        run(&db, "INSERT INTO releases DEFAULT VALUES").await;
    });
    assert_eq!(result.unwrap(), "SLOW-RULE");
    assert_eq!(things.runs(), 2);

    run(&db, "DELETE FROM things; DELETE FROM releases").await;
    let outbox = Outbox::new(db.clone()).with_settings([("statement_timeout", "100ms")]);
    let things = Things::on(outbox.for_requests(2, Duration::from_mins(10)));
    assert!(is_transient(&things.submit("slow-rule").await));
    assert_eq!(things.runs(), 1);
}

#[tokio::test]
async fn a_request_that_meets_a_lock_after_its_commit_is_not_repeated() {
    let db = database().await;
    let things = Things::for_requests(&db, 2, Duration::from_mins(10));
    let _lock = db.begin_with("BEGIN; TABLE releases").await.unwrap();

    let result = timeout(WAIT_TIMEOUT, things.submit("locks-late")).await;

    // A second run would have failed with a unique violation, which is not transient.
    assert!(is_transient(result.as_ref().unwrap()), "{result:?}");
    await_rows(&db, NAMES, &["locks-late"]).await;
}

#[tokio::test]
async fn a_caller_that_gives_up_does_not_end_its_group() {
    let db = database().await;
    let things = Things::new(&db);
    let mut impatient = Box::pin(things.submit("impatient"));
    assert!(poll!(&mut impatient).is_pending());

    let (slow, ()) = tokio::join!(things.submit("slow"), async {
        await_rows(&db, IS_SLEEPING, &["t"]).await;
        drop(impatient);
        run(&db, "INSERT INTO releases DEFAULT VALUES").await;
    });

    assert_eq!(slow.unwrap(), "SLOW");
    await_rows(&db, NAMES, &["impatient", "slow"]).await;
}

#[tokio::test]
async fn a_group_whose_commit_gets_no_answer_is_not_repeated() {
    let db = database().await;
    let url = db.connect_options().to_url_lossy();
    let (url, proxy) = Proxy::of(url.as_str()).await.unwrap();
    let things = Things::new(&PgPool::connect(&url).await.unwrap());

    let (results, ()) = tokio::join!(things.submit_all(&["a", "slow"]), async {
        await_rows(&db, IS_SLEEPING, &["t"]).await;
        proxy.cut();
    });
    run(&db, "INSERT INTO releases DEFAULT VALUES").await;

    assert!(results.iter().all(is_transient), "{results:?}");
    await_rows(&db, NAMES, &["a", "slow"]).await;
    assert_eq!(things.runs(), 2);
}

#[tokio::test]
async fn a_group_that_may_have_committed_is_not_repeated() {
    let db = database().await;
    for names in [
        ["a", "fails-late"],
        ["b", "panics-late"],
        ["hides-its-error", "fatal"],
        // A pooler sends this code even after a successful commit.
        ["hides-its-error", "XX000"],
        // And PostgreSQL this one, if a cancel arrives while it logs the commit's duration.
        ["c", "cancelled"],
    ] {
        let things = Things::new(&db);
        for result in things.submit_all(&names).await {
            let is_shared = matches!(result, Err(ThingError::Transaction(Error::Group(_))));
            assert!(is_shared, "{names:?}: {result:?}");
        }
        assert_eq!(things.runs(), 2, "{names:?}");
    }
    let things = Things::for_requests(&db, 2, Duration::from_mins(10));
    assert!(is_transient(&things.submit("cancelled").await));
    assert_eq!(things.runs(), 1);
}

#[tokio::test]
async fn a_group_without_a_connection_fails_as_one_and_does_not_queue_again() {
    let options = database().await.connect_options().as_ref().clone();
    let db = PgPoolOptions::new()
        .max_connections(1)
        .acquire_timeout(Duration::from_secs(5))
        .connect_lazy_with(options);
    let _connection = db.acquire().await.unwrap();
    let things = Things::new(&db);

    let results = things.submit_all(&["a", "b", "c"]).await;

    assert!(results.iter().all(is_transient), "{results:?}");
    assert_eq!(things.runs(), 3);
}
