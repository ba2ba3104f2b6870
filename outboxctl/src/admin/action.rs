//! Records in the audit log, `operator_actions`, who has changed what.
//!
//! A command that fits into one transaction calls `record`. A command with many steps, such as a
//! replay, calls `begin`, `advance` and `end`. A retry or a discard also keeps messages, and uses
//! `ActionInParts`.

use serde::{Deserialize, Serialize};
use serde_json::Value;
use sqlx::types::Json;
use sqlx::{FromRow, PgConnection, PgPool};
use uuid::Uuid;

use super::error::OperatorError;
use super::operator::Operator;

/// An action in the audit log.
#[derive(Debug, Clone, Serialize, FromRow)]
#[allow(missing_docs)]
pub struct RecordedAction {
    pub action_id: Uuid,
    pub operator: String,
    pub command: String,
    /// The number of affected events.
    pub count: i64,
    pub started_at: String,
    /// `None` while the action runs. It stays `None` if the action was interrupted.
    pub ended_at: Option<String>,
    /// The number of events that the action set out to change, if it knew that number.
    pub total: Option<i64>,
    /// What the operator has selected, such as a filter. Its `ids` has at most the first two.
    pub request: Option<Value>,
    /// The first event that the action has changed, if the action has kept its row or its id.
    pub first_event: Option<Json<TouchedEvent>>,
}

/// An event or a timeout that an action has changed. A malformed message has none of these fields.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[allow(missing_docs)]
pub struct TouchedEvent {
    pub event_id: Option<Uuid>,
    pub event_type: Option<String>,
    pub aggregate_type: Option<String>,
    pub aggregate_id: Option<String>,
}

/// What an operator has done to one event, or to a whole aggregate.
#[derive(Debug, Clone, Serialize, FromRow)]
#[allow(missing_docs)]
pub struct EventAction {
    pub operator: String,
    /// Such as `parked discard`.
    pub command: String,
    pub at: String,
    pub event_id: Option<Uuid>,
    pub event_type: Option<String>,
    pub consumer: Option<String>,
}

/// An action with many steps. It is recorded before the first step, so that it leaves a trace even
/// if the process is killed halfway.
#[derive(Debug)]
pub(crate) struct Action<'a> {
    db: &'a PgPool,
    pub(crate) id: Uuid,
}

/// An action that keeps the messages of its events.
///
/// The messages of each aggregate are in rows of their own, so that an erasure can remove them
/// without touching those of another aggregate. The first row stands for the whole action and has
/// its count. The later rows name the first in `part_of`. An action that changes nothing has no row.
#[derive(Debug)]
pub(crate) struct ActionInParts<'a> {
    operator: &'a Operator,
    command: &'static str,
    /// What the first row has in addition to its part.
    details: Value,
    first_row: Option<Uuid>,
}

/// Returns `limit` actions, newest first. For the next page, pass the `started_at` and the
/// `action_id` of the last action as `before`.
pub async fn actions(
    operator: &Operator,
    before: Option<(&str, Uuid)>,
    limit: i64,
) -> Result<Vec<RecordedAction>, OperatorError> {
    let (started_at, action_id) = before.unwrap_or(("infinity", Uuid::max()));
    Ok(sqlx::query_as(NEWEST)
        .bind(started_at)
        .bind(action_id)
        .bind(limit)
        .fetch_all(&operator.db)
        .await?)
}

/// Returns what an action has changed: the details of its first `limit` rows as JSON text, each cut
/// off after `max_chars`.
pub async fn action_details(
    operator: &Operator,
    action_id: Uuid,
    limit: i64,
    max_chars: i32,
) -> Result<Vec<String>, OperatorError> {
    Ok(sqlx::query_scalar(DETAILS)
        .bind(action_id)
        .bind(limit)
        .bind(max_chars)
        .fetch_all(&operator.db)
        .await?)
}

/// Returns what operators have done to the events `ids`, and to the aggregates `names`, whose keys
/// are among `keys`.
pub(super) async fn actions_on(
    operator: &Operator,
    ids: &[Uuid],
    names: &[String],
    keys: &[&str],
) -> sqlx::Result<Vec<EventAction>> {
    // The planner does not know what the index's expression costs. It would scan the table, or its
    // index by time, and unpack every message that the audit log has kept.
    let begin = "BEGIN; SET LOCAL enable_seqscan = off; SET LOCAL enable_indexscan = off";
    let mut tx = operator.db.begin_with(begin).await?;
    let query = sqlx::query_as(ACTIONS).bind(ids).bind(names).bind(keys);
    let actions = query.fetch_all(&mut *tx).await?;
    tx.commit().await?;
    Ok(actions)
}

/// Records an action in the transaction that performs it, so that the change cannot commit without
/// its record.
pub(crate) async fn record(
    operator: &Operator,
    tx: &mut PgConnection,
    command: &str,
    count: usize,
    details: Value,
) -> Result<(), sqlx::Error> {
    sqlx::query(RECORD)
        .bind(Uuid::now_v7())
        .bind(&operator.name)
        .bind(command)
        .bind(count as i64)
        .bind(Json(details))
        .execute(tx)
        .await?;
    Ok(())
}

pub(crate) async fn begin<'a>(
    operator: &'a Operator,
    command: &str,
    details: Value,
) -> Result<Action<'a>, sqlx::Error> {
    let action = Action {
        db: &operator.db,
        id: Uuid::now_v7(),
    };
    sqlx::query(BEGIN)
        .bind(action.id)
        .bind(&operator.name)
        .bind(command)
        .bind(Json(details))
        .execute(&operator.db)
        .await?;
    Ok(action)
}

impl Action<'_> {
    /// Adds `count` to the number of affected events, and merges `details` into the recorded ones.
    pub(crate) async fn advance(&self, count: usize, details: Value) -> Result<(), sqlx::Error> {
        sqlx::query(ADVANCE)
            .bind(self.id)
            .bind(count as i64)
            .bind(Json(details))
            .execute(self.db)
            .await?;
        Ok(())
    }

    pub(crate) async fn end(&self) -> Result<(), sqlx::Error> {
        sqlx::query(END).bind(self.id).execute(self.db).await?;
        Ok(())
    }
}

impl<'a> ActionInParts<'a> {
    pub(crate) fn new(operator: &'a Operator, command: &'static str, details: Value) -> Self {
        Self {
            operator,
            command,
            details,
            first_row: None,
        }
    }

    /// Adds a row, in the transaction that makes the change. If that transaction fails, the action
    /// must not go on, because its first row may be gone.
    pub(crate) async fn add_part(
        &mut self,
        tx: &mut PgConnection,
        part: Value,
    ) -> sqlx::Result<()> {
        let id = Uuid::now_v7();
        sqlx::query(ADD_PART)
            .bind(id)
            .bind(&self.operator.name)
            .bind(self.command)
            .bind(Json(part))
            .bind(self.first_row.is_none().then_some(Json(&self.details)))
            .bind(self.first_row)
            .execute(tx)
            .await?;
        self.first_row.get_or_insert(id);
        Ok(())
    }

    /// Counts changed events in the transaction that changes them, so that the count is exact even
    /// if the process is killed.
    pub(crate) async fn count(&self, tx: &mut PgConnection, events: usize) -> sqlx::Result<()> {
        sqlx::query(COUNT)
            .bind(self.first_row)
            .bind(events as i64)
            .execute(tx)
            .await?;
        Ok(())
    }

    pub(crate) async fn end(self) -> sqlx::Result<()> {
        let Some(id) = self.first_row else {
            return Ok(());
        };
        let db = &self.operator.db;
        Action { db, id }.end().await
    }
}

/// A request may name thousands of ids, and a page of such requests would be huge. The subquery
/// drops the messages, which PostgreSQL would otherwise unpack again for each use of `details`.
///
/// `ignore`, `rebuild` and `erase` have no `request`, and record what they were given under other names.
const NEWEST: &str = "
SELECT action_id, operator, command, event_count AS count,
       to_json(started_at) #>> '{}' AS started_at,
       to_json(ended_at) #>> '{}' AS ended_at,
       (details ->> 'total')::bigint AS total,
       coalesce(
           jsonb_set(details -> 'request', '{ids}', jsonb_path_query_array(details, '$.request.ids[0 to 1] ? (@ != null)'), false),
           nullif(jsonb_strip_nulls(jsonb_build_object(
               'subscription', details -> 'subscription', 'type', details -> 'event_type',
               'aggregate', (details #>> '{target,aggregate_type}') || '/' || (details #>> '{target,aggregate_id}')
           )), '{}')
       ) AS request,
       coalesce(
           (first_event - 'headers') || jsonb_strip_nulls(jsonb_build_object('aggregate_type', first_event #> '{headers,ce-aggregatetype}')),
           nullif(jsonb_strip_nulls(jsonb_build_object(
               'event_id', details #> '{event_ids,0}', 'event_type', CASE WHEN event_count = 1 THEN details #> '{result,impact,types,0,event_type}' END
           )), '{}')
       ) AS first_event
FROM (
    SELECT action_id, operator, command, event_count, started_at, ended_at, details - 'events' AS details,
           jsonb_path_query_first(details, '$.*[0] ? (exists(@.aggregate_id) && exists(@.event_id))') - 'payload' AS first_event
    FROM operator_actions
    WHERE part_of IS NULL AND (started_at, action_id) < ($1::timestamptz, $2)
    ORDER BY started_at DESC, action_id DESC
    LIMIT $3
) page
ORDER BY page.started_at DESC, action_id DESC";

const DETAILS: &str = "
SELECT left(jsonb_pretty(details), $3)
FROM (
    SELECT action_id, details FROM operator_actions WHERE action_id = $1
    UNION ALL
    (SELECT action_id, details FROM operator_actions WHERE part_of = $1 ORDER BY action_id LIMIT $2 - 1)
) part
ORDER BY action_id";

/// The expression before `?|` is that of the index `operator_actions_subjects`. An action names what
/// it has touched in one of three ways: with a copy of each row, with a list of ids, or, if it is a
/// replay, only with its request.
///
/// `IN (SELECT …)` is a look-up in a hash table. With `= ANY`, each of an aggregate's thousands of
/// events would be compared with all the others.
const ACTIONS: &str = "
WITH ids AS (SELECT unnest($1::uuid[])), names AS (SELECT unnest($2::text[]))
SELECT operator, command, to_json(started_at) #>> '{}' AS at, touched.*
FROM operator_actions, LATERAL (
    SELECT event_id, event_type, consumer
    FROM jsonb_path_query(details, '$.* ? (exists(@.aggregate_id))') entry,
         jsonb_to_record(entry) AS (event_id uuid, event_type text, consumer text, aggregate_type text, aggregate_id text, headers jsonb)
    WHERE event_id IN (TABLE ids) OR aggregate_id IN (TABLE names) OR aggregate_type || '/' || aggregate_id IN (TABLE names)
       OR (headers ->> 'ce-aggregatetype') || '/' || aggregate_id IN (TABLE names)
    UNION ALL
    SELECT id::uuid, NULL, NULL
    FROM jsonb_array_elements_text(
        jsonb_path_query_array(details, CASE command WHEN 'replay' THEN '$.request.ids[*]' ELSE '$.event_ids[*]' END::jsonpath)
    ) id
    WHERE (id::uuid IN (TABLE ids)) IS TRUE
    UNION ALL
    SELECT NULL, details #>> '{request,type}', NULL WHERE command = 'replay' AND details #>> '{request,aggregate}' = ANY ($3)
) touched
WHERE command <> 'erase inbox' AND (
    jsonb_path_query_array(details, '$.*.aggregate_id')
    || jsonb_path_query_array(details, '$.*.event_id')
    || jsonb_path_query_array(details, '$.event_ids[*]')
    || CASE command WHEN 'replay' THEN jsonb_path_query_array(details, '$.request.*[*]') ELSE '[]' END
) ?| ($3::text[] || $1::text[])
ORDER BY started_at";

const ADD_PART: &str = "
INSERT INTO operator_actions (action_id, operator, command, details, part_of, ended_at)
VALUES ($1, $2, $3, $4::jsonb || coalesce($5::jsonb, '{}'), $6, CASE WHEN $6::uuid IS NOT NULL THEN now() END)";

const COUNT: &str = "
UPDATE operator_actions
SET event_count = event_count + $2
WHERE action_id = $1";

const RECORD: &str = "
INSERT INTO operator_actions (action_id, operator, command, event_count, details, ended_at)
VALUES ($1, $2, $3, $4, $5, now())";

const BEGIN: &str = "
INSERT INTO operator_actions (action_id, operator, command, details)
VALUES ($1, $2, $3, $4)";

const ADVANCE: &str = "
UPDATE operator_actions
SET event_count = event_count + $2,
    details = details || $3
WHERE action_id = $1";

const END: &str = "
UPDATE operator_actions
SET ended_at = now()
WHERE action_id = $1";
