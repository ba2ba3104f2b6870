//! Tells the operator when the database's clock steps.

use std::time::Duration;

use sqlx::PgPool;

use outbox_core::Health;
use outbox_core::tools::DatabaseClock;

use crate::measure;

/// How often the process looks at the clock: a lease or a wait of an old clock lasts this long at most.
const PERIOD: Duration = Duration::from_secs(5);

/// Watches the clock of the database. Logs and counts each step.
pub async fn watch_clock(db: PgPool, health: Health) {
    metrics::counter!(measure::CLOCK_STEPS).increment(0);
    let mut clock = DatabaseClock::new(db);
    loop {
        let looked = clock.look().await;
        health.report("clock of the database", &looked);
        if let Ok(Some(step_seconds)) = looked {
            metrics::counter!(measure::CLOCK_STEPS).increment(1);
            tracing::warn!(step_seconds, "the clock of the database stepped; what waits for the old time is due now");
        }
        tokio::time::sleep(PERIOD).await;
    }
}
