//! Refuses a subscription that looks renamed.
//!
//! The inbox has no rows for a new name, so after a rename every event in the stream would take effect
//! a second time. The library cannot tell a rename from a second program on the same database, so it
//! refuses both until the code has named the other subscription with [`Subscription::beside`].

use sqlx::{AssertSqlSafe, PgPool};

use crate::config::ensure;
use crate::consumer::subscription::Subscription;
use crate::db::preflight::SetupError;

/// Fails if one of a release's `subscriptions` is new, and this database has consumed its stream under
/// a name that the release does not mention. Call this before the release registers.
pub async fn check(db: &PgPool, subscriptions: &[&Subscription]) -> Result<(), SetupError> {
    for subscription in subscriptions {
        let Subscription {
            durable, stream, ..
        } = subscription;
        let query = sqlx::query_scalar(NAMES).bind(&stream.name);
        let names: Vec<String> = query.fetch_all(db).await?;
        if names.contains(durable) {
            continue;
        }
        let is_mentioned = |name: &&String| {
            subscription.beside.contains(name)
                || subscriptions.iter().any(|own| own.durable == **name)
        };
        let others: Vec<_> = names.iter().filter(|name| !is_mentioned(name)).collect();
        ensure(
            others.is_empty() || is_empty_projection(db, subscription).await?,
            &format!(
                "the subscription {durable} is new, but this database has consumed {} as {others:?}, so \
                 events could take effect a second time. If you have renamed the service or the \
                 subscription, give the subscription its old name. If you do want another subscription, \
                 add .beside(&{others:?}) to it",
                stream.name
            ),
        )?;
    }
    Ok(())
}

/// The names under which this database has consumed the stream $1. A registration is there from a
/// subscription's first start, and its checkpoints stay after the registration has expired.
const NAMES: &str = "
    SELECT consumer FROM inbox_subscriptions WHERE stream = $1
    UNION SELECT reader FROM stream_checkpoints WHERE stream = $1 AND reader <> ''
    ORDER BY 1";

/// A projection changes only its own tables, so it can repeat no effect if those are empty. A table
/// with row-level security never counts as empty, because its policy can hide every row from us.
async fn is_empty_projection(db: &PgPool, subscription: &Subscription) -> sqlx::Result<bool> {
    for table in &subscription.projection_tables {
        // The cast quotes the name, and fails if there is no such table.
        let quote = sqlx::query_scalar("SELECT $1::text::regclass::text").bind(table);
        let table: String = quote.fetch_one(db).await?;
        let sql = format!("SELECT row_security_active($1::text) OR EXISTS (SELECT FROM {table})");
        let may_have_rows = sqlx::query_scalar(AssertSqlSafe(sql)).bind(&table);
        if may_have_rows.fetch_one(db).await? {
            return Ok(false);
        }
    }
    Ok(!subscription.projection_tables.is_empty())
}
