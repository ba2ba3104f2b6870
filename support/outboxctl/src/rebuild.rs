//! Rebuild: makes the retained events ready again that a stream has lost, so that the relay publishes them.

use std::time::Duration;

use outbox_core::tools::{publish_again, report_purge};
use outbox_core::{Broker, BrokerError, notify_relays};
use serde_json::json;
use uuid::Uuid;

use crate::error::OperatorError;
use crate::operator::{Moment, Operator};
use crate::stream_messages::event_ids;
use crate::stream_status::stream_status;

/// Not a purge that came while the events were read.
const RESOLVE_PURGE: &str = "
UPDATE store_losses SET resolved_at = now()
WHERE kind = 'stream_purged' AND stream = $1 AND resolved_at IS NULL AND noticed_at <= $2";

/// The part of `max_age` for which the stream should certainly hold an event.
const ALMOST: f64 = 0.99;

/// How many events one statement makes ready.
const PART: usize = 10_000;

impl Operator {
    /// The published events in the outbox that the stream should hold by its age and does not, in the order of the stream. Not
    /// those of a purge that an operator has accepted.
    pub async fn missing_in_stream(&self, broker: &Broker) -> Result<Vec<Uuid>, OperatorError> {
        let name = self.source().await?.name;
        let max_age = match stream_status(broker, &name).await {
            // The oldest may expire while this reads.
            Ok(status) => status.max_age_seconds.map(|age| Duration::from_secs_f64(age * ALMOST)),
            Err(BrokerError::NoStream(_)) => None,
            Err(error) => return Err(error.into()),
        };
        // In this order: what the outbox has as published now, the stream has had before.
        let mut missing = self.all_published(&name, max_age).await?;
        let held = event_ids(broker, &name).await?;
        missing.retain(|id| held.binary_search(id).is_err());
        Ok(missing)
    }

    /// Makes every event of [`Operator::missing_in_stream`] ready again. The relay publishes them, and creates
    /// the stream if it does not exist. Returns their number. That also settles a purge.
    ///
    /// # Errors
    /// [`OperatorError`]. To continue, run it again.
    pub async fn rebuild(&self, broker: &Broker) -> Result<u64, OperatorError> {
        let name = self.source().await?.name;
        match broker.stream(&name).await {
            // Rebuilt events no longer show that there was a purge.
            Ok(stream) => report_purge(&self.db, &stream).await?,
            Err(BrokerError::NoStream(_)) => {}
            Err(error) => return Err(error.into()),
        }
        let begun = self.at(Moment::Ago(Duration::ZERO)).await?;
        let missing = self.missing_in_stream(broker).await?;
        let action = self.begin("rebuild", json!({"asked": {"stream": name}})).await?;
        let mut ready = 0;
        for part in missing.chunks(PART) {
            let made = publish_again(&self.db, part, begun).await?;
            action.advance(made as usize, json!({})).await?;
            ready += made;
        }
        action.end().await?;
        sqlx::query(RESOLVE_PURGE).bind(&name).bind(begun).execute(&self.db).await?;
        notify_relays(&self.db).await?;
        Ok(ready)
    }
}
