//! The states of unpublished events, as gauges and operators see them.

/// Unpublished deliveries from `$rows`, each with the first state that fits. One pass over them, however many
/// wait behind one another: a join with the failed ones took minutes for a backlog that grew faster than the
/// planner's statistics.
///
/// blocked: an earlier event of the aggregate is failed. scheduled: the event, or the first unpublished one of
/// its aggregate, waits for its next attempt.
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
