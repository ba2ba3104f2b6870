//! The audit within one database: business rows against events, gaps in sequences, and what must happen once.

use sqlx::{AssertSqlSafe, FromRow};
use time::OffsetDateTime;
use uuid::Uuid;

use crate::audit_side::Side;
use crate::error::OperatorError;
use crate::finding::{Audit, FindingKind};

/// A table whose rows are the aggregates of a service: all that the audit knows of a domain.
#[derive(Debug, Clone, Copy)]
#[allow(missing_docs)]
pub struct BusinessTable {
    /// The service, as the source of its events.
    pub source: &'static str,
    pub table: &'static str,
    pub aggregate_type: &'static str,
    /// Column: the aggregate's id.
    pub id: &'static str,
    /// Column: the sequence of the aggregate's last event.
    pub sequence: &'static str,
    /// Columns: when the row was inserted, and when it last changed.
    pub created_at: &'static str,
    pub updated_at: &'static str,
    /// No event may happen to an aggregate twice.
    pub each_event_once: bool,
    /// Column: the table may have only one row for each value, however often a message is delivered.
    pub one_for_each: Option<&'static str>,
}

impl BusinessTable {
    /// `sql` for this table. Its names are constants of a program, never user input.
    fn sql(&self, sql: &str) -> AssertSqlSafe<String> {
        let names = [
            ("{table}", self.table),
            ("{id}", self.id),
            ("{sequence}", self.sequence),
            ("{created_at}", self.created_at),
            ("{updated_at}", self.updated_at),
            ("{one_for_each}", self.one_for_each.unwrap_or("NULL")),
        ];
        AssertSqlSafe(names.iter().fold(sql.to_owned(), |sql, (placeholder, name)| sql.replace(placeholder, name)))
    }
}

/// Compares the business tables of one service with its outbox.
pub(crate) async fn compare_rows(
    audit: &mut Audit,
    side: &Side<'_>,
    tables: &[BusinessTable],
) -> Result<(), OperatorError> {
    find_gaps(audit, side).await?;
    let horizon = side.horizon().await?;
    if !tables.iter().any(|table| table.source == side.stream.source) {
        audit.note(format!("{} has no entry in BUSINESS_TABLES: its rows are not compared", side.service()));
    }
    for table in tables.iter().filter(|table| table.source == side.stream.source) {
        if !exists(side, table).await? {
            audit.note(format!("{} has no table {}", side.service(), table.table));
            continue;
        }
        let rows: i64 = sqlx::query_scalar(table.sql(COUNT_ROWS)).fetch_one(side.db).await?;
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

async fn exists(side: &Side<'_>, table: &BusinessTable) -> Result<bool, sqlx::Error> {
    sqlx::query_scalar("SELECT to_regclass($1) IS NOT NULL").bind(table.table).fetch_one(side.db).await
}

const COUNT_ROWS: &str = "SELECT count(*) FROM {table}";

#[derive(FromRow)]
struct Gap {
    aggregate_id: Uuid,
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
    id: Uuid,
    sequence: i64,
}

async fn find_rows_without_events(
    audit: &mut Audit,
    side: &Side<'_>,
    table: &BusinessTable,
    horizon: OffsetDateTime,
) -> Result<(), sqlx::Error> {
    let query = sqlx::query_as(table.sql(ROWS_WITHOUT_EVENTS)).bind(table.aggregate_type).bind(horizon);
    let rows: Vec<RowWithoutEvent> = query.fetch_all(side.db).await?;
    for RowWithoutEvent { id, sequence } in rows {
        audit.find(FindingKind::RowWithoutEvent, side.service(), id, format!("sequence {sequence} has no event"));
    }
    Ok(())
}

/// A row that was inserted after the horizon must have all of its events; a row that only changed after it must
/// have the last one.
const ROWS_WITHOUT_EVENTS: &str = "
SELECT business.{id} AS id, expected.sequence
FROM {table} business
CROSS JOIN LATERAL generate_series(
    CASE WHEN business.{created_at} > $2 THEN 1 ELSE business.{sequence} END,
    business.{sequence}
) AS expected (sequence)
LEFT JOIN outbox_events event
       ON event.aggregate_type = $1
      AND event.aggregate_id = business.{id}
      AND event.aggregate_sequence = expected.sequence
WHERE business.{updated_at} > $2
  AND event.event_id IS NULL";

#[derive(FromRow)]
struct EventWithoutRow {
    id: Uuid,
    event_sequence: i64,
    row_sequence: i64,
}

async fn find_events_without_rows(
    audit: &mut Audit,
    side: &Side<'_>,
    table: &BusinessTable,
) -> Result<(), sqlx::Error> {
    let query = sqlx::query_as(table.sql(EVENTS_WITHOUT_ROWS)).bind(table.aggregate_type);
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
       coalesce(max(business.{sequence}), 0) AS row_sequence
FROM outbox_events event
LEFT JOIN {table} business ON business.{id} = event.aggregate_id
WHERE event.aggregate_type = $1
GROUP BY event.aggregate_id
HAVING max(event.aggregate_sequence) > coalesce(max(business.{sequence}), 0)";

#[derive(FromRow)]
struct DoubleChange {
    aggregate_id: Uuid,
    event_type: String,
    times: i64,
}

async fn find_double_changes(audit: &mut Audit, side: &Side<'_>, table: &BusinessTable) -> Result<(), sqlx::Error> {
    let query = sqlx::query_as(DOUBLE_CHANGES).bind(table.aggregate_type);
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

async fn find_double_rows(audit: &mut Audit, side: &Side<'_>, table: &BusinessTable) -> Result<(), sqlx::Error> {
    let Some(column) = table.one_for_each else { return Ok(()) };
    let rows: Vec<DoubleRow> = sqlx::query_as(table.sql(DOUBLE_ROWS)).fetch_all(side.db).await?;
    for DoubleRow { value, times } in rows {
        let detail = format!("{times} {} for one {column}", table.table);
        audit.find(FindingKind::DoubleEffect, side.service(), value, detail);
    }
    Ok(())
}

const DOUBLE_ROWS: &str = "
SELECT {one_for_each}::text AS value, count(*) AS times
FROM {table}
GROUP BY {one_for_each}
HAVING count(*) > 1";
