//! The SQL of `inbox_subscriptions`: what a service consumes, for programs that are not the service.

use sqlx::PgPool;

use super::durable::Subscription;
use crate::database::column;

/// Writes into the database what its service consumes. This replaces what an earlier release has written.
pub async fn write_subscriptions(db: &PgPool, subscriptions: &[&Subscription]) -> Result<(), sqlx::Error> {
    sqlx::query(WRITE_SUBSCRIPTIONS)
        .bind(column(subscriptions, |subscription| subscription.durable.as_str()))
        .bind(column(subscriptions, |subscription| subscription.stream.name.as_str()))
        .execute(db)
        .await?;
    Ok(())
}

const WRITE_SUBSCRIPTIONS: &str = "
WITH current AS (
    SELECT * FROM unnest($1::text[], $2::text[]) AS subscription (consumer, stream)
), ended AS (
    DELETE FROM inbox_subscriptions WHERE (consumer, stream) NOT IN (SELECT consumer, stream FROM current)
)
INSERT INTO inbox_subscriptions (consumer, stream)
SELECT consumer, stream FROM current
ON CONFLICT DO NOTHING";

/// Reads what the service consumes: the names of its durable consumers, each with its stream.
pub async fn subscriptions(db: &PgPool) -> Result<Vec<(String, String)>, sqlx::Error> {
    sqlx::query_as("SELECT consumer, stream FROM inbox_subscriptions ORDER BY consumer, stream").fetch_all(db).await
}
