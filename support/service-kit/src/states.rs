//! Counts the events that wait in outbox and inbox, by state, and the losses of stores, by kind.

use std::collections::BTreeMap;

use sqlx::{PgPool, Row};

/// The unpublished events of an outbox.
#[derive(Debug)]
pub(crate) struct Waiting {
    pub(crate) oldest_age_seconds: f64,
    pub(crate) by_state: [(&'static str, i64); 5],
}

/// Counts unpublished events by state. The age is that of the oldest one that is neither failed nor blocked.
pub(crate) async fn count_unpublished(db: &PgPool) -> Result<Waiting, sqlx::Error> {
    let row = sqlx::query(COUNT_UNPUBLISHED).fetch_one(db).await?;
    let count = |state| Ok::<_, sqlx::Error>((state, row.try_get(state)?));
    Ok(Waiting {
        oldest_age_seconds: row.try_get("oldest_age")?,
        by_state: [count("ready")?, count("scheduled")?, count("leased")?, count("blocked")?, count("failed")?],
    })
}

/// Unpublished deliveries from `$rows`, each with the first state that fits. One pass over them, however many
/// wait behind one another: a join with the failed ones took minutes for a backlog that grew faster than the
/// planner's statistics.
///
/// blocked: an earlier event of the aggregate is failed. scheduled: the event, or the first unpublished one of
/// its aggregate, waits for its next attempt.
#[doc(hidden)]
#[macro_export]
macro_rules! with_states {
    ($rows:literal) => {
        concat!(
            "
    SELECT *,
           CASE WHEN failed_at IS NOT NULL THEN 'failed'
                WHEN lock_until >= now() THEN 'leased'
                WHEN bool_or(failed_at IS NOT NULL) OVER earlier THEN 'blocked'
                WHEN greatest(next_attempt_at, first_value(next_attempt_at) OVER aggregate) > now() THEN 'scheduled'
                ELSE 'ready' END AS state
    FROM ",
            $rows,
            "
    WINDOW aggregate AS (PARTITION BY aggregate_id, aggregate_type ORDER BY aggregate_sequence),
           earlier AS (aggregate ROWS BETWEEN UNBOUNDED PRECEDING AND 1 PRECEDING)"
        )
    };
}
/// Reads at most 100,000 events, through the partial index of unpublished ones: retained events cost nothing,
/// and a backlog costs little.
const COUNT_UNPUBLISHED: &str = concat!(
    "
WITH unpublished AS (
    SELECT aggregate_type, aggregate_id, aggregate_sequence, created_at, failed_at, lock_until, next_attempt_at
    FROM outbox_deliveries
    WHERE published_at IS NULL
    ORDER BY created_at
    LIMIT 100000
), judged AS (",
    with_states!("unpublished"),
    "
)
SELECT count(*) FILTER (WHERE state = 'ready') AS ready,
       count(*) FILTER (WHERE state = 'scheduled') AS scheduled,
       count(*) FILTER (WHERE state = 'leased') AS leased,
       count(*) FILTER (WHERE state = 'blocked') AS blocked,
       count(*) FILTER (WHERE state = 'failed') AS failed,
       coalesce(greatest(0, extract(epoch FROM clock_timestamp() - min(created_at)
                FILTER (WHERE state NOT IN ('failed', 'blocked')))), 0)::float8 AS oldest_age
FROM judged"
);

/// The waiting events of an inbox.
#[derive(Debug, sqlx::FromRow)]
pub(crate) struct InboxWaiting {
    pub(crate) gap: i64,
    pub(crate) retry: i64,
    pub(crate) dead: i64,
}

/// Counts parked events and dead letters.
pub(crate) async fn count_waiting(db: &PgPool, consumer: &str) -> Result<InboxWaiting, sqlx::Error> {
    sqlx::query_as(COUNT_WAITING).bind(consumer).fetch_one(db).await
}

const COUNT_WAITING: &str = "
SELECT (SELECT count(*) FROM parked_events WHERE consumer = $1 AND reason = 'gap') AS gap,
       (SELECT count(*) FROM parked_events WHERE consumer = $1 AND reason = 'retry') AS retry,
       (SELECT count(*) FROM dead_letters WHERE consumer = $1) AS dead";

/// Counts losses by kind. A loss that a program repaired at once still counts for an hour, so that an alert shows it.
pub(crate) async fn count_losses(db: &PgPool) -> Result<BTreeMap<String, i64>, sqlx::Error> {
    let counts: Vec<(String, i64)> = sqlx::query_as(COUNT_LOSSES).fetch_all(db).await?;
    Ok(counts.into_iter().collect())
}

const COUNT_LOSSES: &str = "
SELECT kind, count(*) FROM store_losses
WHERE resolved_at IS NULL OR noticed_at > now() - interval '1 hour'
GROUP BY kind";
