//! The batches that wait for the broker or for the database, while the relay claims the next one.

use tokio::task::JoinSet;

use super::batch::BatchReport;
use crate::relay::outbox::RelayError;

pub(crate) type InFlight = JoinSet<Result<BatchReport, RelayError>>;

/// Collects the batches that have ended, and waits until at most `may_stay` are in flight. After a failure or
/// an outage it waits for all of them. Returns whether the broker accepts events; `None` if no batch has ended.
pub(crate) async fn finish(in_flight: &mut InFlight, mut may_stay: usize) -> Result<Option<bool>, RelayError> {
    let mut finished = Ok(None);
    loop {
        let done = match in_flight.try_join_next() {
            None if in_flight.len() > may_stay => in_flight.join_next().await,
            done => done,
        };
        let Some(batch) = done else { return finished };
        // A panic continues to the supervisor of the relay.
        match batch.unwrap_or_else(|panicked| std::panic::resume_unwind(panicked.into_panic())) {
            Ok(batch) if !batch.outage => {
                finished = finished.map(|is_accepted| is_accepted.or(Some(true)));
                continue;
            }
            Ok(_) => finished = finished.map(|_| Some(false)),
            Err(error) => finished = Err(error),
        }
        may_stay = 0;
    }
}
