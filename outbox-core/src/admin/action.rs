//! Records in the audit log, `operator_actions`, who has changed what.
//!
//! A command that fits into one transaction calls `record`. A command with many steps, such as a
//! replay, calls `begin`, `advance` and `end`.

use serde::Serialize;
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
    /// What was requested, and what it changed.
    pub details: Value,
}

/// An action with many steps. It is recorded before the first step, so that it leaves a trace even
/// if the process is killed halfway.
#[derive(Debug)]
pub(crate) struct Action<'a> {
    db: &'a PgPool,
    pub(crate) id: Uuid,
}

/// The last `limit` actions, newest first.
pub async fn actions(
    operator: &Operator,
    limit: i64,
) -> Result<Vec<RecordedAction>, OperatorError> {
    Ok(sqlx::query_as(NEWEST)
        .bind(limit)
        .fetch_all(&operator.db)
        .await?)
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

const NEWEST: &str = "
SELECT action_id, operator, command, event_count AS count,
       to_json(started_at) #>> '{}' AS started_at,
       to_json(ended_at) #>> '{}' AS ended_at,
       details
FROM operator_actions
ORDER BY started_at DESC
LIMIT $1";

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
