//! Decides which messages one pass of the inbox check looks at, and where the checkpoint goes.
//! Read `mod.rs` first. This module is only its arithmetic, and the test has examples.
//!
//! Every number here is a stream sequence. A pass takes the messages that the broker has settled
//! since the checkpoint, and divides them at `unverified_up_to`:
//!
//! ```text
//!          checkpoint        unverified_up_to            settled
//! -------------|---------------------|----------------------|-------------> stream
//!  the inbox   | deliver again: the  | look up a sample:    | left to a
//!  has these   | acks prove nothing  | the acks are trusted | later pass
//! ```
//!
//! Most passes have nothing to deliver again, because the checkpoint is past `unverified_up_to`.

use std::ops::RangeInclusive;

/// Whether the database or the broker may have lost data since the last complete pass.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Continuity {
    /// There is no sign of a loss: the `Conditions` are those of the last pass.
    Unbroken,
    /// This is the first pass of a process that is still on its first broker connection. The
    /// process cannot know what happened before it started.
    ProcessStart,
    /// The database epoch, the broker connection or the durable consumer's start has changed.
    Broken,
}

/// What a pass knows before it reads any message.
#[derive(Debug, Clone, Copy)]
pub(super) struct Positions {
    /// The last valid checkpoint, if there is one.
    pub checkpoint: Option<u64>,
    /// The subscription will never get the messages up to here, because the stream has removed them
    /// or because they are before the subscription's start.
    pub skipped: u64,
    /// The broker has an ack for each message that it has delivered up to here.
    pub ack_floor: u64,
    /// The last message that the broker has delivered to any instance.
    pub delivered: u64,
    /// True if the broker has nothing to deliver and waits for no ack.
    pub is_idle: bool,
    /// The last message of the stream.
    pub stream_end: u64,
    /// The `stream_end` of the previous pass, or 0.
    pub previous_stream_end: u64,
    /// The [`Pass::unverified_up_to`] of the previous pass, or 0.
    pub unverified_up_to: u64,
}

/// What a pass has to do. No range is empty.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Pass {
    /// The messages to deliver again, because the inbox may have lost them.
    pub redeliver: Option<RangeInclusive<u64>>,
    /// The messages of which to look up a sample. The inbox has them all, unless another database
    /// has taken some.
    pub sample: Option<RangeInclusive<u64>>,
    /// The checkpoint to record afterwards, or `None` if the present one stays.
    pub checkpoint: Option<u64>,
    /// After the pass, no message up to here is still on its way to the inbox.
    pub complete_up_to: u64,
    /// The last message that was delivered before the latest possible loss. The ack of such a
    /// message proves nothing, because a restore may have undone the commit that came before it.
    pub unverified_up_to: u64,
}

pub(super) fn plan(positions: Positions, continuity: Continuity) -> Pass {
    let verified = positions.checkpoint.unwrap_or(0);
    let settled = settled_up_to(positions, continuity).max(positions.skipped);
    let accounted_for = verified.max(positions.skipped);

    // The pass covers the messages from `first` to `last`.
    let (first, last) = match continuity {
        // A process usually starts beside other instances, which have the unacknowledged messages
        // in flight. Delivering those here would repeat their external calls, so each of them is
        // left to the pass that finds it settled.
        Continuity::Unbroken | Continuity::ProcessStart => (accounted_for + 1, settled),
        // This pass also takes the unacknowledged messages, even those below the checkpoint. An
        // earlier pass may have delivered them and moved the checkpoint, and its acks may then
        // have been lost with their connection.
        Continuity::Broken => (
            accounted_for.min(settled) + 1,
            settled.max(positions.delivered),
        ),
    };

    let (unverified_up_to, sample) = match continuity {
        Continuity::Unbroken => {
            let first_trusted = first.max(positions.unverified_up_to + 1);
            (positions.unverified_up_to, non_empty(first_trusted..=last))
        }
        // Nothing that was delivered so far can be trusted, so there is nothing to sample.
        Continuity::ProcessStart | Continuity::Broken => (positions.delivered, None),
    };

    let needs_checkpoint = last > verified || positions.checkpoint.is_none();
    Pass {
        redeliver: non_empty(first..=last.min(unverified_up_to)),
        sample,
        checkpoint: needs_checkpoint.then_some(last),
        complete_up_to: last.max(verified),
        unverified_up_to,
    }
}

/// Returns the last message up to which the broker has nothing to deliver and expects no ack.
///
/// That is usually the ack floor. But the floor stays behind messages that the subscription's
/// filter does not match, and the checkpoint must pass those too. Otherwise:
///
/// 1. The consumer acknowledges message 10, and messages 11 to 20 have other subjects.
/// 2. The ack floor and the checkpoint stay at 10.
/// 3. Messages 11 to 20 expire, and the check reports that the inbox has missed them.
///
/// So an idle durable consumer counts as settled up to the end of the stream. It must be the end
/// that the previous pass saw, because a pass reads the durable before the stream, and a message
/// may arrive in between. After a possible loss, or if the stream has shrunk, that end is not used.
fn settled_up_to(positions: Positions, continuity: Continuity) -> u64 {
    let is_previous_end_valid =
        continuity == Continuity::Unbroken && positions.previous_stream_end <= positions.stream_end;
    if positions.is_idle && is_previous_end_valid {
        positions.ack_floor.max(positions.previous_stream_end)
    } else {
        positions.ack_floor
    }
}

fn non_empty(range: RangeInclusive<u64>) -> Option<RangeInclusive<u64>> {
    (!range.is_empty()).then_some(range)
}

#[cfg(test)]
mod tests {
    use super::Continuity::{Broken, ProcessStart, Unbroken};
    use super::*;

    /// Since checkpoint 6, messages 7 to 10 were acknowledged. Messages 11 and 12 are in flight,
    /// and 13 to 20 are not delivered yet.
    const BUSY: Positions = Positions {
        checkpoint: Some(6),
        skipped: 0,
        ack_floor: 10,
        delivered: 12,
        is_idle: false,
        stream_end: 20,
        previous_stream_end: 15,
        unverified_up_to: 0,
    };

    /// Everything up to checkpoint 10 is acknowledged, and the filter matches none of 11 to 20.
    const IDLE: Positions = Positions {
        checkpoint: Some(10),
        delivered: 10,
        is_idle: true,
        ..BUSY
    };

    #[test]
    fn each_situation_gets_its_pass() {
        // The last column is (redeliver, sample, checkpoint, complete_up_to, unverified_up_to).
        #[rustfmt::skip]
        let cases = [
            ("an ordinary pass samples the new acks, and moves the checkpoint to the ack floor",
             Unbroken, BUSY,
             (None, Some(7..=10), Some(10), 10, 0)),
            ("without a new ack, there is nothing to do",
             Unbroken, Positions { checkpoint: Some(10), ..BUSY },
             (None, None, None, 10, 0)),
            ("after a restore, every delivered message after the checkpoint is delivered again",
             Broken, BUSY,
             (Some(7..=12), None, Some(12), 12, 12)),
            ("a backup without a checkpoint gets the stream from its beginning",
             Broken, Positions { checkpoint: None, ..BUSY },
             (Some(1..=12), None, Some(12), 12, 12)),
            ("a checkpoint that is ahead of the ack floor stays where it is",
             Unbroken, Positions { checkpoint: Some(12), unverified_up_to: 12, ..BUSY },
             (None, None, None, 12, 12)),
            ("if the acks of a redelivery were lost with their connection, it is repeated",
             Broken, Positions { checkpoint: Some(12), unverified_up_to: 12, ..BUSY },
             (Some(11..=12), None, None, 12, 12)),
            ("a new process leaves the messages in flight to the other instances",
             ProcessStart, BUSY,
             (Some(7..=10), None, Some(10), 10, 12)),
            ("once those are acknowledged, it delivers them again and samples only newer ones",
             Unbroken, Positions { checkpoint: Some(10), unverified_up_to: 12, ack_floor: 18, delivered: 18, ..BUSY },
             (Some(11..=12), Some(13..=18), Some(18), 18, 12)),
            ("a new subscription records checkpoint 0 before it has got a message",
             ProcessStart, Positions { checkpoint: None, ack_floor: 0, delivered: 0, ..BUSY },
             (None, None, Some(0), 0, 0)),
            ("a subscription that starts after message 15 gets its first checkpoint there",
             ProcessStart, Positions { checkpoint: None, skipped: 15, ack_floor: 0, delivered: 0, ..BUSY },
             (None, None, Some(15), 15, 0)),
            ("messages that have expired cannot be delivered again",
             Broken, Positions { skipped: 8, ..BUSY },
             (Some(9..=12), None, Some(12), 12, 12)),
            ("the checkpoint passes messages that expired before their delivery",
             Unbroken, Positions { skipped: 15, ..BUSY },
             (None, None, Some(15), 15, 0)),
            ("an idle subscription passes other subjects, up to the previous end of the stream",
             Unbroken, IDLE,
             (None, Some(11..=15), Some(15), 15, 0)),
            ("an idle subscription uses its ack floor if that is past the previous end",
             Unbroken, Positions { ack_floor: 18, delivered: 18, ..IDLE },
             (None, Some(11..=18), Some(18), 18, 0)),
            ("the previous end does not count if the stream has shrunk",
             Unbroken, Positions { stream_end: 13, ..IDLE },
             (None, None, None, 10, 0)),
            ("the previous end does not count after a reconnect",
             Broken, IDLE,
             (None, None, None, 10, 10)),
        ];
        for (situation, continuity, positions, expected) in cases {
            let (redeliver, sample, checkpoint, complete_up_to, unverified_up_to) = expected;
            let expected = Pass {
                redeliver,
                sample,
                checkpoint,
                complete_up_to,
                unverified_up_to,
            };
            assert_eq!(plan(positions, continuity), expected, "{situation}");
        }
    }
}
