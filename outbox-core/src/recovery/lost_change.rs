//! Decides whether a timeout must wait for a change that its aggregate has lost. Without that wait:
//!
//! 1. A restore loses the confirmation of reservation 42, which had cancelled the timeout.
//! 2. The service has no repairer, so the confirmation stays lost until an operator makes it again.
//! 3. The timeout is overdue, and its call releases the stock of a confirmed reservation.
//!
//! But if the timeout itself has made the lost change, only the timeout makes that change again, so
//! it would wait for ever. Lost changes come back in sequence order, so the first one decides.

use sqlx::{FromRow, PgPool};
use uuid::Uuid;

use crate::event::{AggregateId, CAUSED_BY_MESSAGE, Envelope};
use crate::outbox::derived;

/// The event of the first change that an aggregate lacks.
#[derive(FromRow)]
struct LostChange {
    event_id: Uuid,
    event_type: String,
    #[sqlx(flatten)]
    aggregate: AggregateId,
    aggregate_sequence: i64,
    /// [`CAUSED_BY_MESSAGE`] or the id of a timeout, or `None` if no handler has made the change.
    cause: Option<String>,
}

/// Returns true if the timeout's aggregate lacks a change that the timeout cannot make again.
pub(crate) async fn holds_back(db: &PgPool, timeout: &Envelope) -> sqlx::Result<bool> {
    // `timeout.aggregate.kind` is made up, as for every event of an unordered subscription.
    let lost: Option<LostChange> = sqlx::query_as(FIRST_LOST_CHANGE)
        .bind(timeout.attributes.get("aggregatetype"))
        .bind(&timeout.aggregate.key)
        .fetch_optional(db)
        .await?;
    match lost {
        Some(lost) => Ok(!lost.may_be_repeated_by(db, timeout).await?),
        None => Ok(false),
    }
}

impl LostChange {
    async fn may_be_repeated_by(&self, db: &PgPool, timeout: &Envelope) -> sqlx::Result<bool> {
        // A service derives its ids from the aggregate's key so that any of its handlers can repeat
        // an event: see `EventContext::with_id_seed`.
        let key = self.aggregate.key.parse();
        if key.is_ok_and(|key| self.is_derived_from(key)) {
            return Ok(true);
        }
        let Some(cause) = &self.cause else {
            return Ok(false);
        };
        // A timeout that goes back to a message passes that cause on to its events.
        if cause == CAUSED_BY_MESSAGE {
            let has_same_cause = timeout.attributes.get("outboxcause") == Some(cause);
            return Ok(has_same_cause && !self.belongs_to_another(db, timeout).await?);
        }
        match cause.parse::<Uuid>() {
            Ok(id) if id == timeout.id => Ok(true),
            // If that other timeout is lost too, this one may have scheduled it.
            Ok(id) => {
                sqlx::query_scalar(IS_NOT_SCHEDULED)
                    .bind(id)
                    .fetch_one(db)
                    .await
            }
            Err(_) => Ok(false),
        }
    }

    /// Returns true if a parked event other than `timeout` has made the change.
    async fn belongs_to_another(&self, db: &PgPool, timeout: &Envelope) -> sqlx::Result<bool> {
        let (first, last) = derived::derived_id_range(self.event_id);
        let parked: Vec<(Uuid, String)> = sqlx::query_as(PARKED_IN_RANGE)
            .bind(first)
            .bind(last)
            .fetch_all(db)
            .await?;
        Ok(parked.iter().any(|(id, consumer)| {
            *id != timeout.id && self.is_derived_from(derived::derive_id(*id, consumer))
        }))
    }

    fn is_derived_from(&self, seed: Uuid) -> bool {
        let sequence = self.aggregate_sequence;
        self.event_id == derived::event_id(seed, &self.event_type, &self.aggregate, sequence)
    }
}

const FIRST_LOST_CHANGE: &str = "
    SELECT event_id, event_type, aggregate_type, aggregate_id, aggregate_sequence, headers ->> 'outboxcause' AS cause
    FROM outbox_events JOIN recovered_events USING (event_id)
    WHERE (aggregate_type, aggregate_id) = ($1, $2) AND resolved_at IS NULL
    ORDER BY aggregate_sequence
    LIMIT 1";

const IS_NOT_SCHEDULED: &str = "SELECT NOT EXISTS (SELECT FROM inbox_timeouts WHERE event_id = $1)";

/// A derived id begins with the same time as the id of the consumed event.
const PARKED_IN_RANGE: &str =
    "SELECT event_id, consumer FROM parked_events WHERE event_id BETWEEN $1 AND $2";
