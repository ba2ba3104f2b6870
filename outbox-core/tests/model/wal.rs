//! A WAL reader with polling as its fallback.
//!
//! One aggregate and its events. A reader sees each event once, in the order of the commits, and it
//! may see a commit before other sessions do. Left out: the grace time, because polling may take an
//! event at any moment here, and leases.

use std::collections::BTreeSet;

use stateright::{Checker, HasDiscoveries, Model, Property};

const IN_ORDER: &str = "the events are first published in sequence";
const MARKED: &str = "what is marked as published is in the stream";
const ALL_PUBLISHED: &str = "the stream holds every event at quiescence";

/// The WAL reader's rules. Each can be removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Rule {
    /// An event from the WAL is sent only if every earlier one is known to be published.
    CheckPredecessors,
    /// The database's response about the earlier ones counts only if it sees the event itself.
    RequireVisibility,
    /// An event is marked after its ack.
    MarkAfterAck,
    /// Polling publishes every event without a mark.
    PollFallback,
}

#[derive(Debug, Clone)]
struct Wal {
    events: usize,
    faults: u8,
    without: Option<Rule>,
}

/// Events are numbers from 1, as their sequences are.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct State {
    /// The last event that the WAL has, and the last one that other sessions see.
    logged: usize,
    visible: usize,
    marked: BTreeSet<usize>,
    stream: BTreeSet<usize>,
    reader: Reader,
    polling: Option<usize>,
    faults_left: u8,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
struct Reader {
    /// The last event that it has read.
    read: usize,
    sent: Option<usize>,
    /// The last event for which it has an ack.
    acked: usize,
    unmarked: BTreeSet<usize>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Action {
    /// Commits this number of events in one transaction.
    Commit(usize),
    /// Other sessions see what is committed.
    MakeVisible,
    /// The reader takes the next event from the WAL, and sends it or leaves it.
    Read,
    Ack,
    LoseMessage,
    LoseAck,
    Mark,
    /// The next reader begins at the present.
    CrashReader,
    /// Polling claims the first event without a mark.
    Claim,
    /// Its event is stored and marked.
    Publish,
    CrashPolling,
}

impl Wal {
    fn has_rule(&self, rule: Rule) -> bool {
        self.without != Some(rule)
    }

    fn may_send(&self, state: &State, event: usize) -> bool {
        let earlier_are_marked =
            (1..event.min(state.visible + 1)).all(|earlier| state.marked.contains(&earlier));
        let is_seen = event <= state.visible || !self.has_rule(Rule::RequireVisibility);
        let is_next =
            event == 1 || state.reader.acked == event - 1 || (is_seen && earlier_are_marked);
        is_next || !self.has_rule(Rule::CheckPredecessors)
    }

    /// The events that the reader may mark: other sessions must see them.
    fn markable(&self, state: &State) -> BTreeSet<usize> {
        let early = state
            .reader
            .sent
            .filter(|_| !self.has_rule(Rule::MarkAfterAck));
        let events = state.reader.unmarked.iter().copied().chain(early);
        events
            .filter(|event| *event <= state.visible && !state.marked.contains(event))
            .collect()
    }
}

impl Model for Wal {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        let marked = BTreeSet::new();
        let stream = BTreeSet::new();
        let reader = Reader::default();
        let polling = None;
        let faults_left = self.faults;
        vec![State {
            logged: 0,
            visible: 0,
            marked,
            stream,
            reader,
            polling,
            faults_left,
        }]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        actions.extend((1..=self.events - state.logged).map(Action::Commit));
        actions.extend((state.visible < state.logged).then_some(Action::MakeVisible));
        match state.reader.sent {
            Some(_) => actions.push(Action::Ack),
            None => actions.extend((state.reader.read < state.logged).then_some(Action::Read)),
        }
        actions.extend((!self.markable(state).is_empty()).then_some(Action::Mark));
        let has_unmarked = state.marked.len() < state.visible && self.has_rule(Rule::PollFallback);
        match state.polling {
            Some(_) => actions.push(Action::Publish),
            None => actions.extend(has_unmarked.then_some(Action::Claim)),
        }
        if state.faults_left > 0 {
            actions.push(Action::CrashReader);
            if state.reader.sent.is_some() {
                actions.extend([Action::LoseMessage, Action::LoseAck]);
            }
            actions.extend(state.polling.map(|_| Action::CrashPolling));
        }
    }

    fn next_state(&self, before: &State, action: Action) -> Option<State> {
        let mut state = before.clone();
        state.faults_left -= u8::from(is_fault(&action));
        let reader = &mut state.reader;
        match action {
            Action::Commit(events) => state.logged += events,
            Action::MakeVisible => state.visible = state.logged,
            Action::Read => {
                reader.read += 1;
                reader.sent = Some(reader.read).filter(|event| self.may_send(before, *event));
            }
            Action::Ack => {
                let event = reader.sent.take()?;
                reader.acked = event;
                reader.unmarked.insert(event);
                state.stream.insert(event);
            }
            Action::LoseMessage => reader.sent = None,
            Action::LoseAck => state.stream.extend(reader.sent.take()),
            Action::Mark => {
                let events = self.markable(before);
                reader.unmarked.retain(|event| !events.contains(event));
                state.marked.extend(events);
            }
            Action::CrashReader => {
                *reader = Reader {
                    read: state.logged,
                    ..Reader::default()
                }
            }
            Action::Claim => {
                state.polling = (1..=state.visible).find(|event| !state.marked.contains(event))
            }
            Action::Publish => {
                let event = state.polling.take()?;
                state.stream.insert(event);
                state.marked.insert(event);
            }
            Action::CrashPolling => state.polling = None,
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(IN_ORDER, |_, state: &State| {
                state
                    .stream
                    .iter()
                    .all(|event| *event == 1 || state.stream.contains(&(event - 1)))
            }),
            Property::always(MARKED, |_, state: &State| {
                state.marked.is_subset(&state.stream)
            }),
            Property::always(ALL_PUBLISHED, |model: &Self, state: &State| {
                let mut steps = Vec::new();
                model.actions(state, &mut steps);
                !steps.iter().all(is_fault) || state.stream.len() == model.events
            }),
        ]
    }
}

fn is_fault(action: &Action) -> bool {
    matches!(
        action,
        Action::CrashReader | Action::CrashPolling | Action::LoseMessage | Action::LoseAck
    )
}

fn assert_violated(property: &'static str, rule: Rule) {
    let model = Wal {
        events: 3,
        faults: 2,
        without: Some(rule),
    };
    let checker = model
        .checker()
        .finish_when(HasDiscoveries::AllOf([property].into()))
        .spawn_bfs()
        .join();
    println!(
        "{property}: broken by {:?}",
        checker.discovery(property).map(|path| path.into_actions())
    );
    checker.assert_any_discovery(property);
}

#[test]
fn a_reader_beside_polling_publishes_all_events_in_order() {
    Wal {
        events: 4,
        faults: 3,
        without: None,
    }
    .checker()
    .threads(2)
    .spawn_bfs()
    .join()
    .assert_properties();
}

#[test]
fn a_reader_without_the_order_rule_steps_over_a_lost_message() {
    assert_violated(IN_ORDER, Rule::CheckPredecessors);
}

/// Both events are of one transaction, which no other session sees yet.
#[test]
fn a_predecessor_check_before_the_commit_is_visible_breaks_the_order() {
    assert_violated(IN_ORDER, Rule::RequireVisibility);
}

#[test]
fn a_reader_that_marks_before_the_ack_loses_an_event() {
    assert_violated(MARKED, Rule::MarkAfterAck);
}

#[test]
fn a_reader_without_polling_loses_what_it_has_read() {
    assert_violated(ALL_PUBLISHED, Rule::PollFallback);
}
