//! The part of the audit that needs only one database. It compares business rows with their events,
//! and looks for gaps in sequences and for effects that have happened twice.

use futures::TryStreamExt;
use outbox_core::column;
use outbox_core::internal::shared::Timestamp;
use sqlx::postgres::PgArguments;
use sqlx::query::QueryAs;
use sqlx::{AssertSqlSafe, Postgres};

use super::finding::{Audit, FindingKind};
use super::service::AuditedService;
use crate::admin::error::OperatorError;
use crate::admin::hooks::{self, AggregateTable};

/// Inserts the identifiers of `table`, which PostgreSQL has quoted, into `template`.
fn sql(template: &str, table: &AggregateTable) -> AssertSqlSafe<String> {
    let column = table.unique_column.as_deref().unwrap_or("NULL");
    let parts: Vec<String> = template
        .split("{table}")
        .map(|part| part.replace("{unique_column}", column))
        .collect();
    AssertSqlSafe(parts.join(&table.table))
}

/// Compares the business tables of one service with its outbox. Each query returns the id and the
/// detail of its findings.
pub(crate) async fn compare_rows(
    audit: &mut Audit,
    side: &AuditedService<'_>,
) -> Result<(), OperatorError> {
    let service = &side.name;
    let gaps = sqlx::query_as(SEQUENCE_GAPS);
    add_findings(audit, FindingKind::SequenceGap, side, gaps).await?;
    let horizon = Timestamp(side.horizon().await?);
    let tables = hooks::aggregate_tables(side.db).await?;
    if tables.is_empty() && side.stream.is_some() {
        audit.note(format!(
            "{service} defines no outboxctl_aggregates(): its rows are not compared"
        ));
    }
    for table in &tables {
        if sqlx::query_scalar("SELECT to_regclass($1) IS NULL")
            .bind(&table.table)
            .fetch_one(side.db)
            .await?
        {
            audit.note(format!("{service} has no table {}", table.table));
            continue;
        }
        let rows = sqlx::query_scalar(sql("SELECT count(*) FROM {table}", table))
            .fetch_one(side.db)
            .await?;
        audit.count(format!("{service}: {}", table.table), rows);
        let checks = [
            Some((FindingKind::RowWithoutEvent, ROWS_WITHOUT_EVENTS)),
            Some((FindingKind::EventWithoutRow, EVENTS_WITHOUT_ROWS)),
            table
                .each_event_once
                .then_some((FindingKind::DoubleEffect, DOUBLE_CHANGES)),
            table
                .unique_column
                .is_some()
                .then_some((FindingKind::DoubleEffect, DOUBLE_ROWS)),
        ];
        for (kind, template) in checks.into_iter().flatten() {
            let query = sqlx::query_as(sql(template, table))
                .bind(&table.aggregate_type)
                .bind(horizon)
                .bind(&table.table)
                .bind(&table.unique_column);
            let earlier = audit.findings.len();
            add_findings(audit, kind, side, query).await?;
            if kind == FindingKind::RowWithoutEvent
                && sqlx::query_scalar(sql(IS_ANY_OLDER, table))
                    .bind(column(&audit.findings[earlier..], |it| &it.id))
                    .bind(side.deleted_before)
                    .fetch_one(side.db)
                    .await?
            {
                audit.likely_causes.insert(side.retention_hint());
            }
        }
    }
    Ok(())
}

/// Reads the rows one at a time, because there can be one for each event of the outbox.
async fn add_findings(
    audit: &mut Audit,
    kind: FindingKind,
    side: &AuditedService<'_>,
    query: QueryAs<'_, Postgres, (String, String), PgArguments>,
) -> sqlx::Result<()> {
    let mut rows = query.fetch(side.db);
    while let Some((id, detail)) = rows.try_next().await? {
        audit.find(kind, &side.name, id, detail);
    }
    Ok(())
}

const SEQUENCE_GAPS: &str = "
SELECT aggregate_id, format('sequences %s to %s are missing', previous + 1, aggregate_sequence - 1)
FROM (
    SELECT aggregate_id, aggregate_sequence,
           lag(aggregate_sequence) OVER (PARTITION BY aggregate_type, aggregate_id ORDER BY aggregate_sequence)
           AS previous
    FROM outbox_events
) event
WHERE aggregate_sequence > previous + 1";

/// Finds the changes of business rows that have no event, and whose event was not erased.
///
/// Retention may have deleted the events from before the horizon $2. So if order 42 is at version 3
/// and was created after the horizon, it must have events 1 to 3. If it was only updated after the
/// horizon, we can be sure of event 3 alone. A row at version 0 has no event yet.
const ROWS_WITHOUT_EVENTS: &str = "
SELECT business.id::text, format('sequence %s has no event', expected.sequence)
FROM {table} business
CROSS JOIN LATERAL generate_series(
    CASE WHEN business.created_at > $2 THEN 1 ELSE greatest(business.version, 1) END,
    business.version
) AS expected (sequence)
LEFT JOIN outbox_events event
       ON event.aggregate_type = $1
      AND event.aggregate_id = business.id::text
      AND event.aggregate_sequence = expected.sequence
WHERE business.updated_at > $2
  AND event.event_id IS NULL
  AND NOT EXISTS (
      SELECT FROM operator_actions
      WHERE command = 'erase' AND details #>> '{target,aggregate_type}' = $1
        AND details #>> '{target,aggregate_id}' = business.id::text
        AND (details #>> '{target,last_sequence}')::bigint >= expected.sequence
  )";

/// Returns true if any of the rows $1 was last changed before the time $2.
const IS_ANY_OLDER: &str = "
SELECT EXISTS (
    SELECT FROM {table} business JOIN unnest($1::text[]) AS finding (id) ON finding.id = business.id::text
    WHERE business.updated_at < $2
)";

const EVENTS_WITHOUT_ROWS: &str = "
SELECT event.aggregate_id,
       format('the last event is %s, but %s is at %s', max(event.aggregate_sequence), $3, coalesce(max(business.version), 0))
FROM outbox_events event
LEFT JOIN {table} business ON business.id::text = event.aggregate_id
WHERE event.aggregate_type = $1
GROUP BY event.aggregate_id
HAVING max(event.aggregate_sequence) > coalesce(max(business.version), 0)";

const DOUBLE_CHANGES: &str = "
SELECT aggregate_id, format('%s %s times', event_type, count(*))
FROM outbox_events
WHERE aggregate_type = $1
GROUP BY aggregate_id, event_type
HAVING count(*) > 1";

const DOUBLE_ROWS: &str = "
SELECT {unique_column}::text, format('%s %s for one %s', count(*), $3, $4)
FROM {table}
WHERE {unique_column} IS NOT NULL
GROUP BY {unique_column}
HAVING count(*) > 1";
