//! The states of unpublished events, as gauges and operators see them.

/// Adds a `state` to the unpublished deliveries in `$rows`. It uses one pass, because a join takes
/// minutes under stale statistics.
///
/// blocked: an earlier event of the aggregate is failed. scheduled: the event, or the first
/// unpublished one of its aggregate, waits for its next attempt.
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
pub(crate) use with_states;
