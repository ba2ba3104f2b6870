//! Keeps the messages that only the subject filter of another release matches. This concerns only
//! unordered subscriptions, because an ordered one reads all subjects of its stream.
//!
//! Suppose that a release has widened the filter from `crm.eu.>` to `crm.>`, and is rolled back. A
//! message on `crm.us.created` must not be dropped, because the wider release will come back. Nor
//! may this release apply the message, because its filter says that it does not want it.
//!
//! That is the same case as an event without a handler, so a filter is treated as an event type with
//! the name `subject crm.>`. A release registers that name among its handlers, `event_types`
//! remembers it, such a message is parked under it, and `outboxctl ignore` retires it.

use sqlx::PgPool;

use super::event_types::KnownType;
use crate::consumer::subscription::Subscription;
use crate::db::with_db_timeout;
use crate::nats::subject;

const PREFIX: &str = "subject ";

/// The version under which a filter is registered, and under which its messages are parked.
pub const VERSION: u32 = 1;

/// The name of `filter` as an event type.
pub fn type_of(filter: &str) -> String {
    format!("{PREFIX}{filter}")
}

/// The filter for which `event_type` stands, or `None` for the type of a real event.
pub fn filter_of(event_type: &str) -> Option<&str> {
    event_type.strip_prefix(PREFIX)
}

/// A filter that some release of the subscription has had.
#[derive(Debug, sqlx::FromRow)]
pub struct OtherFilter {
    pub filter: String,
    /// An operator has retired the filter.
    pub is_ignored: bool,
}

/// Returns the filter through which a message on `subject` has come, or `None` if this release's own
/// filter matches the subject.
pub async fn find(
    db: &PgPool,
    subscription: &Subscription,
    subject: &str,
) -> sqlx::Result<Option<OtherFilter>> {
    if subscription.is_ordered || subject::covers(&subscription.filter, subject) {
        return Ok(None);
    }
    let filters = Box::pin(with_db_timeout(load(db, &subscription.durable))).await?;
    Ok(filters
        .into_iter()
        .find(|other| subject::covers(&other.filter, subject)))
}

/// Returns true if this release must leave the messages that are parked under `filter`.
pub fn must_wait(subscription: &Subscription, filter: &str, known: KnownType) -> bool {
    !subject::covers(&subscription.filter, filter) && known.is_ignored != Some(true)
}

/// Returns the filter for a new durable consumer, which covers every filter that no operator has
/// retired. With only this release's filter, the broker would skip the messages of a wider release.
pub async fn widest(db: &PgPool, subscription: &Subscription) -> sqlx::Result<String> {
    let others = load(db, &subscription.durable).await?;
    let wanted = others.iter().filter(|other| !other.is_ignored);
    Ok(wanted.fold(subscription.filter.clone(), |filter, other| {
        subject::union(&filter, &other.filter)
    }))
}

/// Reads every filter that the subscription has had. Those of running releases come first, because
/// such a release takes a message at once, and retired filters come last.
pub async fn load(db: &PgPool, consumer: &str) -> sqlx::Result<Vec<OtherFilter>> {
    sqlx::query_as(LOAD)
        .bind(consumer)
        .bind(PREFIX)
        .fetch_all(db)
        .await
}

const LOAD: &str = "
    SELECT filter, is_ignored FROM (
        SELECT filter, false AS is_ignored, true AS is_running FROM inbox_subscriptions WHERE consumer = $1
        UNION ALL
        SELECT substr(event_type, length($2) + 1), is_ignored, false FROM inbox_event_types
        WHERE consumer = $1 AND starts_with(event_type, $2)
    ) filters
    ORDER BY is_running DESC, is_ignored, filter";
