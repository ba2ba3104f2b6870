//! Counts the events that an action affects.

use serde::Serialize;
use sqlx::postgres::PgArguments;
use sqlx::query::QueryAs;
use sqlx::{FromRow, PgConnection, Postgres};
use uuid::Uuid;

use super::selection::{Selection, selected};

/// The events that an action touches.
#[derive(Debug, Clone, Serialize)]
pub struct Impact {
    /// The totals over all event types.
    #[serde(flatten)]
    pub total: TypeImpact,
    /// The numbers for each event type.
    pub types: Vec<TypeImpact>,
}

/// A number of events, and the time range in which services appended them.
#[derive(Debug, Clone, Serialize, FromRow)]
#[allow(missing_docs)]
pub struct TypeImpact {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub event_type: Option<String>,
    pub events: i64,
    pub aggregates: i64,
    pub oldest: Option<String>,
    pub newest: Option<String>,
}

/// Runs a query made with [`count_selected`]: its first row is the total.
pub(crate) async fn fetch_impact(
    query: QueryAs<'_, Postgres, TypeImpact, PgArguments>,
    db: &mut PgConnection,
) -> Result<Impact, sqlx::Error> {
    let mut rows = query.fetch_all(db).await?.into_iter();
    let total = rows.next().ok_or(sqlx::Error::RowNotFound)?;
    Ok(Impact {
        total,
        types: rows.collect(),
    })
}

pub(crate) async fn impact_of(
    db: &mut PgConnection,
    ids: Vec<Uuid>,
) -> Result<Impact, sqlx::Error> {
    fetch_impact(
        Selection::of(ids).query(count_selected!(selected!("true"))),
        db,
    )
    .await
}

/// Builds a query that counts what [`selected`] finds. The first row is the total and has no event
/// type, and one row for each type follows.
///
/// The query counts aggregates by grouping twice, because PostgreSQL can group with a hash table,
/// while `count(DISTINCT …)` would sort all events.
macro_rules! count_selected {
    ($($from:tt)+) => {
        concat!(
            "
WITH by_aggregate AS (
    SELECT event.event_type, event.aggregate_type, event.aggregate_id,
           count(*) AS events,
           min(delivery.created_at) AS oldest,
           max(delivery.created_at) AS newest",
            $($from)+,
            "
    GROUP BY event.event_type, event.aggregate_type, event.aggregate_id
)
SELECT event_type,
       sum(events)::bigint AS events,
       count(*) AS aggregates,
       to_json(min(oldest)) #>> '{}' AS oldest,
       to_json(max(newest)) #>> '{}' AS newest
FROM by_aggregate
GROUP BY event_type
UNION ALL
SELECT NULL,
       coalesce(sum(events), 0)::bigint,
       count(*),
       to_json(min(oldest)) #>> '{}',
       to_json(max(newest)) #>> '{}'
FROM (
    SELECT sum(events) AS events, min(oldest) AS oldest, max(newest) AS newest
    FROM by_aggregate
    GROUP BY aggregate_type, aggregate_id
) aggregate
ORDER BY event_type NULLS FIRST"
        )
    };
}
pub(crate) use count_selected;
