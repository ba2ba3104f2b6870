//! Parks the backlog of a busy aggregate in one transaction. You can read the main path without this
//! module.

use std::sync::Arc;
use std::time::Instant;

use sqlx::PgConnection;

use super::store::{self, Wait};
use crate::consumer::batching::aggregate_batch::{MAX_DURATION, MIN_EVENTS};
use crate::consumer::inbox::{self, InFlight, ParkedState, Verdict};
use crate::consumer::ordering::WaitingLines;
use crate::event::Envelope;

/// Parks the events that wait in line behind `parked`, if there are many of them, and returns the
/// events that it has parked. `tx` must have locked their aggregate.
///
/// If those events were parked one by one, each in its own transaction, they would fill the
/// prefetch window meanwhile and delay other aggregates.
pub async fn park_followers(
    tx: &mut PgConnection,
    consumer: &str,
    parked: &Envelope,
    lines: &WaitingLines,
) -> sqlx::Result<Vec<Arc<InFlight>>> {
    let mut waiting = lines.waiting(&parked.aggregate);
    waiting.retain(|next| {
        next.event.source == parked.source
            && next.event.sequence > parked.sequence
            && next.parked.is_none()
    });
    let mut followers = Vec::new();
    if waiting.len() >= MIN_EVENTS {
        let states = inbox::load(
            &mut *tx,
            consumer,
            &Vec::from_iter(waiting.iter().map(|in_flight| &*in_flight.event)),
        )
        .await?;
        let started_at = Instant::now();
        for (next, state) in std::iter::zip(waiting, states) {
            if matches!(state.verdict(&next.event), Verdict::OutOfOrder)
                && !state.is_parked
                && started_at.elapsed() < MAX_DURATION
            {
                store::park(
                    tx,
                    consumer,
                    &next,
                    ParkedState::default(),
                    Wait::Predecessor,
                )
                .await?;
                followers.push(next);
            }
        }
    }
    Ok(followers)
}
