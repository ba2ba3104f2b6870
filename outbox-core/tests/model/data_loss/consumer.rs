//! `InboxCheck`: a consumer's database is restored, and the broker may lose the tail of its stream.
//!
//! Each worker consumes one message at a time, while its reconciler runs concurrently. Ordering,
//! parking and dead letters are in the model beside this folder.

use std::collections::{BTreeMap, BTreeSet};

use stateright::{Model, Property};

/// The rules of the reconciler. Each can be removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rule {
    /// In a new epoch, the messages after the checkpoint are delivered again.
    Replay,
    /// That includes the delivered messages above the ack floor.
    ReplayUpToDelivered,
    /// A checkpoint is recorded only in the epoch in which it was established.
    FenceCheckpoints,
    /// A message is acknowledged only on the connection that fetched it.
    FenceAcks,
    /// A checkpoint is invalid if the stream has another message at its sequence.
    ValidateCheckpoints,
}

#[derive(Debug, Clone)]
pub struct Consumers {
    pub events: usize,
    pub workers: usize,
    pub crashes: u8,
    pub restores: u8,
    pub truncations: u8,
    pub without: Vec<Rule>,
}

/// An event, and the number of truncations left when it was stored, which stands for the broker's
/// timestamp.
type Message = (usize, u8);

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
struct Database {
    processed: BTreeSet<usize>,
    checkpoints: BTreeMap<usize, Message>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
struct Worker {
    in_flight: Option<InFlight>,
    /// `None` until the first check in this epoch and on this connection.
    unverified_up_to: Option<usize>,
    has_checked: bool,
    pending_checkpoint: Option<(usize, Message)>,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct InFlight {
    sequence: usize,
    event: usize,
    is_committed: bool,
    connection: u8,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct State {
    /// Sequences start at 1.
    stream: Vec<Message>,
    delivered: usize,
    acknowledged: BTreeSet<usize>,
    database: Database,
    backup: Option<Database>,
    workers: Vec<Worker>,
    crashes: u8,
    restores: u8,
    truncations: u8,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    Publish(usize),
    Check(usize),
    RecordCheckpoint(usize),
    Deliver(usize, usize),
    Commit(usize),
    Acknowledge(usize),
    Crash(usize),
    BackUp,
    Restore,
    /// The broker restarts with a stream that ends here.
    Truncate(usize),
}

impl Consumers {
    fn has_rule(&self, rule: Rule) -> bool {
        !self.without.contains(&rule)
    }

    fn check(&self, state: &mut State, n: usize) {
        let State {
            stream, database, ..
        } = state;
        database.checkpoints.retain(|sequence, message| {
            stream
                .get(sequence - 1)
                .is_some_and(|now| now == message || !self.has_rule(Rule::ValidateCheckpoints))
        });
        let verified = database.checkpoints.keys().copied().max().unwrap_or(0);
        let ack_floor = (1..)
            .take_while(|sequence| state.acknowledged.contains(sequence))
            .count();
        let delivered = if self.has_rule(Rule::ReplayUpToDelivered) {
            state.delivered
        } else {
            ack_floor
        };
        let worker = &mut state.workers[n];
        let next = if worker.has_checked && worker.unverified_up_to.is_none() {
            delivered
        } else {
            ack_floor
        };
        let last = next.min(*worker.unverified_up_to.get_or_insert(delivered));
        if self.has_rule(Rule::Replay) {
            database
                .processed
                .extend((verified..last).map(|index| stream[index].0));
        }
        worker.has_checked = true;
        worker.pending_checkpoint = (next > verified).then(|| (next, stream[next - 1]));
    }

    fn start_epoch(&self, state: &mut State) {
        for worker in &mut state.workers {
            worker.unverified_up_to = None;
            worker
                .pending_checkpoint
                .take_if(|_| self.has_rule(Rule::FenceCheckpoints));
        }
    }

    fn is_quiescent(&self, state: &State) -> bool {
        let mut actions = Vec::new();
        self.actions(state, &mut actions);
        actions.into_iter().all(|action| {
            matches!(
                action,
                Action::Crash(_) | Action::BackUp | Action::Restore | Action::Truncate(_)
            ) || self.next_state(state, action).as_ref() == Some(state)
        })
    }
}

impl Model for Consumers {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        let Self {
            crashes,
            restores,
            truncations,
            ..
        } = *self;
        vec![State {
            workers: vec![Worker::default(); self.workers],
            crashes,
            restores,
            truncations,
            ..State::default()
        }]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        let is_unpublished = |event: &usize| state.stream.iter().all(|message| message.0 != *event);
        actions.extend((0..self.events).filter(is_unpublished).map(Action::Publish));
        let deliverable = (1..=state.stream.len().min(state.delivered + 1))
            .filter(|at| !state.acknowledged.contains(at));
        for (n, worker) in state.workers.iter().enumerate() {
            match &worker.in_flight {
                Some(InFlight {
                    is_committed: true, ..
                }) => actions.push(Action::Acknowledge(n)),
                Some(_) => actions.push(Action::Commit(n)),
                None => actions.extend(
                    deliverable
                        .clone()
                        .map(|sequence| Action::Deliver(n, sequence)),
                ),
            }
            actions.push(if worker.pending_checkpoint.is_some() {
                Action::RecordCheckpoint(n)
            } else {
                Action::Check(n)
            });
            actions.extend((state.crashes > 0).then_some(Action::Crash(n)));
        }
        if state.restores > 0 {
            actions.push(if state.backup.is_some() {
                Action::Restore
            } else {
                Action::BackUp
            });
        }
        actions.extend(
            (0..state.stream.len())
                .filter(|_| state.truncations > 0)
                .map(Action::Truncate),
        );
    }

    fn next_state(&self, before: &State, action: Action) -> Option<State> {
        let mut state = before.clone();
        let connection = state.truncations;
        match action {
            Action::Publish(event) => state.stream.push((event, state.truncations)),
            Action::Check(n) => self.check(&mut state, n),
            Action::RecordCheckpoint(n) => {
                let (sequence, message) = state.workers[n].pending_checkpoint.take()?;
                state
                    .database
                    .checkpoints
                    .entry(sequence)
                    .or_insert(message);
            }
            Action::Deliver(n, sequence) => {
                state.delivered = state.delivered.max(sequence);
                let event = state.stream[sequence - 1].0;
                state.workers[n].in_flight = Some(InFlight {
                    sequence,
                    event,
                    is_committed: false,
                    connection,
                });
            }
            Action::Commit(n) => {
                let message = state.workers[n].in_flight.as_mut()?;
                message.is_committed = true;
                state.database.processed.insert(message.event);
            }
            Action::Acknowledge(n) => {
                let message = state.workers[n].in_flight.take()?;
                // The broker applies an ack to whatever it has delivered under this sequence.
                if message.sequence <= state.delivered
                    && (message.connection == connection || !self.has_rule(Rule::FenceAcks))
                {
                    state.acknowledged.insert(message.sequence);
                }
            }
            Action::Crash(n) => {
                state.crashes -= 1;
                state.workers[n] = Worker::default();
            }
            Action::BackUp => state.backup = Some(state.database.clone()),
            Action::Restore => {
                state.restores -= 1;
                state.database = state
                    .backup
                    .take_if(|_| state.restores == 0)
                    .or(state.backup.clone())?;
                self.start_epoch(&mut state);
            }
            Action::Truncate(last) => {
                state.truncations -= 1;
                state.stream.truncate(last);
                state.delivered = state.delivered.min(last);
                state.acknowledged.retain(|sequence| *sequence <= last);
                self.start_epoch(&mut state);
            }
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![Property::always(
            super::ALL_APPLIED,
            |model: &Self, state: &State| {
                state.database.processed.len() == model.events || !model.is_quiescent(state)
            },
        )]
    }
}
