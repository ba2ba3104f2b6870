//! Failures of handlers: which ones use up an attempt, and what becomes of an event that failed.

use std::collections::HashMap;
use std::error::Error;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use uuid::Uuid;

use super::item::{Item, Step};
use crate::config::ConsumerConfig;
use crate::database::Fault;
use crate::event::Envelope;
use crate::handler::BatchHandler;
use crate::health::error_chain;

/// Events are handled steadily if no longer time passes between two of them. A shorter outage is not noticed.
const STEADY: Duration = Duration::from_secs(3);

/// A failure that was not repeated for this time belongs to an event that another instance or an operator has settled.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(30);

/// When the consumer last began, or lost its broker or its database.
#[derive(Debug, Default)]
pub(super) struct Interruption(Mutex<Option<Instant>>);

impl Interruption {
    pub(super) fn note(&self) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(Instant::now());
    }

    pub(super) fn is_longer_ago_than(&self, time: Duration) -> bool {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).is_none_or(|last| last.elapsed() > time)
    }
}

/// Distinguishes an outage of something that handlers need from an event that fails by itself.
///
/// Events of one type are neighbours, because another type may need other tables. A failure uses up an attempt only in
/// these cases:
/// - A neighbour was handled in the same batch.
/// - The event failed before, and neighbours were handled steadily between the two failures.
/// - No other event fails, and this one has used up an attempt before or has values that the database refused.
#[derive(Debug, Default)]
pub(super) struct Outage(Mutex<Events>);

#[derive(Debug, Default)]
struct Events {
    types: HashMap<String, Neighbours>,
    /// When each failing event failed last.
    failing: HashMap<Uuid, Instant>,
    /// Failures since any event was last handled that used up no attempt.
    in_vain: u32,
}

#[derive(Debug, Default)]
struct Neighbours {
    /// Begin and end of the last work that handled one of them.
    handled: Option<[Instant; 2]>,
    /// Since when they are handled steadily.
    steady_since: Option<Instant>,
    /// The last failure after `handled` that used up no attempt: when, and why.
    outage: Option<(Instant, String)>,
}

impl Outage {
    /// Remembers events that were handled by work that began at `begun`.
    pub(super) fn record_handled<'a>(&self, events: impl IntoIterator<Item = &'a Envelope>, begun: Instant) {
        let (mut known, now) = (self.events(), Instant::now());
        for event in events {
            known.in_vain = 0;
            known.failing.remove(&event.id);
            let neighbours = known.types.entry(event.event_type.clone()).or_default();
            if neighbours.handled.is_none_or(|[_, last]| begun.saturating_duration_since(last) > STEADY) {
                neighbours.steady_since = Some(now);
            }
            neighbours.handled = Some([begun, now]);
            neighbours.outage = None;
        }
    }

    /// How many failures used up no attempt since an event was last handled.
    pub(super) fn failures(&self) -> u32 {
        self.events().in_vain
    }

    /// Why no event of some type is handled at the moment.
    pub(super) fn reason(&self) -> Option<String> {
        let known = self.events();
        let mut outages = known.types.values().filter_map(|neighbours| neighbours.outage.as_ref());
        outages.find(|(failed, _)| failed.elapsed() < FORGOTTEN_AFTER).map(|(_, reason)| reason.clone())
    }

    /// Remembers that this event failed. Returns whether that uses up an attempt.
    fn uses_up_an_attempt(&self, event: &Envelope, begun: Instant, is_another_handled: bool, is_suspect: bool) -> bool {
        let mut known = self.events();
        let failed_before = known.failing.insert(event.id, Instant::now());
        let neighbours = known.types.get(&event.event_type);
        let handled = neighbours.and_then(|neighbours| neighbours.handled);
        let steady_since = neighbours.and_then(|neighbours| neighbours.steady_since);
        let is_the_only_one = |failed: Instant| {
            handled.is_some_and(|[from, to]| failed <= from && to <= begun)
                && steady_since.is_some_and(|since| since <= failed)
        };
        let is_recent = |failed: &Instant| handled.is_none_or(|[_, to]| to <= *failed);
        let fails_alone = || !known.failing.iter().any(|(other, failed)| *other != event.id && is_recent(failed));
        is_another_handled || failed_before.is_some_and(is_the_only_one) || (is_suspect && fails_alone())
    }

    /// Decides what becomes of an event whose handler failed in work that began at `begun`: a retry later, or a dead
    /// letter. Without `may_give_up` it never is one.
    pub(super) fn judge<H: BatchHandler>(
        &self,
        item: &Item<'_, H>,
        error: &(dyn Error + 'static),
        begun: Instant,
        is_another_handled: bool,
        may_give_up: bool,
        config: &ConsumerConfig,
    ) -> Step<H::Event, H::Prepared> {
        let (envelope, fault) = (&item.envelope, Fault::of(error));
        let is_suspect = item.attempts() > 0 || fault == Some(Fault::Content);
        let error = error_chain(error);
        let uses_up_an_attempt = self.uses_up_an_attempt(envelope, begun, is_another_handled, is_suspect);
        // No event is to blame for a table, a column or a right that is missing, or for a lost connection.
        if matches!(fault, Some(Fault::Session | Fault::Interruption)) || !uses_up_an_attempt {
            let mut known = self.events();
            known.in_vain = known.in_vain.saturating_add(1);
            let wait = config.backoff.pause(known.in_vain);
            let neighbours = known.types.entry(envelope.event_type.clone()).or_default();
            neighbours.outage = Some((Instant::now(), error.clone()));
            // Readiness has the reason while it lasts.
            if known.in_vain == 1 {
                log_failure(envelope, item.attempts(), &error);
            }
            return Step::Failed { attempts: item.attempts(), wait, error };
        }
        let most = config.max_attempts as i32;
        // An undecided event uses up at most half of its attempts. The others are left for the effect.
        let counts = may_give_up || item.attempts() < most / 2;
        let attempts = item.attempts() + i32::from(counts);
        if may_give_up && attempts >= most {
            self.events().failing.remove(&envelope.id);
            return Step::Rejected { attempts, reason: format!("failed {attempts} times: {error}") };
        }
        log_failure(envelope, attempts, &error);
        Step::Failed { attempts, wait: config.backoff.delay(attempts as u32), error }
    }

    fn events(&self) -> MutexGuard<'_, Events> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn log_failure(envelope: &Envelope, attempts: i32, error: &str) {
    tracing::warn!(
        event_id = %envelope.id, aggregate_id = %envelope.aggregate.id,
        correlation_id = envelope.context.correlation_id, trace_id = envelope.context.trace_id(),
        attempts, error, "the handler failed; the event waits for its next attempt"
    );
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::event::{AggregateSequence, EventContext};

    fn event(event_type: &str) -> Envelope {
        Envelope {
            id: Uuid::now_v7(),
            source: "/things".to_owned(),
            event_type: event_type.to_owned(),
            version: 1,
            aggregate_type: "thing".to_owned(),
            aggregate: AggregateSequence { id: Uuid::now_v7(), sequence: 1 },
            time: String::new(),
            context: EventContext::new("test"),
            payload: Bytes::new(),
        }
    }

    fn fails(outage: &Outage, event: &Envelope, is_suspect: bool) -> bool {
        outage.uses_up_an_attempt(event, Instant::now(), false, is_suspect)
    }

    #[test]
    fn while_no_neighbour_is_handled_no_failure_uses_up_an_attempt() {
        let outage = Outage::default();
        let (one, two, of_another_type) = (event("Made"), event("Made"), event("Sold"));
        for _ in 1..100 {
            assert!(!fails(&outage, &one, false));
            outage.record_handled([&of_another_type], Instant::now());
            assert!(!fails(&outage, &two, false));
        }
    }

    #[test]
    fn a_failure_uses_up_an_attempt_once_neighbours_are_handled() {
        let outage = Outage::default();
        let (poison, other) = (event("Made"), event("Made"));
        let before = Instant::now();
        assert!(!fails(&outage, &poison, false));
        outage.record_handled([&other], Instant::now());
        assert!(!fails(&outage, &poison, false), "it failed in an outage");
        outage.record_handled([&other], before);
        assert!(!fails(&outage, &poison, false), "the other began before it failed");
        outage.record_handled([&other], Instant::now());
        assert!(fails(&outage, &poison, false), "others were handled before and after it failed");
        assert!(!fails(&outage, &poison, false), "not again until the next one is handled");
    }

    #[test]
    fn a_suspect_uses_up_its_attempts_while_it_fails_alone() {
        let outage = Outage::default();
        let (suspect, other) = (event("Made"), event("Made"));
        assert!(fails(&outage, &suspect, true));
        fails(&outage, &other, false);
        assert!(!fails(&outage, &suspect, true), "the other fails too");
        outage.record_handled([&other], Instant::now());
        assert!(fails(&outage, &suspect, true));
    }
}
