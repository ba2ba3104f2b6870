//! A relay that reads the write-ahead log, beside polling.
//!
//! One aggregate and its events. A reader sees each event once, in the order of the commits, and it may see a commit
//! before other sessions do. Left out: the grace time, because polling may take an event at any moment here, and
//! leases.

use std::collections::BTreeSet;

use stateright::{Checker, HasDiscoveries, Model, Property};

const IN_ORDER: &str = "the events are first published in sequence";
const MARKED: &str = "what is marked as published is in the stream";
const ALL_PUBLISHED: &str = "the stream holds every event when nothing moves any more";

/// What the relay does so that the log is only the fast way. Each rule can be taken away, to see what it is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Rule {
    /// An event from the log is sent only if every earlier one is known to be published.
    KnowTheEarlier,
    /// The database's answer about the earlier ones counts only if it sees the event itself.
    SeeTheEvent,
    /// An event is marked after its ack.
    MarkAfterAck,
    /// Polling publishes every event without a mark.
    PollTheRest,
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
    /// The last event that the log has, and the last one that other sessions see.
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
    Show,
    /// The reader takes the next event from the log, and sends it or leaves it.
    Read,
    Ack,
    LoseTheMessage,
    LoseTheAck,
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
    fn keeps(&self, rule: Rule) -> bool {
        self.without != Some(rule)
    }

    fn may_send(&self, state: &State, event: usize) -> bool {
        let earlier_are_marked = (1..event.min(state.visible + 1)).all(|earlier| state.marked.contains(&earlier));
        let is_seen = event <= state.visible || !self.keeps(Rule::SeeTheEvent);
        let is_next = event == 1 || state.reader.acked == event - 1 || (is_seen && earlier_are_marked);
        is_next || !self.keeps(Rule::KnowTheEarlier)
    }

    /// The events that the reader may mark: other sessions must see them.
    fn markable(&self, state: &State) -> BTreeSet<usize> {
        let early = state.reader.sent.filter(|_| !self.keeps(Rule::MarkAfterAck));
        let events = state.reader.unmarked.iter().copied().chain(early);
        events.filter(|event| *event <= state.visible && !state.marked.contains(event)).collect()
    }
}

impl Model for Wal {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        let (marked, stream) = (BTreeSet::new(), BTreeSet::new());
        let (reader, polling, faults_left) = (Reader::default(), None, self.faults);
        vec![State { logged: 0, visible: 0, marked, stream, reader, polling, faults_left }]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        actions.extend((1..=self.events - state.logged).map(Action::Commit));
        actions.extend((state.visible < state.logged).then_some(Action::Show));
        match state.reader.sent {
            Some(_) => actions.push(Action::Ack),
            None => actions.extend((state.reader.read < state.logged).then_some(Action::Read)),
        }
        actions.extend((!self.markable(state).is_empty()).then_some(Action::Mark));
        let has_unmarked = state.marked.len() < state.visible && self.keeps(Rule::PollTheRest);
        match state.polling {
            Some(_) => actions.push(Action::Publish),
            None => actions.extend(has_unmarked.then_some(Action::Claim)),
        }
        if state.faults_left > 0 {
            actions.push(Action::CrashReader);
            if state.reader.sent.is_some() {
                actions.extend([Action::LoseTheMessage, Action::LoseTheAck]);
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
            Action::Show => state.visible = state.logged,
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
            Action::LoseTheMessage => reader.sent = None,
            Action::LoseTheAck => state.stream.extend(reader.sent.take()),
            Action::Mark => {
                let events = self.markable(before);
                reader.unmarked.retain(|event| !events.contains(event));
                state.marked.extend(events);
            }
            Action::CrashReader => *reader = Reader { read: state.logged, ..Reader::default() },
            Action::Claim => state.polling = (1..=state.visible).find(|event| !state.marked.contains(event)),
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
                state.stream.iter().all(|event| *event == 1 || state.stream.contains(&(event - 1)))
            }),
            Property::always(MARKED, |_, state: &State| state.marked.is_subset(&state.stream)),
            Property::always(ALL_PUBLISHED, |model: &Self, state: &State| {
                let mut steps = Vec::new();
                model.actions(state, &mut steps);
                !steps.iter().all(is_fault) || state.stream.len() == model.events
            }),
        ]
    }
}

fn is_fault(action: &Action) -> bool {
    matches!(action, Action::CrashReader | Action::CrashPolling | Action::LoseTheMessage | Action::LoseTheAck)
}

fn assert_broken(property: &'static str, rule: Rule) {
    let model = Wal { events: 3, faults: 2, without: Some(rule) };
    let checker = model.checker().finish_when(HasDiscoveries::AllOf([property].into())).spawn_bfs().join();
    println!("{property}: broken by {:?}", checker.discovery(property).map(|path| path.into_actions()));
    checker.assert_any_discovery(property);
}

#[test]
fn a_reader_beside_polling_publishes_all_events_in_order() {
    Wal { events: 4, faults: 3, without: None }.checker().threads(2).spawn_bfs().join().assert_properties();
}

#[test]
fn a_reader_without_the_order_rule_steps_over_a_lost_message() {
    assert_broken(IN_ORDER, Rule::KnowTheEarlier);
}

/// Both events are of one transaction, which no other session sees yet.
#[test]
fn an_answer_that_does_not_see_the_event_says_nothing_of_the_earlier_ones() {
    assert_broken(IN_ORDER, Rule::SeeTheEvent);
}

#[test]
fn a_reader_that_marks_before_the_ack_loses_an_event() {
    assert_broken(MARKED, Rule::MarkAfterAck);
}

#[test]
fn a_reader_without_polling_loses_what_it_has_read() {
    assert_broken(ALL_PUBLISHED, Rule::PollTheRest);
}
