//! Polling with a timeout.

use std::fmt::{self, Debug, Display};
use std::time::Duration;

use sqlx::{AssertSqlSafe, PgPool};
use tokio::time::{Instant, sleep, timeout_at};

/// The default polling timeout, generous enough for slow machines.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

/// Polling backs off, because it competes for the CPU with the work that it waits for.
const MIN_INTERVAL: Duration = Duration::from_millis(20);
const MAX_INTERVAL: Duration = Duration::from_millis(250);

/// How long [`await_count`] waits for the next progress.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// The error of [`wait_until`]. It has a type of its own, so that the harness can tell a time limit
/// from a wrong result.
#[derive(Debug)]
pub(crate) struct TimeLimit(String);

impl Display for TimeLimit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for TimeLimit {}

/// Polls `check` until it returns `Ok`. After `deadline`, fails with `what` and the last error.
pub async fn wait_until<T, Seen: Debug>(
    deadline: Duration,
    what: &str,
    mut check: impl AsyncFnMut() -> Result<T, Seen>,
) -> anyhow::Result<T> {
    let end = Instant::now() + deadline;
    let mut last_seen = None;
    let mut interval = MIN_INTERVAL;
    while Instant::now() < end {
        match timeout_at(end, check()).await {
            Ok(Ok(found)) => return Ok(found),
            Ok(Err(seen)) => last_seen = Some(seen),
            Err(_) => break,
        }
        sleep(interval).await;
        interval = MAX_INTERVAL.min(interval * 3 / 2);
    }
    let seen = match last_seen {
        Some(seen) => format!("last seen: {seen:?}"),
        None => "nothing was seen".to_owned(),
    };
    Err(TimeLimit(format!("{what}: not within {deadline:?}; {seen}")).into())
}

/// [`wait_until`] for tests: panics where that fails.
pub async fn eventually<T, Seen: Debug>(
    deadline: Duration,
    what: &str,
    check: impl AsyncFnMut() -> Result<T, Seen>,
) -> T {
    match wait_until(deadline, what, check).await {
        Ok(found) => found,
        Err(reason) => panic!("{reason}"),
    }
}

/// Polls `read` for up to 30 s until it returns `expected`.
pub async fn await_eq<T, E>(what: &str, expected: E, mut read: impl AsyncFnMut() -> T)
where
    T: PartialEq<E> + Debug,
{
    eventually(WAIT_TIMEOUT, what, async || {
        let found = read().await;
        (found == expected).ok_or(found)
    })
    .await;
}

/// Polls a query for up to 30 s until it returns a row.
pub async fn await_row(db: &PgPool, query: &str) {
    let fetch = async || sqlx::query(AssertSqlSafe(query)).fetch_one(db).await;
    eventually(WAIT_TIMEOUT, query, fetch).await;
}

/// Polls a query for up to 30 s until it returns these rows, with commas between their columns.
pub async fn await_rows(db: &PgPool, query: &str, expected: &[&str]) {
    let sql = format!("SELECT btrim(found::text, '()') FROM ({query}) found");
    eventually(
        WAIT_TIMEOUT,
        &format!("{query} returns {expected:?}"),
        async || {
            let rows = sqlx::query_scalar::<_, String>(AssertSqlSafe(&*sql))
                .fetch_all(db)
                .await;
            match rows {
                Ok(rows) if rows == expected => Ok(()),
                other => Err(other),
            }
        },
    )
    .await;
}

/// Polls a query that counts something, such as applied events, until the count is `expected`.
///
/// Use this to wait for many events. A busy machine can take any time for 600 of them, so the wait
/// has no limit in total. It fails if the count has come no closer for 30 s, and then says which
/// events wait in this database, and why.
pub async fn await_count(db: &PgPool, query: &str, expected: i64) {
    if let Err(stall) = wait_for_count(db, query, expected, STALL_TIMEOUT).await {
        panic!("{stall}");
    }
}

async fn wait_for_count(
    db: &PgPool,
    query: &str,
    expected: i64,
    stall_timeout: Duration,
) -> anyhow::Result<()> {
    let what = format!("{query} comes closer to {expected}");
    let mut remaining = u64::MAX;
    loop {
        let progress = wait_until(stall_timeout, &what, async || {
            let count = sqlx::query_scalar::<_, i64>(AssertSqlSafe(query));
            match count.fetch_one(db).await {
                Ok(count) if count.abs_diff(expected) < remaining => Ok(count.abs_diff(expected)),
                other => Err(other),
            }
        });
        match progress.await {
            Ok(0) => return Ok(()),
            Ok(distance) => remaining = distance,
            Err(stall) => anyhow::bail!("{stall}\n{}", describe_waiting_events(db).await),
        }
        sleep(MIN_INTERVAL).await;
    }
}

/// Returns one line for each group of events that wait for the same reason.
async fn describe_waiting_events(db: &PgPool) -> String {
    let query = "
        SELECT format('%s parked (%s), %s of them in flight, at most %s failures, next attempt in %s, last error: %s',
                      count(*), reason, count(lease_id), max(failures),
                      coalesce((min(next_attempt_at) - now())::text, 'none'), coalesce(last_error, 'none'))
        FROM parked_events GROUP BY reason, last_error
        UNION ALL
        SELECT format('%s dead letters: %s', count(*), reason) FROM dead_letters GROUP BY reason
        UNION ALL
        SELECT format('%s unpublished, %s of them in flight, %s failed, last error: %s',
                      count(*), count(lease_id), count(failed_at), coalesce(last_error, 'none'))
        FROM outbox_deliveries WHERE published_at IS NULL GROUP BY last_error
        LIMIT 20";
    let lines = sqlx::query_scalar::<_, String>(query).fetch_all(db);
    match outbox_core::db::with_db_timeout(lines).await {
        Ok(lines) if lines.is_empty() => "no event is parked, dead or unpublished".to_owned(),
        Ok(lines) => lines.join("\n"),
        Err(error) => format!("cannot read the waiting events: {error}"),
    }
}

#[cfg(all(test, feature = "fixtures"))]
mod tests {
    use super::*;
    use crate::Postgres;
    use crate::things::{database, run};

    #[tokio::test]
    async fn a_count_may_take_longer_than_the_timeout_while_it_makes_progress() {
        let db = database(Postgres::shared().await.unwrap()).await;
        run(&db, "CREATE SEQUENCE steps").await;
        // These 24 steps take at least 12 seconds.
        let step = "SELECT nextval('steps') FROM pg_sleep(0.5)";
        wait_for_count(&db, step, 24, Duration::from_secs(10))
            .await
            .unwrap();
    }

    #[tokio::test]
    async fn a_count_that_stalls_says_what_is_parked_and_why() {
        let db = database(Postgres::shared().await.unwrap()).await;
        let park = "
            INSERT INTO parked_events (consumer, event_id, source, aggregate_type, aggregate_id,
                aggregate_sequence, event_type, subject, headers, payload, reason, last_error)
            VALUES ('mail', gen_random_uuid(), '/things', 'thing', '1', 1, 'ThingHappened', 'things.a',
                '{}', '', 'retry', 'the mail server is down')";
        run(&db, park).await;
        let applied = "SELECT count(*) FROM processed_events";

        let stall = wait_for_count(&db, applied, 1, Duration::from_secs(1)).await;

        let message = stall.unwrap_err().to_string();
        assert!(message.contains("1 parked (retry)"), "{message}");
        assert!(message.contains("the mail server is down"), "{message}");
    }
}
