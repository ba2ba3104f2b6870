//! The leases of a parked loop on the events that it has in flight. You can read the main path
//! without this module.
//!
//! A lease keeps other instances from claiming an event, and from repeating the event's external
//! call. If this process dies, the lease ends and the event is due again. A call may take longer
//! than a lease, so two rules apply:
//!
//! - Leases are renewed early, and independently of the polls. With the default lease of eight
//!   seconds, each renewal comes within two seconds, so the database can stall for six.
//! - An event whose lease was not renewed in time starts no call: see [`is_overdue`].

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use sqlx::PgPool;
use tokio::time::{MissedTickBehavior, interval};
use uuid::Uuid;

use super::store;
use crate::db::lease::Lease;
use crate::db::with_timeout;
use crate::telemetry::error_chain;
use crate::util::sync::lock;

const RENEWALS_PER_LEASE: u32 = 8;

pub struct ParkedLeases {
    /// The `lease_id` of every event that this loop claims.
    pub id: Uuid,
    pub duration: Duration,
    by_event: Mutex<HashMap<Uuid, Arc<Lease>>>,
}

impl ParkedLeases {
    pub fn new(duration: Duration) -> Self {
        Self {
            id: Uuid::now_v7(),
            duration,
            by_event: Mutex::default(),
        }
    }

    /// Starts to renew the lease on an event whose claim was sent at `claimed_at`.
    pub fn hold(&self, event_id: Uuid, claimed_at: Instant) -> Arc<Lease> {
        let lease = Arc::new(Lease::starting_at(claimed_at, self.duration));
        lock(&self.by_event).insert(event_id, Arc::clone(&lease));
        lease
    }

    /// Stops renewing the lease on an event that is no longer in flight.
    pub fn forget(&self, event_id: Uuid) {
        lock(&self.by_event).remove(&event_id);
    }

    /// Renews the leases until this future is dropped.
    pub async fn keep(&self, db: &PgPool, consumer: &str) -> ! {
        let period = (self.duration / RENEWALS_PER_LEASE).max(Duration::from_millis(1));
        // After a slow or failed renewal the next one starts at once, because little time is left.
        let mut ticks = interval(period);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            if let Err(error) = self.renew(db, consumer, period / 2).await {
                tracing::debug!(
                    error = error_chain(&error),
                    "the parked loop could not renew its leases, and tries again"
                );
            }
        }
    }

    /// Renews the leases that were taken or last renewed at least `min_age` ago. Most events are
    /// done sooner, and so cost no statement.
    async fn renew(&self, db: &PgPool, consumer: &str, min_age: Duration) -> sqlx::Result<()> {
        let mut due = lock(&self.by_event).clone();
        due.retain(|_, lease| lease.remaining() <= self.duration.saturating_sub(min_age));
        if due.is_empty() {
            return Ok(());
        }
        let event_ids: Vec<Uuid> = due.keys().copied().collect();
        let sent_at = Instant::now();
        let renew = store::renew(db, consumer, self.id, self.duration, &event_ids);
        // The renewal may have got a dead connection. This timeout leaves time to try another
        // connection before the lease ends.
        let renewed = with_timeout(self.duration / 3, renew).await?;
        for lease in renewed.iter().filter_map(|event_id| due.get(event_id)) {
            lease.renewed(sent_at);
        }
        Ok(())
    }
}

/// Returns true if half of the lease has passed without a renewal. The database is then stalled, or
/// another instance has claimed the event, so a call that started now would probably be repeated.
pub fn is_overdue(lease: &Lease) -> bool {
    lease.remaining() < lease.duration / 2
}
