//! Decides what becomes of an event for which this release has no handler.
//!
//! To skip an event is final, because the inbox then counts its sequence and goes on with the next
//! event. So an event is skipped only if the code or an operator has said so. Any other event waits
//! in `parked_events` for a release with a handler, and `unhandled` reports it.
//!
//! The code's word alone is not enough:
//!
//! 1. Release 1 ignores `OrderPaid`, and release 2 adds a handler for it.
//! 2. The team rolls back to release 1 for an hour.
//! 3. Release 1 skips every `OrderPaid` of that hour.
//!
//! So the table `inbox_event_types` remembers each type that any release has handled. Only
//! `outboxctl ignore` lets the subscription skip such a type again.

use sqlx::{FromRow, PgPool};

use crate::consumer::handlers::Handlers;

/// What the database knows about one type and version of event in one subscription.
#[derive(Debug, Clone, Copy, FromRow)]
pub struct KnownType {
    /// Some running release has a handler for the type and version.
    pub has_handler: bool,
    /// True if an operator has said to ignore the type, and false if a release has handled the type
    /// since. `None` if neither has ever happened.
    pub is_ignored: Option<bool>,
}

/// Returns true if the event must wait for another release. Otherwise this release handles the
/// event if it has a handler, and skips the event if it has none.
///
/// New events, aggregate batches and the parked loop must all ask here. If they disagreed, the loop
/// would claim an event only to park it again, without end.
pub fn must_wait(handlers: &Handlers, event_type: &str, version: u32, known: KnownType) -> bool {
    if handlers.find_version(event_type, version).is_some() {
        return false;
    }
    if handlers.has_type(event_type) || known.has_handler {
        return true;
    }
    match known.is_ignored {
        Some(is_ignored) => !is_ignored,
        None => !handlers.ignores(event_type) && !is_gap_filler(event_type),
    }
}

/// An operator fills a gap in an aggregate's sequences with a type such as `SkippedSequence2`: see
/// `InboxEventsMissing` in the runbook. No subscription should have to list such a type.
fn is_gap_filler(event_type: &str) -> bool {
    let sequence = event_type.strip_prefix("SkippedSequence");
    sequence.is_some_and(|digits| digits.bytes().all(|byte| byte.is_ascii_digit()))
}

/// Remembers the types that the registered releases of these subscriptions handle. A handler also
/// overrides an operator's earlier `outboxctl ignore`.
pub async fn remember(db: &PgPool, consumers: &[&str]) -> sqlx::Result<()> {
    sqlx::query(REMEMBER).bind(consumers).execute(db).await?;
    Ok(())
}

/// Every heartbeat runs this statement, so that a row which a restore has lost comes back. `EXCEPT`
/// keeps it from writing or locking anything while nothing has changed, and the order keeps two
/// instances from deadlocking.
const REMEMBER: &str = r"
    INSERT INTO inbox_event_types (consumer, event_type)
    SELECT consumer, regexp_replace(handler, ' v\d+$', '')
    FROM inbox_subscriptions, unnest(handlers) AS handler
    WHERE consumer = ANY ($1)
    EXCEPT SELECT consumer, event_type FROM inbox_event_types WHERE NOT is_ignored
    ORDER BY 1, 2
    ON CONFLICT (consumer, event_type) DO UPDATE SET is_ignored = false";
