//! Which messages of a stream belong to a subscription.

use sqlx::PgPool;
use time::OffsetDateTime;

use super::subscription::Subscription;
use crate::db::with_db_timeout;
use crate::event::WireMessage;
use crate::nats::subject;

/// Selects messages by subject and start position. It caches what it has read, so use one for a
/// single pull or scan.
pub(crate) struct MessageFilter<'a> {
    db: &'a PgPool,
    subscription: &'a Subscription,
    start_time: Option<OffsetDateTime>,
    /// The subject filters of all running releases. Read only if a message is outside that of this
    /// release.
    registered: Option<Vec<String>>,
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
            registered: None,
        }
    }

    /// Returns false if the message may be acknowledged without a trace.
    ///
    /// All instances share one durable consumer. If a new release has a wider filter, the broker
    /// sends its additional messages to old instances too, and they must not drop them.
    pub async fn matches(&mut self, message: &WireMessage) -> sqlx::Result<bool> {
        // An event from before the start that was replayed or republished since.
        if self
            .start_time
            .is_some_and(|start| message.is_copy_from_before(start))
        {
            return Ok(false);
        }
        if subject::covers(&self.subscription.filter, &message.subject) {
            return Ok(true);
        }
        if self.registered.is_none() {
            let filters =
                sqlx::query_scalar("SELECT filter FROM inbox_subscriptions WHERE consumer = $1")
                    .bind(&self.subscription.durable)
                    .fetch_all(self.db);
            self.registered = Some(with_db_timeout(filters).await?);
        }
        Ok(self
            .registered
            .iter()
            .flatten()
            .any(|filter| subject::covers(filter, &message.subject)))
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
