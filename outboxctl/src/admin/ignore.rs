//! Lets a subscription skip the events of a type for which it has no handler.

use serde::Serialize;
use serde_json::json;

use super::action;
use super::error::OperatorError;
use super::inbox::ensure_subscription;
use super::operator::{DryRun, Operator};

/// What [`ignore`] has changed, or would change.
#[derive(Debug, Clone, Serialize)]
#[allow(missing_docs)]
pub struct IgnoredType {
    pub subscription: String,
    pub event_type: String,
    /// The parked events of this type.
    pub events: i64,
}

/// Makes the subscription skip each event of this type, including those that are parked already,
/// until a release registers a handler for the type.
///
/// Refuses if the service has no such subscription, if a registered release handles the type, or if
/// the name looks like a pattern.
pub async fn ignore(
    operator: &Operator,
    subscription: &str,
    event_type: &str,
    dry_run: DryRun,
) -> Result<IgnoredType, OperatorError> {
    ensure_subscription(operator, subscription).await?;
    let mut tx = operator.db.begin().await?;
    let (is_registered, is_handled, is_known, events): (bool, bool, bool, i64) =
        sqlx::query_as(STATE)
            .bind(subscription)
            .bind(event_type)
            .fetch_one(&mut *tx)
            .await?;
    if !is_registered {
        let reason = format!("no running release has the subscription {subscription}");
        return Err(OperatorError::Refused(reason));
    }
    if is_handled {
        return Err(OperatorError::Refused(format!(
            "a release of {subscription} handles {event_type}. If you have removed that handler, try again when \
             only the new release has run for a minute. To skip single events, use outboxctl parked discard"
        )));
    }
    // A type may be ignored before its first event, but such a name would only look as if it worked.
    if !is_known && events == 0 && event_type.contains(|c: char| c == '*' || c.is_whitespace()) {
        return Err(OperatorError::Refused(format!(
            "no event has the type {event_type:?}. Name one type as outboxctl status shows it, without its version"
        )));
    }
    let ignored = IgnoredType {
        subscription: subscription.to_owned(),
        event_type: event_type.to_owned(),
        events,
    };
    if dry_run == DryRun::No {
        let store = sqlx::query(IGNORE).bind(subscription).bind(event_type);
        store.execute(&mut *tx).await?;
        // `erase` takes a field `events` in these details for a list of stored messages.
        let details = json!({"subscription": subscription, "event_type": event_type});
        action::record(operator, &mut tx, "ignore", events as usize, details).await?;
    }
    tx.commit().await?;
    Ok(ignored)
}

const STATE: &str = r"
SELECT EXISTS (SELECT FROM inbox_subscriptions WHERE consumer = $1),
       EXISTS (
           SELECT FROM inbox_subscriptions, unnest(handlers) AS handler
           WHERE consumer = $1 AND regexp_replace(handler, ' v\d+$', '') = $2
       ),
       EXISTS (SELECT FROM inbox_event_types WHERE consumer = $1 AND event_type = $2),
       (SELECT count(*) FROM parked_events WHERE consumer = $1 AND event_type = $2)";

const IGNORE: &str = "
INSERT INTO inbox_event_types VALUES ($1, $2, true)
ON CONFLICT (consumer, event_type) DO UPDATE SET is_ignored = true";
