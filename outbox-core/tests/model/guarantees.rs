//! The guarantees, as safety and liveness properties.

use stateright::Property;

use crate::consumer::{InFlight, Step};
use crate::protocol::{Event, Parked, Protocol, State};

pub const ATOMIC: &str = "1. an aggregate and its event are committed together or not at all";
pub const MARKED: &str = "2. what is marked as published is in the stream";
pub const NOT_LOST: &str = "2. what is in the stream is unacknowledged, parked or in effect";
pub const ALL_PUBLISHED: &str = "2. every event is published in the end";
pub const ALL_APPLIED: &str = "2. every event takes effect in the end";
pub const ONE_EFFECT: &str = "3. no event has a second effect";
pub const ONE_EXTERNAL_EFFECT: &str = "3. no external call takes effect twice";
pub const PUBLISHED_IN_ORDER: &str =
    "4. the events of an aggregate are first published in sequence";
pub const IN_ORDER: &str = "4. the events of an aggregate take effect in sequence";
pub const CALLS_OUTSIDE: &str = "5. nothing is called inside a transaction";
/// Not a guarantee, but the purpose of leases.
pub const ONE_RELAY: &str = "two relays have an event in flight only if a lease expired";

// Reachability: without these, the properties above could hold vacuously.
const TAKEN_OVER: &str = "two relays have an event in flight";
const CONSUMERS_RACE: &str = "two consumers are about to apply an event";
const GAP_CLOSED: &str = "a parked event becomes due";

type Properties = Vec<Property<Protocol>>;

pub fn properties(protocol: &Protocol) -> Properties {
    let mut properties = Vec::new();
    if protocol.relays > 0 {
        properties.extend(relay_properties());
    }
    if protocol.consumers > 0 {
        properties.extend(consumer_properties());
    }
    properties
}

fn relay_properties() -> Properties {
    vec![
        Property::always(ATOMIC, |protocol, state: &State| {
            let has_aggregate = |event: Event| event.sequence <= state.aggregates[event.aggregate];
            protocol
                .events()
                .all(|event| has_aggregate(event) == state.outbox.contains_key(&event))
        }),
        Property::always(MARKED, |_, state: &State| {
            state
                .outbox
                .iter()
                .all(|(event, row)| !row.is_published || state.stream.contains(event))
        }),
        Property::eventually(ALL_PUBLISHED, |protocol: &Protocol, state: &State| {
            protocol.events().all(|event| state.stream.contains(&event))
        }),
        Property::always(PUBLISHED_IN_ORDER, |_, state: &State| {
            state
                .stream
                .iter()
                .all(|event| event.sequence == 1 || state.stream.iter().any(|e| e.next() == *event))
        }),
        Property::always(ONE_RELAY, |_, state: &State| {
            let claimed = state
                .relays
                .iter()
                .filter(|relay| relay.lease.is_some_and(|lease| !lease.is_expired));
            let claimed: Vec<&Event> = claimed.flat_map(|relay| relay.claimed.keys()).collect();
            claimed
                .iter()
                .all(|event| claimed.iter().filter(|other| *other == event).count() == 1)
        }),
        Property::sometimes(TAKEN_OVER, |_, state: &State| {
            let mut claimed: Vec<&Event> = state
                .relays
                .iter()
                .flat_map(|relay| relay.claimed.keys())
                .collect();
            claimed.sort();
            claimed.windows(2).any(|pair| pair[0] == pair[1])
        }),
    ]
}

fn consumer_properties() -> Properties {
    vec![
        Property::always(NOT_LOST, |_, state: &State| {
            let is_waiting =
                |event| state.unacked.contains(event) || state.parked.contains_key(event);
            state
                .stream
                .iter()
                .all(|event| is_waiting(event) || state.is_applied(*event))
        }),
        Property::eventually(ALL_APPLIED, |protocol: &Protocol, state: &State| {
            protocol.events().all(|event| state.is_applied(event))
        }),
        Property::always(ONE_EFFECT, |_, state: &State| {
            let count = |effects: &[u8], sequence| {
                effects.iter().filter(|other| **other == sequence).count()
            };
            state.effects.iter().all(|effects| {
                effects
                    .iter()
                    .all(|sequence| count(effects, *sequence) == 1)
            })
        }),
        Property::always(ONE_EXTERNAL_EFFECT, |_, state: &State| {
            state.external_effects.values().all(|count| *count == 1)
        }),
        Property::always(IN_ORDER, |_, state: &State| {
            state.effects.iter().all(|effects| effects.is_sorted())
        }),
        Property::always(CALLS_OUTSIDE, |_, state: &State| {
            !state.has_called_inside_a_transaction
        }),
        Property::sometimes(CONSUMERS_RACE, |_, state: &State| {
            let called = |event| {
                Some(InFlight {
                    event,
                    needs_ack: true,
                    step: Step::Called,
                })
            };
            state.stream.iter().any(|event| {
                state
                    .consumers
                    .iter()
                    .all(|consumer| *consumer == called(*event))
            })
        }),
        Property::sometimes(GAP_CLOSED, |_, state: &State| {
            state
                .parked
                .iter()
                .any(|(event, parked)| event.sequence > 1 && *parked == Parked::Due)
        }),
    ]
}
