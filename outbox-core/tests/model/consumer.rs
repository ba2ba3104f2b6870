//! The consumer's steps: look up, call, apply, acknowledge.

use crate::protocol::{Action, Event, Parked, Protocol, Rule, State};

/// The event in flight, if any.
pub type Consumer = Option<InFlight>;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct InFlight {
    pub event: Event,
    /// False for a parked event.
    pub needs_ack: bool,
    pub step: Step,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Step {
    Fetched,
    /// It is its aggregate's next …
    Next,
    /// … and the third party has acted for it.
    Called,
    /// The third party's response was lost: to be tried again later.
    Failed,
    /// An earlier event of its aggregate has not taken effect.
    OutOfOrder,
    /// It took effect before.
    Duplicate,
    Recorded,
}

impl Protocol {
    pub fn consumer_actions(&self, state: &State, n: usize, actions: &mut Vec<Action>) {
        let Some(in_flight) = state.consumers[n] else {
            actions.extend(state.unacked.iter().map(|event| Action::Deliver(n, *event)));
            let due = state
                .parked
                .iter()
                .filter(|(_, parked)| **parked == Parked::Due);
            actions.extend(due.map(|(event, _)| Action::TakeDue(n, *event)));
            return;
        };
        match in_flight.step {
            Step::Fetched => actions.push(Action::LookUp(n)),
            Step::Next if self.has_rule(Rule::CallBeforeTransaction) => {
                actions.extend([Action::Call(n), Action::CallFails(n)]);
            }
            Step::Next | Step::Called => {
                actions.extend([Action::Apply(n), Action::CrashInApply(n)])
            }
            Step::Failed | Step::OutOfOrder | Step::Duplicate => actions.push(Action::Apply(n)),
            Step::Recorded => actions.push(Action::Acknowledge(n)),
        }
        let acks_early = !self.has_rule(Rule::AckAfterCommit) && in_flight.needs_ack;
        actions
            .extend((acks_early && in_flight.step == Step::Next).then_some(Action::Acknowledge(n)));
        actions.push(Action::CrashConsumer(n));
    }

    pub fn deliver(&self, state: &mut State, n: usize, event: Event) {
        state.consumers[n] = Some(InFlight {
            event,
            needs_ack: true,
            step: Step::Fetched,
        });
    }

    pub fn take_due(&self, state: &mut State, n: usize, event: Event) {
        state.consumers[n] = Some(InFlight {
            event,
            needs_ack: false,
            step: Step::Fetched,
        });
    }

    pub fn look_up(&self, state: &mut State, n: usize) {
        let Some(InFlight {
            event, needs_ack, ..
        }) = state.consumers[n]
        else {
            return;
        };
        let is_parked = state.parked.contains_key(&event);
        let step = if self.is_duplicate(state, event) {
            // A parked duplicate must be deleted.
            if needs_ack {
                Step::Recorded
            } else {
                Step::Duplicate
            }
        } else if is_parked && needs_ack {
            Step::Recorded
        } else if self.is_out_of_order(state, event) {
            Step::OutOfOrder
        } else {
            Step::Next
        };
        proceed(state, n, step);
    }

    fn is_duplicate(&self, state: &State, event: Event) -> bool {
        let is_past = event.sequence <= state.last_sequence[event.aggregate];
        state.processed.contains(&event) || (is_past && self.has_rule(Rule::LastSequence))
    }

    fn is_out_of_order(&self, state: &State, event: Event) -> bool {
        event.sequence > state.last_sequence[event.aggregate] + 1
            && self.has_rule(Rule::ParkOutOfOrder)
    }

    pub fn call(&self, state: &mut State, n: usize) {
        self.call_external(state, n);
        proceed(state, n, Step::Called);
    }

    pub fn call_fails(&self, state: &mut State, n: usize) {
        self.call_external(state, n);
        proceed(state, n, Step::Failed);
    }

    fn call_external(&self, state: &mut State, n: usize) {
        let Some(InFlight { event, .. }) = state.consumers[n] else {
            return;
        };
        let external_effects = state.external_effects.entry(event).or_default();
        if *external_effects == 0 || !self.has_rule(Rule::IdempotencyKey) {
            *external_effects += 1;
        }
    }

    /// Another consumer may have committed since the lookup. An event that was out of order then
    /// has had no call, so it is not applied.
    pub fn apply(&self, state: &mut State, n: usize) {
        let Some(InFlight { event, step, .. }) = state.consumers[n] else {
            return;
        };
        let rechecks = self.has_rule(Rule::RecheckUnderLock);
        match step {
            _ if rechecks && self.is_duplicate(state, event) => unpark(state, event),
            Step::Duplicate => unpark(state, event),
            Step::Failed => park(state, event, Parked::Due),
            Step::OutOfOrder if rechecks && !self.is_out_of_order(state, event) => {
                park(state, event, Parked::Due)
            }
            Step::OutOfOrder => park(state, event, Parked::OnGap),
            Step::Next | Step::Called => {
                if !self.has_rule(Rule::CallBeforeTransaction) {
                    state.has_called_inside_a_transaction = true;
                    self.call_external(state, n);
                }
                // The processed id is the second line of defence.
                if state.processed.insert(event) {
                    state.effects[event.aggregate].push(event.sequence);
                    advance(state, event);
                }
                unpark(state, event);
            }
            Step::Fetched | Step::Recorded => {}
        }
        proceed(state, n, Step::Recorded);
    }

    pub fn crash_in_apply(&self, state: &mut State, n: usize) {
        let Some(InFlight { event, .. }) = state.consumers[n].take() else {
            return;
        };
        if !self.has_rule(Rule::ApplyInOneTransaction) && !self.is_duplicate(state, event) {
            state.effects[event.aggregate].push(event.sequence);
        }
    }

    pub fn acknowledge(&self, state: &mut State, n: usize) {
        let Some(in_flight) = &mut state.consumers[n] else {
            return;
        };
        in_flight.needs_ack = false;
        let step = in_flight.step;
        state.unacked.remove(&in_flight.event);
        proceed(state, n, step);
    }
}

/// The consumer is idle once its event is recorded and acknowledged.
fn proceed(state: &mut State, n: usize, step: Step) {
    if let Some(in_flight) = &mut state.consumers[n] {
        in_flight.step = step;
    }
    state.consumers[n]
        .take_if(|in_flight| in_flight.step == Step::Recorded && !in_flight.needs_ack);
}

/// Advances the aggregate and makes its next event due.
fn advance(state: &mut State, event: Event) {
    state.last_sequence[event.aggregate] = event.sequence;
    if let Some(next) = state.parked.get_mut(&event.next()) {
        *next = Parked::Due;
    }
}

fn park(state: &mut State, event: Event, parked: Parked) {
    state.parked.insert(event, parked);
}

fn unpark(state: &mut State, event: Event) {
    state.parked.remove(&event);
}
