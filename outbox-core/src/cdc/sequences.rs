//! Decides which events from the WAL may be published now. The WAL has an aggregate's events in
//! order, but that alone does not keep them in order in the stream:
//!
//! 1. The publish of event 1 of order 42 fails, and the follower leaves the event to polling.
//! 2. The WAL reports event 2, and the follower publishes it.
//! 3. Polling publishes event 1, which is now behind event 2.
//!
//! So the follower publishes an event only if all earlier events of its aggregate are published. It
//! usually knows that from its own acks, and asks the database otherwise.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use sqlx::PgPool;
use tokio::time::sleep;
use uuid::Uuid;

use super::timeout::with_follower_timeout;
use crate::db::begin_indexed;
use crate::event::AggregateId;
use crate::relay::outbox_row::OutboxRow;
use crate::relay::store::ClaimedEvent;

/// The tracker is cleared when it has this many aggregates, to bound its memory. That is safe,
/// because an unknown aggregate is looked up in the database.
const MAX_AGGREGATES: usize = 100_000;

/// How long to wait for the end of a commit that the WAL already contains.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(1);

/// Remembers the last sequence of each aggregate for which the follower has received an ack.
#[derive(Debug, Default)]
pub(crate) struct SequenceTracker(HashMap<AggregateId, i64>);

impl SequenceTracker {
    /// Returns, for each aggregate, the events that may be published one after the other. It leaves
    /// out an event if an earlier one of its aggregate may be unpublished.
    ///
    /// With `is_synchronous`, it also leaves out an event whose commit still waits for a standby,
    /// because a failover would undo that commit.
    pub async fn publishable(
        &self,
        db: &PgPool,
        events: Vec<OutboxRow>,
        is_synchronous: bool,
    ) -> Result<Vec<Vec<ClaimedEvent>>, sqlx::Error> {
        let is_ready = |run: &Vec<ClaimedEvent>| !is_synchronous && self.is_next(&run[0].event);
        let (mut ready, unverified): (Vec<_>, Vec<_>) =
            runs(events).into_iter().partition(is_ready);
        if unverified.is_empty() {
            return Ok(ready);
        }
        let ids: Vec<Uuid> = unverified
            .iter()
            .flatten()
            .map(|claimed| claimed.event.id)
            .collect();
        let committed = find_committed(db, &ids).await?;
        for run in unverified {
            let first = &run[0].event;
            if committed
                .get(&first.id)
                .is_some_and(|is_next| *is_next || self.is_next(first))
            {
                ready.push(
                    run.into_iter()
                        .take_while(|claimed| committed.contains_key(&claimed.event.id))
                        .collect(),
                );
            }
        }
        Ok(ready)
    }

    fn is_next(&self, event: &OutboxRow) -> bool {
        event.sequence == 1 || self.0.get(&event.aggregate) == Some(&(event.sequence - 1))
    }

    /// Records that the stream has `event`, and therefore every earlier event of its aggregate.
    pub fn record(&mut self, event: &OutboxRow) {
        if self.0.len() >= MAX_AGGREGATES {
            self.0.clear();
        }
        self.0.insert(event.aggregate.clone(), event.sequence);
    }

    pub fn clear(&mut self) {
        self.0.clear();
    }
}

/// Groups events into *runs*, which are consecutive events of one aggregate. For example, events 1,
/// 2 and 4 of order 42 make two runs: 1 and 2, and 4 alone.
fn runs(mut events: Vec<OutboxRow>) -> Vec<Vec<ClaimedEvent>> {
    events.sort_by(|a, b| (&a.aggregate, a.sequence).cmp(&(&b.aggregate, b.sequence)));
    let mut runs: Vec<Vec<ClaimedEvent>> = Vec::new();
    for event in events {
        let is_before = |last: &ClaimedEvent| {
            last.event.aggregate == event.aggregate && last.event.sequence + 1 == event.sequence
        };
        match runs.last_mut() {
            Some(run) if run.last().is_some_and(is_before) => run.push(unclaimed(event)),
            _ => runs.push(vec![unclaimed(event)]),
        }
    }
    runs
}

fn unclaimed(event: OutboxRow) -> ClaimedEvent {
    ClaimedEvent {
        event,
        attempts: 0,
        retries: 0,
        republished: 0,
    }
}

/// Returns those of `ids` whose commit is complete, each with `true` if all earlier events of its
/// aggregate are published.
///
/// PostgreSQL may send us a commit before other sessions can see it, above all while the commit
/// waits for a synchronous standby. So we repeat the query until it finds every event, or until
/// `COMMIT_TIMEOUT` has passed.
async fn find_committed(db: &PgPool, ids: &[Uuid]) -> Result<HashMap<Uuid, bool>, sqlx::Error> {
    let started_at = Instant::now();
    let mut pause = Duration::from_millis(1);
    loop {
        let found = with_follower_timeout(look_up(db, ids)).await?;
        if found.len() == ids.len() || started_at.elapsed() > COMMIT_TIMEOUT {
            return Ok(found.into_iter().collect());
        }
        sleep(pause).await;
        pause *= 2;
    }
}

async fn look_up(db: &PgPool, ids: &[Uuid]) -> sqlx::Result<Vec<(Uuid, bool)>> {
    let mut tx = begin_indexed(db).await?;
    let found = sqlx::query_as(FIND_COMMITTED)
        .bind(ids)
        .fetch_all(&mut *tx)
        .await?;
    tx.commit().await?;
    Ok(found)
}

/// Returns a row only for an event that the statement can see. Otherwise "no earlier event is
/// unpublished" could just mean that the earlier event is not visible yet either. An aggregate's
/// events commit in order, so a statement that sees event 2 also sees event 1.
const FIND_COMMITTED: &str = "
SELECT event_id, NOT EXISTS (
    SELECT FROM outbox_deliveries earlier
    WHERE earlier.published_at IS NULL
      AND earlier.aggregate_type = delivery.aggregate_type
      AND earlier.aggregate_id = delivery.aggregate_id
      AND earlier.aggregate_sequence < delivery.aggregate_sequence
)
FROM outbox_deliveries delivery
WHERE event_id = ANY ($1)";
