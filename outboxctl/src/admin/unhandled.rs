//! Finds the parked events that wait because no running release has a handler for them, or for an
//! earlier event of their aggregate. `parked_events` itself stores only `ready` or `gap` for them.

use outbox_core::internal::shared::filter_of;
use serde::Serialize;
use sqlx::FromRow;

use super::error::OperatorError;
use super::operator::Operator;

/// A type and version of event for which no running release has a handler.
#[derive(Debug, Clone, Serialize, FromRow)]
#[allow(missing_docs)]
pub struct Unhandled {
    pub consumer: String,
    pub event_type: String,
    pub event_version: i64,
    /// The parked events of this type, and the later events of their aggregates.
    pub events: i64,
    /// A running release handles another version of the type.
    pub has_other_version: bool,
}

impl Unhandled {
    /// Returns true if `event_type` stands for the subject filter of another release, as `subject crm.>` does.
    pub fn is_subject_filter(&self) -> bool {
        filter_of(&self.event_type).is_some()
    }
}

/// Returns each missing handler, beginning with the one whose events have waited longest.
pub async fn unhandled(operator: &Operator) -> Result<Vec<Unhandled>, OperatorError> {
    Ok(sqlx::query_as(UNHANDLED).fetch_all(&operator.db).await?)
}

/// A subquery with the rows of `parked_events`, and these further columns:
///
/// - `unhandled_type` and `unhandled_version` name the missing handler for which the row waits, or are NULL.
/// - `can_retry` is false if the row waits for a handler or an earlier event, or if its first attempt is
///   due or has begun.
/// - `explanation` is the reason for an operator, followed by the last error.
///
/// The database does not know which types the code ignores. But an instance skips such an event within
/// seconds, so a type counts only if one of its events has been due for longer, and an instance has run
/// since then.
///
/// Normally no handler is missing. The first `WHEN` then saves a look-up for each event behind a gap.
macro_rules! explained_parked_events {
    () => {
        "(
    WITH unhandled AS MATERIALIZED (
        SELECT consumer, event_type, event_version, event_type || ' v' || event_version AS handler
        FROM (
            SELECT consumer, event_type, event_version, min(next_attempt_at) AS due_at FROM parked_events
            WHERE next_attempt_at < now() - interval '10 seconds' GROUP BY 1, 2, 3
        ) overdue
        LEFT JOIN inbox_event_types USING (consumer, event_type)
        WHERE is_ignored IS NOT TRUE AND (
            SELECT bool_and(event_type || ' v' || event_version <> ALL (handlers)) AND max(heartbeat_at) > due_at + interval '5 seconds'
            FROM inbox_subscriptions WHERE consumer = overdue.consumer
        )
    )
    SELECT event.*, unhandled.event_type AS unhandled_type, unhandled.event_version AS unhandled_version,
           unhandled.event_type IS NULL AND next_attempt_at IS NOT NULL
               AND (reason <> 'ready' OR next_attempt_at > now() AND lease_id IS NULL) AS can_retry,
           concat_ws(': ', coalesce(
               CASE WHEN next_attempt_at IS NULL THEN 'behind an earlier event, because ' ELSE '' END
                   || 'no running release handles ' || unhandled.event_type || ' in version ' || unhandled.event_version,
               CASE WHEN paused_until > now() AND reason = 'ready' THEN 'its handler is paused' END,
               reason
           ), last_error) AS explanation
    FROM parked_events event
    CROSS JOIN LATERAL (
        SELECT CASE WHEN NOT EXISTS (TABLE unhandled) THEN NULL
                    WHEN event.next_attempt_at IS NOT NULL THEN event.event_type || ' v' || event.event_version
                    ELSE (
                        SELECT CASE WHEN next_attempt_at IS NOT NULL THEN event_type || ' v' || event_version END
                        FROM parked_events
                        WHERE aggregate_id = event.aggregate_id
                          AND ((consumer, source, aggregate_type) = (event.consumer, event.source, event.aggregate_type)) IS TRUE
                        ORDER BY aggregate_sequence LIMIT 1
                    ) END AS handler
        OFFSET 0
    ) needed
    LEFT JOIN unhandled ON (unhandled.consumer, unhandled.handler) = (event.consumer, needed.handler)
)"
    };
}
pub(super) use explained_parked_events;

const UNHANDLED: &str = concat!(
    r"
SELECT consumer, unhandled_type AS event_type, unhandled_version AS event_version, count(*) AS events,
       EXISTS (
           SELECT FROM inbox_subscriptions, unnest(handlers) AS handler
           WHERE consumer = parked.consumer AND regexp_replace(handler, ' v\d+$', '') = unhandled_type
       ) AS has_other_version
FROM ",
    explained_parked_events!(),
    " parked
WHERE unhandled_type IS NOT NULL
GROUP BY consumer, unhandled_type, unhandled_version
ORDER BY min(next_attempt_at)"
);
