//! A consumer's database that goes back, under a broker that may forget the tail of its stream.
//!
//! A worker takes one message at a time. Order, parking and dead letters are left out: the model beside
//! this folder has them.

use std::collections::{BTreeMap, BTreeSet};

use stateright::{Model, Property};

/// What the consumer does so that nothing is forgotten. Each rule can be taken away.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rule {
    /// On each connection, before anything is consumed, what is on record is compared with the broker.
    Notice,
    /// Each message above the recorded floor is looked up in the inbox, and not only the numbers compared.
    LookUpEachMessage,
    /// The messages are looked up as far as they were delivered, and not only as far as the floor.
    LookUpToTheDelivered,
    /// What a worker has still to acknowledge is out before it checks.
    AcknowledgeBeforeTheCheck,
    /// The recorded floor is void where the stream holds another message there.
    CompareTheMessage,
}

#[derive(Debug, Clone)]
pub struct Consumers {
    pub events: usize,
    pub workers: usize,
    pub crashes: u8,
    /// How often the database goes back.
    pub restores: u8,
    /// How often the broker goes back.
    pub forgets: u8,
    pub without: Vec<Rule>,
}

/// What a worker recorded with its last round.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
struct Row {
    /// The floor that it had seen before, and the event there.
    floor: usize,
    event: Option<usize>,
    position: usize,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
struct Database {
    processed: BTreeSet<usize>,
    rows: BTreeMap<usize, Row>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
struct Worker {
    /// The floor as last seen, the event there, and what is missing above: from the check on this
    /// connection on.
    check: Option<(usize, Option<usize>, BTreeSet<usize>)>,
    hand: Option<Hand>,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct Hand {
    position: usize,
    event: usize,
    is_committed: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct State {
    /// The events by position, from 1.
    stream: Vec<usize>,
    floor: usize,
    delivered: usize,
    acknowledged: BTreeSet<usize>,
    database: Database,
    backup: Option<Database>,
    workers: Vec<Worker>,
    crashes: u8,
    restores: u8,
    forgets: u8,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// The producer publishes an event that the stream does not hold.
    Store(usize),
    Check(usize),
    /// Applies a message that the check has missed, apart from the durable.
    CatchUp(usize),
    Deliver(usize, usize),
    Commit(usize),
    Acknowledge(usize),
    Crash(usize),
    /// The database is saved …
    Save,
    /// … and comes back as it was then.
    Restore,
    /// The broker comes back with a stream that ends here.
    Forget(usize),
}

impl Consumers {
    fn keeps(&self, rule: Rule) -> bool {
        !self.without.contains(&rule)
    }

    fn check(&self, state: &mut State, n: usize) {
        state.workers[n].hand.take_if(|hand| !hand.is_committed);
        let is_valid = |row: &&Row| {
            let is_same = row.floor == 0 || state.event_at(row.floor) == row.event;
            (is_same || !self.keeps(Rule::CompareTheMessage)) && row.floor <= state.stream.len()
        };
        let proven = state.database.rows.values().filter(is_valid).map(|row| row.floor).max().unwrap_or_default();
        let highest = state.database.rows.values().map(|row| row.position).max().unwrap_or_default();
        let to = if self.keeps(Rule::LookUpToTheDelivered) { state.delivered } else { state.floor };
        let is_missing = |event: &usize| !state.database.processed.contains(event);
        let seems_well = state.floor <= highest && !self.keeps(Rule::LookUpEachMessage);
        let missing = (proven + 1..=to).filter(|_| !seems_well).filter_map(|position| state.event_at(position));
        let missing = missing.filter(is_missing).collect();
        state.workers[n].check = Some((state.floor, state.event_at(state.floor), missing));
    }

    fn commit(&self, state: &mut State, n: usize) {
        let Worker { check, hand: Some(hand) } = &mut state.workers[n] else { return };
        hand.is_committed = true;
        state.database.processed.insert(hand.event);
        let (floor, event) = check.as_ref().map_or((0, None), |(floor, event, _)| (*floor, *event));
        state.database.rows.insert(n, Row { floor, event, position: hand.position });
    }

    fn may_consume(&self, worker: &Worker) -> bool {
        let has_caught_up = worker.check.as_ref().is_some_and(|(_, _, missing)| missing.is_empty());
        has_caught_up || !self.keeps(Rule::Notice)
    }
}

impl State {
    fn event_at(&self, position: usize) -> Option<usize> {
        self.stream.get(position.checked_sub(1)?).copied()
    }

    /// The broker takes it for whatever it has delivered under this position.
    fn acknowledge(&mut self, position: usize) {
        if position <= self.delivered {
            self.acknowledged.insert(position);
        }
        while self.acknowledged.contains(&(self.floor + 1)) {
            self.floor += 1;
        }
    }

    fn forget(&mut self, last: usize) {
        self.stream.truncate(last);
        self.floor = self.floor.min(last);
        self.delivered = self.delivered.min(last);
        self.acknowledged.retain(|position| *position <= last);
        self.reconnect();
    }

    fn reconnect(&mut self) {
        self.workers.iter_mut().for_each(|worker| worker.check = None);
    }
}

impl Model for Consumers {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State {
            stream: Vec::new(),
            floor: 0,
            delivered: 0,
            acknowledged: BTreeSet::new(),
            database: Database::default(),
            backup: None,
            workers: vec![Worker::default(); self.workers],
            crashes: self.crashes,
            restores: self.restores,
            forgets: self.forgets,
        }]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        actions.extend((0..self.events).filter(|event| !state.stream.contains(event)).map(Action::Store));
        let waits = |position: &usize| *position > state.floor && !state.acknowledged.contains(position);
        for (n, worker) in state.workers.iter().enumerate() {
            let must_check = worker.check.is_none() && self.keeps(Rule::Notice);
            match &worker.hand {
                Some(Hand { is_committed: true, .. }) => actions.push(Action::Acknowledge(n)),
                Some(_) if self.may_consume(worker) => actions.push(Action::Commit(n)),
                None if self.may_consume(worker) => {
                    let was_delivered = (1..=state.delivered).filter(waits);
                    let next = state.delivered + 1..=state.stream.len().min(state.delivered + 1);
                    actions.extend(was_delivered.chain(next).map(|position| Action::Deliver(n, position)));
                }
                _ if must_check => {}
                _ => actions.push(Action::CatchUp(n)),
            }
            let owes = worker.hand.as_ref().is_some_and(|hand| hand.is_committed);
            if must_check && !(owes && self.keeps(Rule::AcknowledgeBeforeTheCheck)) {
                actions.push(Action::Check(n));
            }
        }
        actions.extend((state.backup.is_none() && state.restores > 0).then_some(Action::Save));
        if state.crashes > 0 {
            actions.extend((0..self.workers).filter(|n| state.workers[*n].hand.is_some()).map(Action::Crash));
        }
        actions.extend((state.restores > 0 && state.backup.is_some()).then_some(Action::Restore));
        actions.extend((0..state.stream.len()).filter(|_| state.forgets > 0).map(Action::Forget));
    }

    fn next_state(&self, before: &State, action: Action) -> Option<State> {
        let mut state = before.clone();
        match action {
            Action::Store(event) => state.stream.push(event),
            Action::Check(n) => self.check(&mut state, n),
            Action::CatchUp(n) => {
                let event = state.workers[n].check.as_mut()?.2.pop_first()?;
                state.database.processed.insert(event);
            }
            Action::Deliver(n, position) => {
                state.delivered = state.delivered.max(position);
                let event = state.event_at(position)?;
                let (floor, at_floor) = (state.floor, state.event_at(state.floor));
                if let Some(check) = &mut state.workers[n].check {
                    (check.0, check.1) = (floor, at_floor);
                }
                state.workers[n].hand = Some(Hand { position, event, is_committed: false });
            }
            Action::Commit(n) => self.commit(&mut state, n),
            Action::Acknowledge(n) => {
                let hand = state.workers[n].hand.take()?;
                state.acknowledge(hand.position);
            }
            Action::Crash(n) => {
                state.crashes -= 1;
                state.workers[n] = Worker::default();
            }
            Action::Save => state.backup = Some(state.database.clone()),
            Action::Restore => {
                state.restores -= 1;
                state.database = state.backup.clone()?;
                state.reconnect();
            }
            Action::Forget(last) => {
                state.forgets -= 1;
                state.forget(last);
            }
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![Property::always(super::ALL_IN_EFFECT, |model: &Self, state: &State| {
            let mut steps = Vec::new();
            model.actions(state, &mut steps);
            let is_at_rest = steps.iter().all(is_fault);
            !is_at_rest || (0..model.events).all(|event| state.database.processed.contains(&event))
        })]
    }
}

fn is_fault(action: &Action) -> bool {
    matches!(action, Action::Crash(_) | Action::Save | Action::Restore | Action::Forget(_))
}
