//! Decides which messages of a stream belong to a subscription. The fetch loop acknowledges any
//! other message at once, and the inbox never sees that message.

use sqlx::PgPool;
use time::OffsetDateTime;

use super::releases::other_filters::{self, OtherFilter};
use super::subscription::Subscription;
use crate::db::with_db_timeout;
use crate::event::WireMessage;
use crate::nats::subject;

/// Selects messages by their subject and by the subscription's start position. A `MessageFilter`
/// caches what it has read from the database, so create a new one for each pull or scan.
pub(crate) struct MessageFilter<'a> {
    db: &'a PgPool,
    subscription: &'a Subscription,
    start_time: Option<OffsetDateTime>,
    /// The subject filters of all releases. They are read from the database only when a message does
    /// not match the filter of this release.
    others: Option<Vec<OtherFilter>>,
}

impl<'a> MessageFilter<'a> {
    pub fn new(
        db: &'a PgPool,
        subscription: &'a Subscription,
        start_time: Option<OffsetDateTime>,
    ) -> Self {
        Self {
            db,
            subscription,
            start_time,
            others: None,
        }
    }

    /// Returns true if the message belongs to the subscription. Otherwise the message may be
    /// acknowledged without a record in the inbox.
    ///
    /// A message also belongs to the subscription if only the filter of another release matches,
    /// because all releases share one durable consumer: see `other_filters`.
    pub async fn matches(&mut self, message: &WireMessage) -> sqlx::Result<bool> {
        // A replay or a republish puts an old event at the end of the stream. If the event was
        // appended before the subscription's start, the subscription still must not get it.
        if self
            .start_time
            .is_some_and(|start| message.is_copy_from_before(start))
        {
            return Ok(false);
        }
        if subject::covers(&self.subscription.filter, &message.subject) {
            return Ok(true);
        }
        if self.others.is_none() {
            let load = other_filters::load(self.db, &self.subscription.durable);
            self.others = Some(with_db_timeout(load).await?);
        }
        let mut others = self.others.iter().flatten();
        Ok(others
            .any(|other| !other.is_ignored && subject::covers(&other.filter, &message.subject)))
    }

    /// Returns the messages that match.
    pub async fn select(&mut self, messages: Vec<WireMessage>) -> sqlx::Result<Vec<WireMessage>> {
        let mut selected = Vec::new();
        for message in messages {
            if self.matches(&message).await? {
                selected.push(message);
            }
        }
        Ok(selected)
    }
}
