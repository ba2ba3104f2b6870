//! `StreamCheck`: the broker loses the tail of its stream.
//!
//! Not modelled: lease expiry, ordering, batches and the periodic check.

use std::collections::BTreeMap;

use stateright::{Model, Property};

/// The recovery rules. Each can be removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rule {
    /// A relay verifies the stream on each connection before it publishes.
    VerifyStream,
    /// The message at the highest position is compared, and not only the number.
    CompareMessage,
    /// A mark is valid only in the stream epoch of its ack.
    MarkInEpoch,
    /// A requeue ends the lease, which a mark needs.
    Fence,
    /// A republished event gets a new message id.
    NewMessageId,
}

#[derive(Debug, Clone)]
pub struct Relays {
    pub events: usize,
    pub relays: usize,
    pub faults: u8,
    pub without: Vec<Rule>,
}

/// An event, and which publication of it. Those of an operator's replay have a number of their own.
type MessageId = (usize, u8);
const REPLAYED: u8 = 100;

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
struct Row {
    /// Where the stream acknowledged it.
    published_at: Option<usize>,
    republished: u8,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
struct Relay {
    /// The check that it made on this connection.
    check: Option<u8>,
    in_flight: Option<InFlight>,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct InFlight {
    event: usize,
    republished: u8,
    /// The position that was acknowledged, and under which check it was sent.
    acked: Option<(usize, u8)>,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct State {
    outbox: Vec<Row>,
    /// The stream epoch.
    checks: u8,
    relays: Vec<Relay>,
    /// By position.
    stream: BTreeMap<usize, MessageId>,
    last: usize,
    /// The duplicate window.
    window: BTreeMap<MessageId, usize>,
    is_purged: bool,
    faults_left: u8,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    Check(usize),
    Claim(usize, usize),
    Publish(usize),
    Mark(usize),
    Crash(usize),
    /// The broker comes back with a stream that ends here.
    Truncate(usize),
    /// An operator sends an event once more.
    Replay(usize),
    /// An administrator empties the stream. The duplicate window stays.
    Purge,
    /// An operator has everything published again.
    Republish,
}

impl Relays {
    fn has_rule(&self, rule: Rule) -> bool {
        !self.without.contains(&rule)
    }

    fn may_publish(&self, relay: &Relay) -> bool {
        relay.check.is_some() || !self.has_rule(Rule::VerifyStream)
    }

    fn check(&self, state: &mut State, n: usize) {
        state.checks += 1;
        state.relays[n].check = Some(state.checks);
        let positions = state
            .outbox
            .iter()
            .enumerate()
            .filter_map(|(event, row)| Some((row.published_at?, event)));
        let Some((position, event)) = positions.max() else {
            return;
        };
        let is_there = match self.has_rule(Rule::CompareMessage) {
            true => position < state.first() || state.holds(position, event),
            false => position <= state.last,
        };
        if !is_there && self.has_rule(Rule::VerifyStream) {
            for event in 0..state.outbox.len() {
                let is_lost = |at| at >= state.first() && !state.holds(at, event);
                if state.outbox[event].published_at.is_some_and(is_lost) {
                    state.requeue(event);
                }
            }
        }
    }

    fn publish(&self, state: &mut State, n: usize) {
        let check = state.relays[n].check.unwrap_or_default();
        let Some(in_flight) = &state.relays[n].in_flight else {
            return;
        };
        let event = in_flight.event;
        let republished = in_flight.republished;
        let id = (
            event,
            if self.has_rule(Rule::NewMessageId) {
                republished
            } else {
                0
            },
        );
        let known = state.window.get(&id).copied();
        let position = known.unwrap_or(state.last + 1);
        if known.is_none() {
            state.store(id);
        }
        state.relays[n].in_flight = Some(InFlight {
            event,
            republished,
            acked: Some((position, check)),
        });
    }

    fn mark(&self, state: &mut State, n: usize) {
        let Some(InFlight {
            event,
            republished,
            acked: Some((position, check)),
        }) = state.relays[n].in_flight.take()
        else {
            return;
        };
        let is_leased =
            state.outbox[event].republished == republished || !self.has_rule(Rule::Fence);
        let is_checked = check == state.checks || !self.has_rule(Rule::MarkInEpoch);
        if is_leased && is_checked {
            state.outbox[event].published_at = Some(position);
        }
    }
}

impl State {
    fn first(&self) -> usize {
        self.stream.keys().next().copied().unwrap_or(self.last + 1)
    }

    fn holds(&self, position: usize, event: usize) -> bool {
        self.stream.get(&position).is_some_and(|id| id.0 == event)
    }

    fn holds_anywhere(&self, event: usize) -> bool {
        self.stream.values().any(|id| id.0 == event)
    }

    fn store(&mut self, id: MessageId) {
        self.last += 1;
        self.stream.insert(self.last, id);
        self.window.insert(id, self.last);
    }

    fn requeue(&mut self, event: usize) {
        let row = &mut self.outbox[event];
        *row = Row {
            published_at: None,
            republished: row.republished + 1,
        };
    }

    fn truncate(&mut self, last: usize) {
        self.stream.retain(|position, _| *position <= last);
        self.last = last;
        // A server that starts reads the ids of what it stores.
        self.window = self
            .stream
            .iter()
            .map(|(position, id)| (*id, *position))
            .collect();
        self.relays.iter_mut().for_each(|relay| relay.check = None);
    }
}

impl Model for Relays {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State {
            outbox: vec![Row::default(); self.events],
            checks: 0,
            relays: vec![Relay::default(); self.relays],
            stream: BTreeMap::new(),
            last: 0,
            window: BTreeMap::new(),
            is_purged: false,
            faults_left: self.faults,
        }]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        for (n, relay) in state.relays.iter().enumerate() {
            match &relay.in_flight {
                // A relay that hears nothing of a lost connection marks first.
                Some(InFlight { acked: Some(_), .. }) => actions.push(Action::Mark(n)),
                _ if relay.check.is_none() && self.has_rule(Rule::VerifyStream) => {
                    actions.push(Action::Check(n))
                }
                Some(_) => actions.push(Action::Publish(n)),
                None if self.may_publish(relay) => {
                    let is_in_flight = |event: &usize| {
                        state.relays.iter().any(|other| {
                            other
                                .in_flight
                                .as_ref()
                                .is_some_and(|in_flight| in_flight.event == *event)
                        })
                    };
                    let free = (0..self.events)
                        .filter(|event| state.outbox[*event].published_at.is_none());
                    actions.extend(
                        free.filter(|event| !is_in_flight(event))
                            .map(|event| Action::Claim(n, event)),
                    );
                }
                None => {}
            }
        }
        if state.is_purged {
            actions.push(Action::Republish);
        }
        if state.faults_left > 0 {
            actions.extend(
                (0..self.relays)
                    .filter(|n| state.relays[*n].in_flight.is_some())
                    .map(Action::Crash),
            );
            actions.extend((state.first() - 1..state.last).map(Action::Truncate));
            actions.extend(
                (0..self.events)
                    .filter(|event| state.holds_anywhere(*event))
                    .map(Action::Replay),
            );
            actions.extend((!state.stream.is_empty() && !state.is_purged).then_some(Action::Purge));
        }
    }

    fn next_state(&self, before: &State, action: Action) -> Option<State> {
        let mut state = before.clone();
        state.faults_left -= u8::from(is_fault(&action));
        match action {
            Action::Check(n) => self.check(&mut state, n),
            Action::Claim(n, event) => {
                let republished = state.outbox[event].republished;
                state.relays[n].in_flight = Some(InFlight {
                    event,
                    republished,
                    acked: None,
                });
            }
            Action::Publish(n) => self.publish(&mut state, n),
            Action::Mark(n) => self.mark(&mut state, n),
            Action::Crash(n) => state.relays[n] = Relay::default(),
            Action::Truncate(last) => state.truncate(last),
            Action::Replay(event) => state.store((event, REPLAYED + state.faults_left)),
            Action::Purge => {
                state.stream.clear();
                state.is_purged = true;
            }
            Action::Republish => {
                state.is_purged = false;
                (0..self.events).for_each(|event| state.requeue(event));
            }
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![Property::always(
            super::ALL_PUBLISHED,
            |model: &Self, state: &State| {
                let mut steps = Vec::new();
                model.actions(state, &mut steps);
                let is_quiescent = steps.iter().all(is_fault);
                !is_quiescent || (0..model.events).all(|event| state.holds_anywhere(event))
            },
        )]
    }
}

fn is_fault(action: &Action) -> bool {
    matches!(
        action,
        Action::Crash(_) | Action::Truncate(_) | Action::Replay(_) | Action::Purge
    )
}
