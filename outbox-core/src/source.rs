//! What the service of a database publishes and consumes, for other programs such as `outbox-relay` and `outboxctl`.

use sqlx::PgPool;

use crate::consumer::{Handlers, Subscription};
use crate::database::column;
use crate::event::StreamSpec;

/// Records the stream of the outbox. The first service to do so owns the outbox, and [`preflight`](crate::preflight) refuses others.
pub async fn write_source(db: &PgPool, stream: &StreamSpec) -> sqlx::Result<()> {
    sqlx::query(WRITE_SOURCE).bind(&stream.name).bind(&stream.subject_prefix).bind(&stream.source).execute(db).await?;
    Ok(())
}

/// The row of another service stays.
const WRITE_SOURCE: &str = "
INSERT INTO outbox_source (stream, subject_prefix, source) VALUES ($1, $2, $3)
ON CONFLICT (only_row) DO UPDATE
SET stream = excluded.stream, subject_prefix = excluded.subject_prefix
WHERE outbox_source.source = excluded.source";

/// Reads which stream the outbox in `db` belongs to; `None` until its service has started once.
pub async fn source(db: &PgPool) -> sqlx::Result<Option<StreamSpec>> {
    sqlx::query_as("SELECT stream, subject_prefix, source FROM outbox_source").fetch_optional(db).await
}

/// Replaces the recorded subscriptions.
pub(crate) async fn write_subscriptions(db: &PgPool, subscriptions: &[(Subscription, Handlers)]) -> sqlx::Result<()> {
    for (subscription, handlers) in subscriptions {
        let start_time = subscription.start_time(db).await?;
        sqlx::query(WRITE_SUBSCRIPTION)
            .bind(&subscription.durable)
            .bind(&subscription.stream.name)
            .bind(&subscription.filter)
            .bind(subscription.is_ordered)
            .bind(start_time)
            .bind(handlers.has_external_calls())
            .bind(&subscription.projection_tables)
            .execute(db)
            .await?;
    }
    sqlx::query("DELETE FROM inbox_subscriptions WHERE (consumer, stream) NOT IN (SELECT * FROM unnest($1::text[], $2::text[]))")
        .bind(column(subscriptions, |(subscription, _)| &subscription.durable))
        .bind(column(subscriptions, |(subscription, _)| &subscription.stream.name))
        .execute(db)
        .await
        .map(drop)
}

const WRITE_SUBSCRIPTION: &str = "
    INSERT INTO inbox_subscriptions VALUES ($1, $2, $3, $4, $5, $6, $7)
    ON CONFLICT (consumer, stream) DO UPDATE
    SET (filter, is_ordered, start_time, has_external_calls, projection_tables) = ($3, $4, $5, $6, $7)";

/// Reads what the service consumes: the names of its durable consumers, each with its stream.
pub(crate) async fn subscriptions(db: &PgPool) -> sqlx::Result<Vec<(String, String)>> {
    sqlx::query_as("SELECT consumer, stream FROM inbox_subscriptions ORDER BY consumer, stream").fetch_all(db).await
}
