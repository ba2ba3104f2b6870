//! The audit within one database: business rows against events, gaps in sequences, and what must happen once.

use sqlx::{AssertSqlSafe, FromRow};
use time::OffsetDateTime;

use super::audit_side::Side;
use super::error::OperatorError;
use super::finding::{Audit, FindingKind};
use super::hooks::{self, AggregateTable};

/// Inserts the identifiers of `table`, which PostgreSQL has quoted, into `template`.
fn sql(template: &str, table: &AggregateTable) -> AssertSqlSafe<String> {
    let column = table.unique_column.as_deref().unwrap_or("NULL");
    let parts: Vec<String> = template.split("{table}").map(|part| part.replace("{unique_column}", column)).collect();
    AssertSqlSafe(parts.join(&table.table))
}

/// Compares the business tables of one service with its outbox.
pub(crate) async fn compare_rows(audit: &mut Audit, side: &Side<'_>) -> Result<(), OperatorError> {
    find_gaps(audit, side).await?;
    let horizon = side.horizon().await?;
    let tables = hooks::aggregate_tables(side.db).await?;
    if tables.is_empty() {
        audit.note(format!("{} defines no outboxctl_aggregates(): its rows are not compared", side.service()));
    }
    for table in &tables {
        if !exists(side, table).await? {
            audit.note(format!("{} has no table {}", side.service(), table.table));
            continue;
        }
        let rows: i64 = sqlx::query_scalar(sql(COUNT_ROWS, table)).fetch_one(side.db).await?;
        audit.count(format!("{}: {}", side.service(), table.table), rows);
        find_rows_without_events(audit, side, table, horizon).await?;
        find_events_without_rows(audit, side, table).await?;
        if table.each_event_once {
            find_double_changes(audit, side, table).await?;
        }
        find_double_rows(audit, side, table).await?;
    }
    Ok(())
}

async fn exists(side: &Side<'_>, table: &AggregateTable) -> Result<bool, sqlx::Error> {
    sqlx::query_scalar("SELECT to_regclass($1) IS NOT NULL").bind(&table.table).fetch_one(side.db).await
}

const COUNT_ROWS: &str = "SELECT count(*) FROM {table}";

#[derive(FromRow)]
struct Gap {
    aggregate_id: String,
    first: i64,
    last: i64,
}

async fn find_gaps(audit: &mut Audit, side: &Side<'_>) -> Result<(), sqlx::Error> {
    let gaps: Vec<Gap> = sqlx::query_as(SEQUENCE_GAPS).fetch_all(side.db).await?;
    for Gap { aggregate_id, first, last } in gaps {
        let detail = format!("sequences {first} to {last} are missing");
        audit.find(FindingKind::SequenceGap, side.service(), aggregate_id, detail);
    }
    Ok(())
}

const SEQUENCE_GAPS: &str = "
SELECT aggregate_id, previous + 1 AS first, aggregate_sequence - 1 AS last
FROM (
    SELECT aggregate_id, aggregate_sequence,
           lag(aggregate_sequence) OVER (PARTITION BY aggregate_type, aggregate_id ORDER BY aggregate_sequence)
           AS previous
    FROM outbox_events
) event
WHERE aggregate_sequence > previous + 1";

#[derive(FromRow)]
struct RowWithoutEvent {
    id: String,
    sequence: i64,
}

async fn find_rows_without_events(
    audit: &mut Audit,
    side: &Side<'_>,
    table: &AggregateTable,
    horizon: OffsetDateTime,
) -> Result<(), sqlx::Error> {
    let query = sqlx::query_as(sql(ROWS_WITHOUT_EVENTS, table)).bind(&table.aggregate_type).bind(horizon);
    let rows: Vec<RowWithoutEvent> = query.fetch_all(side.db).await?;
    for RowWithoutEvent { id, sequence } in rows {
        audit.find(FindingKind::RowWithoutEvent, side.service(), id, format!("sequence {sequence} has no event"));
    }
    Ok(())
}

/// A row that was inserted after the horizon must have all of its events; a row that only changed after it must
/// have the last one.
const ROWS_WITHOUT_EVENTS: &str = "
SELECT business.id::text, expected.sequence
FROM {table} business
CROSS JOIN LATERAL generate_series(
    CASE WHEN business.created_at > $2 THEN 1 ELSE business.version END,
    business.version
) AS expected (sequence)
LEFT JOIN outbox_events event
       ON event.aggregate_type = $1
      AND event.aggregate_id = business.id::text
      AND event.aggregate_sequence = expected.sequence
WHERE business.updated_at > $2
  AND event.event_id IS NULL";

#[derive(FromRow)]
struct EventWithoutRow {
    id: String,
    event_sequence: i64,
    row_sequence: i64,
}

async fn find_events_without_rows(
    audit: &mut Audit,
    side: &Side<'_>,
    table: &AggregateTable,
) -> Result<(), sqlx::Error> {
    let query = sqlx::query_as(sql(EVENTS_WITHOUT_ROWS, table)).bind(&table.aggregate_type);
    let events: Vec<EventWithoutRow> = query.fetch_all(side.db).await?;
    for EventWithoutRow { id, event_sequence, row_sequence } in events {
        let detail = format!("the last event is {event_sequence}, but {} is at {row_sequence}", table.table);
        audit.find(FindingKind::EventWithoutRow, side.service(), id, detail);
    }
    Ok(())
}

const EVENTS_WITHOUT_ROWS: &str = "
SELECT event.aggregate_id AS id,
       max(event.aggregate_sequence) AS event_sequence,
       coalesce(max(business.version), 0) AS row_sequence
FROM outbox_events event
LEFT JOIN {table} business ON business.id::text = event.aggregate_id
WHERE event.aggregate_type = $1
GROUP BY event.aggregate_id
HAVING max(event.aggregate_sequence) > coalesce(max(business.version), 0)";

#[derive(FromRow)]
struct DoubleChange {
    aggregate_id: String,
    event_type: String,
    times: i64,
}

async fn find_double_changes(audit: &mut Audit, side: &Side<'_>, table: &AggregateTable) -> Result<(), sqlx::Error> {
    let query = sqlx::query_as(DOUBLE_CHANGES).bind(&table.aggregate_type);
    let changes: Vec<DoubleChange> = query.fetch_all(side.db).await?;
    for DoubleChange { aggregate_id, event_type, times } in changes {
        audit.find(FindingKind::DoubleEffect, side.service(), aggregate_id, format!("{event_type} {times} times"));
    }
    Ok(())
}

const DOUBLE_CHANGES: &str = "
SELECT aggregate_id, event_type, count(*) AS times
FROM outbox_events
WHERE aggregate_type = $1
GROUP BY aggregate_id, event_type
HAVING count(*) > 1";

#[derive(FromRow)]
struct DoubleRow {
    value: String,
    times: i64,
}

async fn find_double_rows(audit: &mut Audit, side: &Side<'_>, table: &AggregateTable) -> Result<(), sqlx::Error> {
    let Some(column) = &table.unique_column else { return Ok(()) };
    let rows: Vec<DoubleRow> = sqlx::query_as(sql(DOUBLE_ROWS, table)).fetch_all(side.db).await?;
    for DoubleRow { value, times } in rows {
        let detail = format!("{times} {} for one {column}", table.table);
        audit.find(FindingKind::DoubleEffect, side.service(), value, detail);
    }
    Ok(())
}

const DOUBLE_ROWS: &str = "
SELECT {unique_column}::text AS value, count(*) AS times
FROM {table}
GROUP BY {unique_column}
HAVING count(*) > 1";
