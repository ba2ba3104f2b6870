//! A producer's database that goes back behind its own stream: one aggregate, whose confirmation comes from an
//! event that the producer consumes, and whose cancellation comes from a client.

use std::collections::BTreeSet;

use stateright::{Model, Property};

/// What the services do so that no event is mistaken for another. Each rule can be taken away.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rule {
    /// An event under a known sequence is a duplicate only if it is the event that is known.
    TellConflicts,
    /// An event that is appended for another event has an id that follows from that one.
    DeterministicIds,
    /// No event takes a sequence that the stream holds under another id.
    GuardSequences,
    /// Clients are refused while the stream holds what the outbox never had.
    Refuse,
    /// A handler does not run if an operator has restored its effect.
    PriorEffects,
}

#[derive(Debug, Clone)]
pub struct Producer {
    pub faults: u8,
    pub without: Vec<Rule>,
}

/// An event's id: what happened, and a number. Of an event that follows from another, that is its
/// sequence; of any other, the attempt to append it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Id {
    Paid(u8),
    Cancelled(u8),
}

/// What the producer's database holds: the aggregate's events by sequence, and how many are published.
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
    passed_over: BTreeSet<Id>,
    faults_left: u8,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// The consumer of confirmations, which reads again what its database forgot, appends.
    Pay,
    /// A client, once answered.
    Cancel,
    Publish,
    Deliver,
    Save,
    Restore,
    /// `outboxctl incidents resolve`: the stream's events become the outbox's.
    Adopt,
}

impl Producer {
    fn keeps(&self, rule: Rule) -> bool {
        !self.without.contains(&rule)
    }

    fn paid(&self, state: &State) -> Id {
        let sequence = state.database.events.len() as u8 + 1;
        Id::Paid(if self.keeps(Rule::DeterministicIds) { sequence } else { 100 + state.attempts })
    }

    fn deliver(&self, state: &mut State) {
        let (sequence, id) = state.stream[state.delivered];
        state.delivered += 1;
        match state.inbox.get(sequence - 1) {
            None => state.inbox.push(id),
            Some(known) if *known == id => {}
            Some(_) if self.keeps(Rule::TellConflicts) => drop(state.dead.insert(id)),
            Some(_) => drop(state.passed_over.insert(id)),
        }
    }
}

impl State {
    fn has(&self, is_it: impl Fn(&Id) -> bool) -> bool {
        self.database.events.iter().any(is_it)
    }

    fn knows_all(&self) -> bool {
        self.stream.iter().all(|(_, id)| self.database.events.contains(id))
    }

    /// What the stream holds under the sequence that the next event would take.
    fn taken(&self) -> Option<Id> {
        let next = self.database.events.len() + 1;
        self.stream.iter().find(|(sequence, _)| *sequence == next).map(|(_, id)| *id)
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
            passed_over: BTreeSet::new(),
            faults_left: self.faults,
        }]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        let accepts = state.knows_all() || !self.keeps(Rule::Refuse);
        let is_guarded = |id: Id| state.taken().is_some_and(|taken| taken != id) && self.keeps(Rule::GuardSequences);
        let is_paid = state.database.is_confirmation_processed
            || (self.keeps(Rule::PriorEffects) && state.has(|id| matches!(id, Id::Paid(_))));
        let is_cancelled = state.has(|id| matches!(id, Id::Cancelled(_)));
        actions.extend((!is_paid && !is_guarded(self.paid(state))).then_some(Action::Pay));
        actions.extend((accepts && !is_cancelled && state.clients > 0).then_some(Action::Cancel));
        actions.extend((state.database.published < state.database.events.len()).then_some(Action::Publish));
        actions.extend((state.delivered < state.stream.len()).then_some(Action::Deliver));
        actions.extend(state.backup.is_none().then_some(Action::Save));
        let is_client_s = |id| matches!(id, Id::Cancelled(_));
        actions.extend(state.taken().is_some_and(is_client_s).then_some(Action::Adopt));
        actions.extend((state.faults_left > 0 && state.backup.is_some()).then_some(Action::Restore));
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
            Action::Save => state.backup = Some(state.database.clone()),
            Action::Restore => {
                state.faults_left -= 1;
                state.database = state.backup.clone()?;
            }
            Action::Adopt => {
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
            Property::always(super::NOTHING_PASSED_OVER, |_, state: &State| state.passed_over.is_empty()),
            Property::always(super::NO_CONFLICT, |_, state: &State| state.dead.is_empty()),
            Property::always(super::PUBLISHED_ONCE, |_, state: &State| {
                state.stream.iter().filter(|(_, id)| matches!(id, Id::Paid(_))).collect::<BTreeSet<_>>().len() <= 1
            }),
            Property::always(super::ALL_KNOWN, |model: &Self, state: &State| {
                let mut steps = Vec::new();
                model.actions(state, &mut steps);
                let is_at_rest =
                    steps.iter().all(|step| matches!(step, Action::Save | Action::Restore | Action::Cancel));
                !is_at_rest || state.knows_all()
            }),
        ]
    }
}
