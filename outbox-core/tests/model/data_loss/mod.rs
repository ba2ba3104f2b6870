//! Stores that forget, as three models: the relays under a broker that forgets, the consumers under a
//! database that goes back, and the producer whose database is behind its own stream.
//!
//! As in the models beside this one, the checker goes through all runs within the bounds, and then shows
//! the run that breaks the promise when a rule is taken away. What a run must have reached at its end is
//! asked of every moment at which only a fault could happen next.

mod consumer;
mod producer;
mod relay;

use std::fmt::Debug;
use std::hash::Hash;

use consumer::Consumers;
use producer::Producer;
use relay::Relays;
use stateright::{Checker, HasDiscoveries, Model};

const ALL_HELD: &str = "the stream holds every event when nothing moves any more";
const ALL_IN_EFFECT: &str = "every event is in effect when nothing moves any more";
const NOTHING_PASSED_OVER: &str = "no event passes as a duplicate of another";
const ALL_KNOWN: &str = "the outbox knows all of its stream when nothing moves any more";
const PUBLISHED_ONCE: &str = "no effect is published under two ids";
const NO_CONFLICT: &str = "no event takes the sequence of another";

fn assert_kept<M>(model: M)
where
    M: Model + Clone + Send + Sync + 'static,
    M::State: Clone + Debug + Hash + PartialEq + Send + Sync,
    M::Action: Clone + Debug + PartialEq + Send + Sync,
{
    let checker = model.checker().threads(2).spawn_bfs().join();
    println!("{} states", checker.unique_state_count());
    checker.assert_properties();
}

/// The checker finds a run that breaks `property`.
fn assert_broken<M>(property: &'static str, model: M)
where
    M: Model + Clone + Send + Sync + 'static,
    M::State: Clone + Debug + Hash + PartialEq + Send + Sync,
    M::Action: Clone + Debug + PartialEq + Send + Sync,
{
    let checker = model.checker().finish_when(HasDiscoveries::AllOf([property].into())).spawn_bfs().join();
    let run = checker.discovery(property).map(|path| path.into_actions());
    println!("{property}: broken within {} states by {run:?}", checker.unique_state_count());
    assert!(run.is_some(), "{property}: no run breaks it");
}

fn relays(faults: u8, without: &[relay::Rule]) -> Relays {
    Relays { events: 2, relays: 2, faults, without: without.to_vec() }
}

fn consumers(without: &[consumer::Rule]) -> Consumers {
    Consumers { events: 2, workers: 2, crashes: 0, restores: 1, truncations: 0, without: without.to_vec() }
}

fn producer(without: &[producer::Rule]) -> Producer {
    Producer { faults: 2, without: without.to_vec() }
}

#[test]
fn relays_publish_again_what_a_broker_forgot() {
    assert_kept(relays(2, &[]));
}

#[test]
fn relays_that_do_not_notice_lose_the_tail() {
    assert_broken(ALL_HELD, relays(1, &[relay::Rule::Notice]));
}

/// Others have taken the positions, so that the numbers look right.
#[test]
fn relays_that_compare_numbers_only_lose_the_tail() {
    assert_broken(ALL_HELD, relays(2, &[relay::Rule::CompareTheMessage]));
}

/// The ack is of the time before the loss, and the mark comes after the other relay's check.
#[test]
fn a_mark_after_another_relays_check_loses_an_event() {
    assert_broken(ALL_HELD, relays(2, &[relay::Rule::MarkUnderTheCheck]));
}

#[test]
fn a_mark_without_the_lease_undoes_that_an_event_was_made_ready() {
    assert_broken(ALL_HELD, relays(2, &[relay::Rule::Fence]));
}

#[test]
fn an_old_message_id_is_swallowed_by_the_duplicate_window() {
    assert_broken(ALL_HELD, relays(1, &[relay::Rule::NewMessageId]));
}

#[test]
fn consumers_read_again_what_their_database_forgot() {
    assert_kept(Consumers { crashes: 1, ..consumers(&[]) });
    assert_kept(Consumers { restores: 2, ..consumers(&[]) });
    assert_kept(Consumers { workers: 1, truncations: 1, ..consumers(&[]) });
}

#[test]
#[ignore = "long drill: many states"]
fn consumers_read_again_what_their_database_and_their_broker_forgot() {
    assert_kept(Consumers { truncations: 1, ..consumers(&[]) });
    assert_kept(Consumers { events: 3, workers: 1, truncations: 1, ..consumers(&[]) });
    assert_kept(Consumers { restores: 0, truncations: 1, crashes: 1, ..consumers(&[]) });
}

#[test]
fn without_a_replay_a_restore_loses_effects() {
    assert_broken(ALL_IN_EFFECT, consumers(&[consumer::Rule::Replay]));
}

#[test]
fn a_checkpoint_from_before_a_restore_hides_its_loss() {
    assert_broken(ALL_IN_EFFECT, consumers(&[consumer::Rule::FenceCheckpoints]));
}

#[test]
fn a_replay_up_to_the_ack_floor_misses_a_late_ack() {
    assert_broken(ALL_IN_EFFECT, consumers(&[consumer::Rule::ReplayUpToDelivered]));
}

#[test]
fn an_ack_on_a_new_connection_may_acknowledge_another_message() {
    let protocol = consumers(&[consumer::Rule::FenceAcks]);
    assert_broken(ALL_IN_EFFECT, Consumers { restores: 0, truncations: 1, crashes: 1, ..protocol });
}

#[test]
fn a_checkpoint_of_a_truncated_stream_skips_new_messages() {
    let protocol = consumers(&[consumer::Rule::ValidateCheckpoints]);
    assert_broken(ALL_IN_EFFECT, Consumers { workers: 1, truncations: 1, ..protocol });
}

#[test]
fn a_handler_that_ignores_its_prior_effect_publishes_it_twice() {
    assert_broken(PUBLISHED_ONCE, producer(&[producer::Rule::PriorEffects]));
}

#[test]
fn a_producer_behind_its_stream_takes_no_sequence_twice() {
    assert_kept(producer(&[]));
}

#[test]
fn a_conflict_that_passes_as_duplicate_is_silent() {
    use producer::Rule::{GuardSequences, Refuse, TellConflicts};
    assert_broken(NOTHING_PASSED_OVER, producer(&[TellConflicts, Refuse, GuardSequences]));
}

/// The client's cancellation is forgotten, and its sequence is free for what follows from the confirmation.
#[test]
fn a_consumer_that_goes_on_takes_the_sequence_of_a_forgotten_request() {
    assert_broken(NO_CONFLICT, producer(&[producer::Rule::GuardSequences]));
}

#[test]
fn random_ids_of_derived_events_conflict_when_they_are_appended_again() {
    use producer::Rule::{DeterministicIds, GuardSequences};
    assert_broken(NO_CONFLICT, producer(&[DeterministicIds, GuardSequences]));
    // Guarded, it waits for ever for an event that nobody can append again.
    assert_broken(ALL_KNOWN, producer(&[DeterministicIds]));
}

#[test]
fn a_producer_that_accepts_writes_while_behind_takes_a_sequence_twice() {
    use producer::Rule::{GuardSequences, Refuse};
    assert_broken(NO_CONFLICT, producer(&[Refuse, GuardSequences]));
}
