//! Optional SQL functions through which a service describes its domain to `outboxctl`, which
//! otherwise knows only the library's tables. Create them in a migration. The last part of
//! `payment-service/schema.sql` has an example of each, and a generated service that publishes
//! events already has the first.
//!
//! | Function | Returns a table of |
//! |---|---|
//! | `outboxctl_aggregates()` | `table_name text, aggregate_type text, each_event_once boolean, unique_column text` |
//! | `outboxctl_problems()` | `problem text` |
//! | `outboxctl_required_timeouts()` | `event_type text` |
//! | `outboxctl_timeline(uuid[])` | `event_id uuid, at timestamptz, actor text, description text` |
//!
//! - `outboxctl_aggregates()` names the tables or views that `outboxctl audit` compares with the
//!   outbox. `AggregateTable` below says what they need, and what the last two columns mean.
//! - `outboxctl_problems()` returns a row for each problem that needs an operator, such as a refund
//!   that has failed. `outboxctl status` shows each row, and exits with 1 if there is any.
//! - `outboxctl_required_timeouts()` names the types of timeout that no operator may cancel or
//!   discard, such as the only one that follows up on a refund.
//! - `outboxctl_timeline(uuid[])` receives the ids of some events, and returns further steps for
//!   their timeline, such as a gateway's answer to a charge. A discard warns of them.

use outbox_core::internal::shared::Timestamp;
use sqlx::{FromRow, PgPool};
use time::OffsetDateTime;
use uuid::Uuid;

use super::operator::Operator;

/// A business table that `audit` compares with the outbox, such as `orders`. It must have one row
/// for each aggregate, and the columns `id`, `version`, `created_at` and `updated_at`.
#[derive(Debug, FromRow)]
pub(crate) struct AggregateTable {
    /// The table, as a quoted identifier.
    pub(crate) table: String,
    pub(crate) aggregate_type: String,
    /// True if an aggregate has each type of event at most once, so that a second `OrderPaid` of
    /// order 42 is a double effect.
    pub(crate) each_event_once: bool,
    /// A column in which no value may occur twice, as a quoted identifier. For example, two
    /// payments with the same `order_id` are a double effect.
    pub(crate) unique_column: Option<String>,
}

/// What a third party did for an event.
#[derive(Debug, FromRow)]
#[allow(missing_docs)]
pub struct ExternalStep {
    pub event_id: Uuid,
    #[sqlx(try_from = "Timestamp")]
    pub at: OffsetDateTime,
    pub actor: String,
    pub description: String,
}

/// The tables that `audit` compares with the outbox.
pub(crate) async fn aggregate_tables(db: &PgPool) -> sqlx::Result<Vec<AggregateTable>> {
    if !is_defined(db, "outboxctl_aggregates").await? {
        return Ok(Vec::new());
    }
    let query = "
        SELECT quote_ident(table_name) AS table, aggregate_type, each_event_once, quote_ident(unique_column) AS unique_column
        FROM outboxctl_aggregates()";
    sqlx::query_as(query).fetch_all(db).await
}

/// Returns the problems that the service finds in its own data, one line each, for `status`.
pub(crate) async fn problems(db: &PgPool) -> sqlx::Result<Vec<String>> {
    if !is_defined(db, "outboxctl_problems").await? {
        return Ok(Vec::new());
    }
    sqlx::query_scalar("SELECT problem FROM outboxctl_problems()")
        .fetch_all(db)
        .await
}

/// Returns the types of timeout that no operator may cancel or discard.
pub async fn required_timeouts(operator: &Operator) -> sqlx::Result<Vec<String>> {
    if !is_defined(&operator.db, "outboxctl_required_timeouts").await? {
        return Ok(Vec::new());
    }
    sqlx::query_scalar("SELECT event_type FROM outboxctl_required_timeouts()")
        .fetch_all(&operator.db)
        .await
}

/// Returns what third parties, such as a payment provider, did for these events. The list is empty
/// if the service does not define `outboxctl_timeline`.
pub async fn external_steps(
    operator: &Operator,
    events: &[Uuid],
) -> sqlx::Result<Vec<ExternalStep>> {
    let db = &operator.db;
    if !is_defined(db, "outboxctl_timeline").await? {
        return Ok(Vec::new());
    }
    sqlx::query_as("SELECT * FROM outboxctl_timeline($1)")
        .bind(events)
        .fetch_all(db)
        .await
}

async fn is_defined(db: &PgPool, function: &str) -> sqlx::Result<bool> {
    sqlx::query_scalar("SELECT to_regproc($1) IS NOT NULL")
        .bind(function)
        .fetch_one(db)
        .await
}
