//! Polling with a timeout.

use std::fmt::{self, Debug, Display};
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout_at};

/// Polling backs off, because it competes for the CPU with the work that it waits for.
const MIN_INTERVAL: Duration = Duration::from_millis(20);
const MAX_INTERVAL: Duration = Duration::from_millis(250);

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

/// Polls a query for up to 30 s until it returns these rows, with commas between their columns.
pub async fn await_rows(db: &sqlx::PgPool, query: &str, expected: &[&str]) {
    let sql = format!("SELECT btrim(found::text, '()') FROM ({query}) found");
    eventually(
        Duration::from_secs(30),
        &format!("{query} returns {expected:?}"),
        async || {
            let rows = sqlx::query_scalar::<_, String>(sqlx::AssertSqlSafe(&*sql))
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
