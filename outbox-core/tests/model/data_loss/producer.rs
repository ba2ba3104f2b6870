//! A producer's database is restored behind its stream. A consumed event pays its one aggregate,
//! and a client cancels it.

use std::collections::BTreeSet;

use stateright::{Model, Property};

/// The recovery rules. Each can be removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rule {
    /// An event under a known sequence is a duplicate only if it is the event that is known.
    DetectConflicts,
    /// A handler derives event ids from the consumed event.
    DeterministicIds,
    /// No event takes a sequence that the stream holds under another id.
    GuardSequences,
    /// Writes are rejected while the outbox lacks published events.
    WriteBarrier,
    /// A handler does not run if an operator has restored its effect.
    PriorEffects,
}

#[derive(Debug, Clone)]
pub struct Producer {
    pub faults: u8,
    pub without: Vec<Rule>,
}

/// An event id. The number is the sequence for a derived id, or else the append attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Id {
    Paid(u8),
    Cancelled(u8),
}

/// What the producer's database holds: the aggregate's events by sequence, and how many are
/// published.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
struct Database {
    events: Vec<Id>,
    published: usize,
    is_confirmation_processed: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct State {
    database: Database,
    backup: Option<Database>,
    /// Sequence and id.
    stream: Vec<(usize, Id)>,
    attempts: u8,
    /// How many requests to cancel are still to come.
    clients: u8,
    // The consumer.
    delivered: usize,
    inbox: Vec<Id>,
    dead: BTreeSet<Id>,
    false_duplicates: BTreeSet<Id>,
    faults_left: u8,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// The handler appends, also during a replay.
    Pay,
    /// A client request, which is not repeated.
    Cancel,
    Publish,
    Deliver,
    BackUp,
    Restore,
    /// `outboxctl incidents resolve`: the stream's events become the outbox's.
    Backfill,
}

impl Producer {
    fn has_rule(&self, rule: Rule) -> bool {
        !self.without.contains(&rule)
    }

    fn paid(&self, state: &State) -> Id {
        let sequence = state.database.events.len() as u8 + 1;
        Id::Paid(if self.has_rule(Rule::DeterministicIds) {
            sequence
        } else {
            100 + state.attempts
        })
    }

    fn deliver(&self, state: &mut State) {
        let (sequence, id) = state.stream[state.delivered];
        state.delivered += 1;
        match state.inbox.get(sequence - 1) {
            None => state.inbox.push(id),
            Some(known) if *known == id => {}
            Some(_) if self.has_rule(Rule::DetectConflicts) => drop(state.dead.insert(id)),
            Some(_) => drop(state.false_duplicates.insert(id)),
        }
    }
}

impl State {
    fn has(&self, predicate: impl Fn(&Id) -> bool) -> bool {
        self.database.events.iter().any(predicate)
    }

    fn is_reconciled(&self) -> bool {
        self.stream
            .iter()
            .all(|(_, id)| self.database.events.contains(id))
    }

    /// What the stream holds under the sequence that the next event would take.
    fn taken(&self) -> Option<Id> {
        let next = self.database.events.len() + 1;
        self.stream
            .iter()
            .find(|(sequence, _)| *sequence == next)
            .map(|(_, id)| *id)
    }
}

impl Model for Producer {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State {
            database: Database::default(),
            backup: None,
            stream: Vec::new(),
            attempts: 0,
            clients: 2,
            delivered: 0,
            inbox: Vec::new(),
            dead: BTreeSet::new(),
            false_duplicates: BTreeSet::new(),
            faults_left: self.faults,
        }]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        let accepts = state.is_reconciled() || !self.has_rule(Rule::WriteBarrier);
        let is_guarded = |id: Id| {
            state.taken().is_some_and(|taken| taken != id) && self.has_rule(Rule::GuardSequences)
        };
        let is_paid = state.database.is_confirmation_processed
            || (self.has_rule(Rule::PriorEffects) && state.has(|id| matches!(id, Id::Paid(_))));
        let is_cancelled = state.has(|id| matches!(id, Id::Cancelled(_)));
        actions.extend((!is_paid && !is_guarded(self.paid(state))).then_some(Action::Pay));
        actions.extend((accepts && !is_cancelled && state.clients > 0).then_some(Action::Cancel));
        actions.extend(
            (state.database.published < state.database.events.len()).then_some(Action::Publish),
        );
        actions.extend((state.delivered < state.stream.len()).then_some(Action::Deliver));
        actions.extend(state.backup.is_none().then_some(Action::BackUp));
        let is_from_client = |id| matches!(id, Id::Cancelled(_));
        actions.extend(
            state
                .taken()
                .is_some_and(is_from_client)
                .then_some(Action::Backfill),
        );
        actions
            .extend((state.faults_left > 0 && state.backup.is_some()).then_some(Action::Restore));
    }

    fn next_state(&self, before: &State, action: Action) -> Option<State> {
        let mut state = before.clone();
        match action {
            Action::Pay => {
                let id = self.paid(&state);
                state.database.is_confirmation_processed = true;
                state.attempts += 1;
                state.database.events.push(id);
            }
            Action::Cancel => {
                state.attempts += 1;
                state.clients -= 1;
                state.database.events.push(Id::Cancelled(state.attempts));
            }
            Action::Publish => {
                let id = state.database.events[state.database.published];
                state.database.published += 1;
                state.stream.push((state.database.published, id));
            }
            Action::Deliver => self.deliver(&mut state),
            Action::BackUp => state.backup = Some(state.database.clone()),
            Action::Restore => {
                state.faults_left -= 1;
                state.database = state.backup.clone()?;
            }
            Action::Backfill => {
                while let Some(id) = state.taken() {
                    state.database.events.push(id);
                }
                state.database.published = state.database.events.len();
            }
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(super::NO_FALSE_DUPLICATE, |_, state: &State| {
                state.false_duplicates.is_empty()
            }),
            Property::always(super::NO_CONFLICT, |_, state: &State| state.dead.is_empty()),
            Property::always(super::PUBLISHED_ONCE, |_, state: &State| {
                state
                    .stream
                    .iter()
                    .filter(|(_, id)| matches!(id, Id::Paid(_)))
                    .collect::<BTreeSet<_>>()
                    .len()
                    <= 1
            }),
            Property::always(super::RECONCILED, |model: &Self, state: &State| {
                let mut steps = Vec::new();
                model.actions(state, &mut steps);
                let is_quiescent = steps
                    .iter()
                    .all(|step| matches!(step, Action::BackUp | Action::Restore | Action::Cancel));
                !is_quiescent || state.is_reconciled()
            }),
        ]
    }
}
