//! The protocol as a state machine.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use stateright::{Model, Property};

use crate::consumer::Consumer;
use crate::guarantees;
use crate::relay::Relay;

/// The protocol's rules. Each can be removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rule {
    /// An aggregate and its event are written in one transaction.
    AtomicAppend,
    /// An event under another's lease is not claimed before the lease has expired.
    Lease,
    /// An event is claimed only if each earlier one of its aggregate is published or in the same
    /// claim.
    ClaimInOrder,
    /// The events of an aggregate are sent one after the other, each after the ack of the one
    /// before.
    AwaitEachAck,
    /// An event is marked as published after its ack.
    MarkAfterAck,
    /// What a relay marks or releases is still under its lease.
    Fence,
    /// The third party is called before the transaction.
    CallBeforeTransaction,
    /// The third party is given the event id as idempotency key.
    IdempotencyKey,
    /// An event that is not above its aggregate's last sequence is a duplicate.
    LastSequence,
    /// An event that is not its aggregate's next is parked.
    ParkOutOfOrder,
    /// Whether an event is a duplicate, or next, is checked again under the lock.
    RecheckUnderLock,
    /// Inbox and effect are written in one transaction.
    ApplyInOneTransaction,
    /// A delivery is acknowledged after the commit.
    AckAfterCommit,
}

/// The protocol, within bounds that make its runs finite.
#[derive(Debug, Clone)]
pub struct Protocol {
    /// How many events each aggregate will have.
    pub aggregates: Vec<u8>,
    /// With none, events come into the stream by themselves, and in any order.
    pub relays: usize,
    /// With none, deliveries stay with the broker.
    pub consumers: usize,
    /// The fault budget: crashes, early lease expiries, lost responses, replays and inbox
    /// retention.
    pub faults: u8,
    pub without: Vec<Rule>,
}

impl Protocol {
    pub fn has_rule(&self, rule: Rule) -> bool {
        !self.without.contains(&rule)
    }

    pub fn events(&self) -> impl Iterator<Item = Event> {
        let of = |(aggregate, count): (usize, &u8)| {
            (1..=*count).map(move |sequence| Event {
                aggregate,
                sequence,
            })
        };
        self.aggregates.iter().enumerate().flat_map(of)
    }
}

/// A1 is event 1 of aggregate A.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Event {
    pub aggregate: usize,
    pub sequence: u8,
}

impl Event {
    pub fn next(self) -> Self {
        Self {
            sequence: self.sequence + 1,
            ..self
        }
    }

    pub fn is_before(self, other: Self) -> bool {
        self.aggregate == other.aggregate && self.sequence < other.sequence
    }
}

impl fmt::Debug for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", ["A", "B"][self.aggregate], self.sequence)
    }
}

/// A row of `outbox_deliveries`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct Delivery {
    pub is_published: bool,
    pub lease: Option<Lease>,
}

/// `lease_id` and `lock_until`. A lease that has expired stays on the row until another replaces
/// it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Lease {
    pub id: u8,
    pub is_expired: bool,
}

/// When a row of `parked_events` may be taken up.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Parked {
    /// Once the event before it has taken effect.
    OnGap,
    Due,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct State {
    // The producer's database, and its relays.
    /// The version of each aggregate; 0 before it is placed.
    pub aggregates: Vec<u8>,
    pub outbox: BTreeMap<Event, Delivery>,
    pub relays: Vec<Relay>,

    // The broker.
    pub stream: BTreeSet<Event>,
    /// Not acknowledged yet: may be delivered at any time, to any consumer, any number of times.
    pub unacked: BTreeSet<Event>,

    // The consumers, their database, and the third party.
    pub consumers: Vec<Consumer>,
    pub processed: BTreeSet<Event>,
    pub last_sequence: Vec<u8>,
    pub parked: BTreeMap<Event, Parked>,
    /// The events that took effect, of each aggregate, in the order of their commits.
    pub effects: Vec<Vec<u8>>,
    /// How often the third party acted for an event.
    pub external_effects: BTreeMap<Event, u8>,
    pub has_called_inside_a_transaction: bool,

    pub faults_left: u8,
}

impl State {
    fn initial(protocol: &Protocol) -> Self {
        Self {
            aggregates: vec![0; protocol.aggregates.len()],
            outbox: BTreeMap::new(),
            relays: vec![Relay::default(); protocol.relays],
            stream: BTreeSet::new(),
            unacked: BTreeSet::new(),
            consumers: vec![None; protocol.consumers],
            processed: BTreeSet::new(),
            last_sequence: vec![0; protocol.aggregates.len()],
            parked: BTreeMap::new(),
            effects: vec![Vec::new(); protocol.aggregates.len()],
            external_effects: BTreeMap::new(),
            has_called_inside_a_transaction: false,
            faults_left: protocol.faults,
        }
    }

    /// The stream stores an event, for the first time or once more.
    pub fn store(&mut self, event: Event) {
        self.stream.insert(event);
        self.unacked.insert(event);
    }

    pub fn is_applied(&self, event: Event) -> bool {
        self.effects[event.aggregate].contains(&event.sequence)
    }

    /// Symmetry reduction: relays are interchangeable, and so are consumers.
    pub fn with_actors_in_order(&self) -> Self {
        let mut state = self.clone();
        state.relays.sort();
        state.consumers.sort();
        state
    }
}

/// One transaction, send or receive. A `usize` identifies the relay or consumer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    // The producer.
    /// Writes the aggregate's next version and its event.
    Append(Event),
    /// The aggregate is written, and the process dies before the event is.
    CrashInAppend(Event),

    // A relay.
    /// Leases some of the events that are free.
    Claim(usize, Vec<Event>),
    Publish(usize, Event),
    /// The stream stores it and the ack arrives.
    Ack(usize, Event),
    /// The publish times out.
    NoAck(usize, Event, Lost),
    Mark(usize),
    Release(usize),
    CrashRelay(usize),
    LeaseExpires(u8),

    // The broker.
    /// Without relays only: an event comes into the stream.
    Store(Event),
    /// Delivers an event that is unacknowledged.
    Deliver(usize, Event),
    /// An operator sends an event again, or creates the durable consumer again.
    Replay(Event),

    // A consumer.
    /// Takes up a parked event that is due.
    TakeDue(usize, Event),
    /// Reads the inbox without a lock.
    LookUp(usize),
    /// The third party acts for the event.
    Call(usize),
    /// The third party acts, and its response is lost.
    CallFails(usize),
    /// The transaction: checks again under the lock, then writes inbox and effect, or parks the
    /// event.
    Apply(usize),
    /// The effect is written, and the process dies before the inbox is.
    CrashInApply(usize),
    Acknowledge(usize),
    CrashConsumer(usize),
    /// The retention of the processed ids has passed.
    CleanUpProcessed,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lost {
    Message,
    Ack,
}

impl Model for Protocol {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State::initial(self)]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        if self.relays == 0 {
            actions.extend(
                self.events()
                    .filter(|event| !state.stream.contains(event))
                    .map(Action::Store),
            );
        } else {
            let next = self
                .events()
                .filter(|event| event.sequence == state.aggregates[event.aggregate] + 1);
            actions.extend(
                next.flat_map(|event| [Action::Append(event), Action::CrashInAppend(event)]),
            );
        }
        actions.extend(self.active_leases(state).map(Action::LeaseExpires));
        for n in 0..self.relays {
            self.relay_actions(state, n, actions);
        }
        for n in 0..self.consumers {
            self.consumer_actions(state, n, actions);
        }
        if self.consumers > 0 {
            actions.extend(
                state
                    .stream
                    .difference(&state.unacked)
                    .map(|event| Action::Replay(*event)),
            );
            actions.extend((!state.processed.is_empty()).then_some(Action::CleanUpProcessed));
        }
        if state.faults_left == 0 {
            actions.retain(|action| !is_fault(state, action));
        }
    }

    fn next_state(&self, last: &State, action: Action) -> Option<State> {
        let mut state = last.clone();
        state.faults_left -= u8::from(is_fault(last, &action));
        match action {
            Action::Append(event) => {
                state.aggregates[event.aggregate] = event.sequence;
                state.outbox.insert(event, Delivery::default());
            }
            Action::CrashInAppend(event) => {
                if !self.has_rule(Rule::AtomicAppend) {
                    state.aggregates[event.aggregate] = event.sequence;
                }
            }
            Action::Claim(n, events) => self.claim(&mut state, n, &events),
            Action::Publish(n, event) => self.publish(&mut state, n, event),
            Action::Ack(n, event) => self.ack(&mut state, n, event),
            Action::NoAck(n, event, lost) => self.no_ack(&mut state, n, event, lost),
            Action::Mark(n) => self.mark(&mut state, n),
            Action::Release(n) => self.release(&mut state, n),
            Action::CrashRelay(n) => state.relays[n] = Relay::default(),
            Action::LeaseExpires(id) => self.expire_lease(&mut state, id),
            Action::Store(event) | Action::Replay(event) => state.store(event),
            Action::Deliver(n, event) => self.deliver(&mut state, n, event),
            Action::TakeDue(n, event) => self.take_due(&mut state, n, event),
            Action::LookUp(n) => self.look_up(&mut state, n),
            Action::Call(n) => self.call(&mut state, n),
            Action::CallFails(n) => self.call_fails(&mut state, n),
            Action::Apply(n) => self.apply(&mut state, n),
            Action::CrashInApply(n) => self.crash_in_apply(&mut state, n),
            Action::Acknowledge(n) => self.acknowledge(&mut state, n),
            Action::CrashConsumer(n) => state.consumers[n] = None,
            Action::CleanUpProcessed => state.processed.clear(),
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        guarantees::properties(self)
    }
}

/// An expiry is a fault only while the lease's relay is alive.
fn is_fault(state: &State, action: &Action) -> bool {
    match action {
        Action::LeaseExpires(id) => state
            .relays
            .iter()
            .any(|relay| relay.lease.is_some_and(|lease| lease.id == *id)),
        Action::NoAck(..) | Action::Replay(_) | Action::CallFails(_) | Action::CleanUpProcessed => {
            true
        }
        Action::CrashInAppend(_)
        | Action::CrashRelay(_)
        | Action::CrashInApply(_)
        | Action::CrashConsumer(_) => true,
        _ => false,
    }
}
