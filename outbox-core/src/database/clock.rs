//! The database's clock may step by hours: after a failover, a restore, or a move of its machine. Events that
//! wait for a time of the old clock are then due at once.

use std::time::{Duration, Instant};

use sqlx::{FromRow, PgPool};

use super::with_second_try;

/// Smaller steps only shorten or lengthen a wait a little.
const TOLERATED_SECONDS: f64 = 5.0;

/// Watches the clock of one database.
#[derive(Debug)]
pub struct DatabaseClock {
    db: PgPool,
    last: Option<Look>,
}

/// The clock was read between these two moments.
#[derive(Debug, Clone, Copy)]
struct Look {
    asked: Instant,
    answered: Instant,
    reading: Reading,
}

#[derive(Debug, Clone, Copy, FromRow)]
struct Reading {
    now: f64,
    /// How far the newest time that outbox and inbox have recorded lies ahead of the clock. Only a clock that was set
    /// back leaves such a time.
    ahead: f64,
}

impl DatabaseClock {
    /// The clock of the database that `db` leads to, with the tables of [`crate::migrations`].
    pub fn new(db: PgPool) -> Self {
        Self { db, last: None }
    }

    /// Checks whether the clock has jumped since the last call; the first call checks for recorded times in the future.
    /// If the clock was set back, makes the events due that wait for a time of the old clock. Returns the jump in
    /// seconds, negative if the clock was set back.
    pub async fn look(&mut self) -> Result<Option<f64>, sqlx::Error> {
        let asked = Instant::now();
        let reading: Reading = with_second_try(|| sqlx::query_as(READ).fetch_one(&self.db)).await?;
        let look = Look { asked, answered: Instant::now(), reading };
        let step = self.last.map_or(-reading.ahead, |last| {
            step(last.reading, reading, [look.asked - last.answered, look.answered - last.asked])
        });
        if step < -TOLERATED_SECONDS {
            with_second_try(|| sqlx::query(FORGET_OLD_CLOCK).execute(&self.db)).await?;
        }
        self.last = Some(look);
        Ok(Some(step).filter(|step| step.abs() > TOLERATED_SECONDS))
    }
}

/// How many seconds the clock has jumped between two readings. There are two signs: the clock moved by another time
/// than this process measured, or recorded times are now in the future. `elapsed` is the shortest and the longest time
/// that can have passed.
fn step(last: Reading, reading: Reading, elapsed: [Duration; 2]) -> f64 {
    let [shortest, longest] = elapsed.map(|elapsed| elapsed.as_secs_f64());
    let advanced = reading.now - last.now;
    let step = advanced - advanced.clamp(shortest, longest);
    let newly_ahead = reading.ahead - (last.ahead - shortest).max(0.0);
    if newly_ahead > TOLERATED_SECONDS { step.min(-newly_ahead) } else { step }
}

/// Each maximum is at the end of an index.
const READ: &str = "
SELECT extract(epoch FROM clock_timestamp())::float8 AS now,
       coalesce(greatest(0, extract(epoch FROM greatest(
           (SELECT max(created_at) FROM outbox_deliveries WHERE published_at IS NULL),
           (SELECT max(published_at) FROM outbox_deliveries WHERE published_at IS NOT NULL),
           (SELECT max(processed_at) FROM processed_events)
       ) - clock_timestamp())), 0)::float8 AS ahead";

/// This also ends leases and waits of the new clock, which is harmless: a lease that ends early costs a second publish.
/// Locks the rows in the order of their ids, as every statement on many of them does.
const FORGET_OLD_CLOCK: &str = "
WITH late_deliveries AS (
    SELECT event_id FROM outbox_deliveries
    WHERE published_at IS NULL AND failed_at IS NULL AND (next_attempt_at > now() OR lock_until > now())
    ORDER BY event_id
    FOR UPDATE
), late_parked AS (
    SELECT consumer, event_id FROM parked_events
    WHERE next_attempt_at > now() OR parked_at > now()
    ORDER BY consumer, event_id
    FOR UPDATE
), deliveries AS (
    UPDATE outbox_deliveries delivery
    SET next_attempt_at = least(next_attempt_at, now()),
        lock_until = CASE WHEN lock_until > now() THEN now() ELSE lock_until END
    FROM late_deliveries late
    WHERE delivery.event_id = late.event_id
)
UPDATE parked_events parked
SET next_attempt_at = least(next_attempt_at, now()), parked_at = least(parked_at, now())
FROM late_parked late
WHERE parked.consumer = late.consumer AND parked.event_id = late.event_id";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_step_is_found_by_the_clocks_pace_and_by_recorded_times() {
        let second = [Duration::from_secs(1); 2];
        let at = |now, ahead| Reading { now, ahead };
        assert_eq!(step(at(100.0, 0.0), at(101.0, 0.0), second), 0.0);
        assert_eq!(step(at(100.0, 0.0), at(3701.0, 0.0), second), 3600.0);
        assert_eq!(step(at(9000.0, 0.0), at(5401.0, 0.0), second), -3600.0);
        assert_eq!(step(at(100.0, 0.0), at(101.0, 3600.0), second), -3600.0);
        assert_eq!(step(at(100.0, 3600.0), at(101.0, 3599.0), second), 0.0, "an old step is no news");
        let slow = [Duration::from_secs(1), Duration::from_secs(21)];
        assert_eq!(step(at(100.0, 0.0), at(121.0, 0.0), slow), 0.0, "a slow answer is no step");
    }
}
