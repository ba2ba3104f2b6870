//! What a restore of the database means for the consumer's transaction.
//!
//! After a restore, the consumer applies events again whose first effects other services have
//! already seen. For example, `PaymentCaptured` comes a second time, although the stream still has
//! the `OrderPaid` that its handler appended the first time. The guard makes sure that the handler
//! repeats exactly that effect, and at the right moment. Whenever that is not possible, the event is
//! retried, and never becomes a dead letter.

use std::collections::HashMap;

use sqlx::{FromRow, PgConnection};
use uuid::Uuid;

use super::called_event::CalledEvent;
use super::inbox::RestoreSigns;
use crate::event::AggregateId;
use crate::handler::HandlerError;
use crate::outbox::{Transaction, derived};

/// Guards one transaction of the consumer.
pub(crate) struct RestoreGuard {
    /// The events that the handlers had published before the restore, by the id seed of each
    /// consumed event. Nearly always there are none.
    published: HashMap<Uuid, Vec<RecoveredEvent>>,
    may_lack_changes: bool,
}

/// An event that the reconciler has copied from the stream back into the outbox.
#[derive(FromRow)]
struct RecoveredEvent {
    event_id: Uuid,
    event_type: String,
    #[sqlx(flatten)]
    aggregate: AggregateId,
    aggregate_sequence: i64,
    /// The event's change is back, or an operator has given it up.
    is_resolved: bool,
    /// The aggregate's previous event, if the database still lacks the change of that event.
    lost_predecessor: Option<Uuid>,
}

impl RestoreGuard {
    /// Finds out what the handlers of `events` had published. Call this before the handlers run.
    pub async fn check(
        tx: &mut PgConnection,
        signs: &RestoreSigns,
        events: &[&CalledEvent],
    ) -> Result<Self, HandlerError> {
        ensure_same_epoch(events, &signs.database_epoch)?;
        let mut published = HashMap::new();
        if signs.follows_restore {
            for seed in events.iter().filter_map(|event| id_seed(event)) {
                let recovered = find_published(tx, seed).await?;
                ensure_predecessors_are_back(&recovered)?;
                if !recovered.is_empty() {
                    published.insert(seed, recovered);
                }
            }
        }
        Ok(Self {
            published,
            may_lack_changes: signs.may_lack_changes,
        })
    }

    /// Leaves out each event whose changes are already back, usually because an operator has made
    /// them by hand. The event's handler would make those changes a second time.
    pub fn still_to_apply<'a>(&self, mut events: Vec<&'a CalledEvent>) -> Vec<&'a CalledEvent> {
        events.retain(|event| {
            let published = id_seed(event).and_then(|seed| self.published.get(&seed));
            published.is_none_or(|published| !published.iter().any(|event| event.is_resolved))
        });
        events
    }

    /// Checks the `result` of the handlers, and returns the result on which the consumer should act.
    pub fn verify(
        &self,
        tx: &Transaction,
        result: Result<(), HandlerError>,
    ) -> Result<(), HandlerError> {
        match result {
            Ok(()) if !self.is_repeated_in(tx) => Err(diverged()),
            Err(HandlerError::Reject(_) | HandlerError::Retry(_)) if !self.published.is_empty() => {
                Err(diverged())
            }
            // The handler may have rejected the event only because a lost row is not back yet.
            Err(HandlerError::Reject(reason)) if self.may_lack_changes => {
                let reason =
                    format!("{reason}; the database may lack changes, so the event is retried");
                Err(HandlerError::Unavailable(reason.into()))
            }
            result => result,
        }
    }

    /// Returns false if a handler has appended new events in place of those that it had published.
    /// Additional events are fine, because the relay may have published only a part before the
    /// restore.
    fn is_repeated_in(&self, tx: &Transaction) -> bool {
        self.published.iter().all(|(seed, published)| {
            let appended = tx
                .events
                .iter()
                .filter(|event| event.id_seed == Some(*seed));
            let ids: Vec<Uuid> = appended.map(|event| event.id).collect();
            ids.is_empty() || published.iter().all(|event| ids.contains(&event.event_id))
        })
    }
}

fn id_seed(event: &CalledEvent) -> Option<Uuid> {
    event.in_flight.event.context.id_seed
}

/// Fails if the database may have been restored since one of the calls. Without this check:
///
/// 1. A handler commits a row that says "refund order 42", and calls its payment provider.
/// 2. An operator restores a backup from before that row.
/// 3. The provider has not completed the refund, and the event commits in the restored database.
/// 4. No row says that the money must go back, so nothing asks the provider again.
fn ensure_same_epoch(events: &[&CalledEvent], current_epoch: &str) -> Result<(), HandlerError> {
    let mut epochs = events
        .iter()
        .filter_map(|event| event.epoch_of_call.as_deref());
    if epochs.all(|epoch| epoch == current_epoch) {
        return Ok(());
    }
    Err(HandlerError::Unavailable(
        "the database has restarted or was restored between the call and its commit".into(),
    ))
}

/// Fails if a lost change that came before the handler's own is not back yet. Without this check:
///
/// 1. A restore loses a client's cancellation of order 42, and the `OrderRefunded` that followed.
/// 2. The handler of the refund runs again, finds an order that is not cancelled, and does nothing.
/// 3. The repairer brings the cancellation back, but nothing ever repeats the refund.
fn ensure_predecessors_are_back(published: &[RecoveredEvent]) -> Result<(), HandlerError> {
    let is_own = |id| published.iter().any(|event| event.event_id == id);
    if published
        .iter()
        .all(|event| event.lost_predecessor.is_none_or(is_own))
    {
        return Ok(());
    }
    Err(HandlerError::Unavailable(
        "the event took effect before a restore, and waits for an earlier lost change: see outboxctl incidents list".into(),
    ))
}

fn diverged() -> HandlerError {
    HandlerError::Unavailable("the event took effect before a restore, and its handler cannot repeat that effect: see outboxctl incidents list".into())
}

/// Returns the recovered events whose ids are derived from `seed`.
async fn find_published(tx: &mut PgConnection, seed: Uuid) -> sqlx::Result<Vec<RecoveredEvent>> {
    let (first, last) = derived::derived_id_range(seed);
    let mut found: Vec<RecoveredEvent> = sqlx::query_as(RECOVERED_IN_RANGE)
        .bind(first)
        .bind(last)
        .fetch_all(tx)
        .await?;
    // The range also has the ids of other events from the same millisecond.
    found.retain(|event| {
        let RecoveredEvent {
            event_type,
            aggregate,
            aggregate_sequence,
            ..
        } = event;
        event.event_id == derived::event_id(seed, event_type, aggregate, *aggregate_sequence)
    });
    Ok(found)
}

/// Lost changes come back in sequence order, so it is enough to look at the direct predecessor.
const RECOVERED_IN_RANGE: &str = "
    SELECT event_id, event_type, aggregate_type, aggregate_id, aggregate_sequence, resolved_at IS NOT NULL AS is_resolved,
           (SELECT previous.event_id
            FROM outbox_event_at(event.aggregate_type, event.aggregate_id, event.aggregate_sequence - 1) AS previous
            JOIN recovered_events lost ON lost.event_id = previous.event_id AND lost.resolved_at IS NULL) AS lost_predecessor
    FROM recovered_events JOIN outbox_events event USING (event_id)
    WHERE event_id BETWEEN $1 AND $2";
