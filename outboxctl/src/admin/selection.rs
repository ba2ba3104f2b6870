//! The events that an operator selects.

use std::collections::HashSet;

use outbox_core::internal::shared::Timestamp;
use serde_json::{Value, json};
use sqlx::postgres::{PgArguments, PgRow};
use sqlx::query::QueryAs;
use sqlx::{FromRow, Postgres};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;
use uuid::Uuid;

use super::names::keys;

/// A selection of events. An event must match every field that is set.
#[derive(Debug, Clone, Default)]
pub struct Selection {
    /// Events with these ids.
    pub ids: Option<Vec<Uuid>>,
    /// Events of one aggregate, such as `order/42`. A key alone, such as `42`, matches aggregates
    /// of every type.
    pub aggregate: Option<String>,
    /// Events of this type.
    pub event_type: Option<String>,
    /// Events appended at this time or later.
    pub since: Option<OffsetDateTime>,
    /// Events appended before this time.
    pub until: Option<OffsetDateTime>,
}

impl Selection {
    /// These events and no others.
    pub fn of(ids: Vec<Uuid>) -> Self {
        Self {
            ids: Some(ids),
            ..Self::default()
        }
    }

    /// Starts a query with this selection bound to $1 to $5, where [`selected`] expects it.
    pub(crate) fn query<T>(
        &self,
        sql: impl sqlx::SqlSafeStr,
    ) -> QueryAs<'_, Postgres, T, PgArguments>
    where
        T: for<'r> FromRow<'r, PgRow>,
    {
        sqlx::query_as(sql)
            .bind(&self.ids)
            .bind(self.aggregate.as_deref().map(keys))
            .bind(&self.event_type)
            .bind(self.since.map(Timestamp))
            .bind(self.until.map(Timestamp))
    }

    /// The selected ids that are not among `found`.
    pub(crate) fn missing(&self, found: &[Uuid]) -> Vec<Uuid> {
        let found: HashSet<&Uuid> = found.iter().collect();
        self.ids
            .iter()
            .flatten()
            .filter(|id| !found.contains(id))
            .copied()
            .collect()
    }

    /// The selection for the audit log.
    pub(crate) fn as_json(&self) -> Value {
        let time = |time: Option<OffsetDateTime>| time.and_then(|time| time.format(&Rfc3339).ok());
        json!({
            "ids": self.ids,
            "aggregate": self.aggregate,
            "type": self.event_type,
            "since": time(self.since),
            "until": time(self.until),
        })
    }
}

/// The `FROM` and `WHERE` clauses for the deliveries, joined with their events, that match the SQL
/// condition `$state` and a [`Selection`] in $1 to $5. A field that is not set is NULL, so the
/// planner drops its condition.
macro_rules! selected {
    ($state:literal) => {
        selected!("outbox_deliveries", $state)
    };
    ($deliveries:literal, $state:literal) => {
        concat!(
            concat!(
                " FROM ",
                $deliveries,
                " delivery JOIN outbox_events event USING (event_id) WHERE "
            ),
            $state,
            "
  AND ($1::uuid[] IS NULL OR delivery.event_id = ANY ($1))
  AND ($2::text[] IS NULL OR ",
            $crate::admin::names::is_outbox_aggregate!("event"),
            ")
  AND ($3::text IS NULL OR event.event_type = $3)
  AND ($4::timestamptz IS NULL OR delivery.created_at >= $4)
  AND ($5::timestamptz IS NULL OR delivery.created_at < $5)
"
        )
    };
}
pub(crate) use selected;
