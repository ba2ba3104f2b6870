//! The stream gate stops the relay while the stream may have lost data.
//!
//! The *reconciler* is the task that notices such a loss: it checks that the stream still holds the
//! newest event that the outbox has marked as published. Without the gate, the relay could hide a
//! loss from that check:
//!
//! 1. The broker acknowledges event 1 of order 42, and the relay marks the event.
//! 2. The broker crashes, and comes back without that message.
//! 3. The relay reconnects and publishes event 2, which is now the newest message of the stream.
//! 4. The reconciler looks for the newest published event, and finds event 2. Nobody notices that
//!    event 1 is gone.
//!
//! So each new connection to the broker closes the gate. The reconciler first compares the stream
//! with the outbox, which we call a *verification*, and only then opens the gate.

use tokio::sync::watch;

use crate::nats::broker::Broker;
use crate::nats::stream::Ack;
use crate::util::wakeup::Wakeup;

#[derive(Debug)]
pub(crate) struct StreamGate {
    broker: Broker,
    state: watch::Sender<GateState>,
    /// Wakes the reconciler, because the relay is waiting for a verification.
    pub closed: Wakeup,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct GateState {
    /// Whether a reconciler runs. Without a reconciler the gate is always open, because nobody
    /// could open it again.
    is_guarded: bool,
    /// The number of the broker connection on which the stream was verified; `None` if a
    /// verification is needed. A reconnect raises the current number, and so closes the gate.
    pub verified_on: Option<u64>,
    /// If this is not zero, the stream has given a new message a sequence that was already in use,
    /// and that is at most this number. The reconciler then also checks the last event that was
    /// published up to this sequence.
    pub suspect: i64,
    /// How often the stream was verified. A change tells CDC that the reconciler may have requeued
    /// events.
    pub verifications: u64,
}

impl StreamGate {
    pub fn new(broker: Broker) -> Self {
        Self {
            broker,
            state: watch::Sender::default(),
            closed: Wakeup::default(),
        }
    }

    pub fn state(&self) -> GateState {
        *self.state.borrow()
    }

    pub fn is_open(&self) -> bool {
        let GateState {
            is_guarded,
            verified_on,
            ..
        } = self.state();
        !is_guarded
            || (self.broker.is_connected() && verified_on == Some(self.broker.connections()))
    }

    pub async fn wait_until_open(&self) {
        let mut changes = self.state.subscribe();
        while !self.is_open() && changes.changed().await.is_ok() {}
    }

    /// Returns false if the relay must not mark the event, because the ack does not prove that the
    /// stream is intact. That is the case whenever the gate is closed.
    ///
    /// A closed gate cannot hold back messages that the client has already buffered. After a
    /// reconnect, those messages may take the stream sequences of lost messages. For example, if
    /// the outbox has marked sequence 100 (`high_watermark`) and a new message is stored as
    /// sequence 98, the stream has lost its end. Such an ack closes the gate.
    pub fn accepts_ack(&self, ack: &Ack, high_watermark: i64) -> bool {
        if !ack.duplicate && ack.stream_sequence <= high_watermark {
            self.state
                .send_modify(|state| state.suspect = state.suspect.max(high_watermark));
            self.request_verification();
        }
        self.is_open()
    }

    /// Closes the gate, and wakes the reconciler to verify the stream.
    pub fn request_verification(&self) {
        self.state.send_modify(|state| state.verified_on = None);
        self.closed.notify();
    }

    /// Puts the gate under the control of a reconciler, and closes the gate until
    /// [`open`](Self::open) is called.
    pub fn guard(&self) {
        self.state.send_modify(|state| {
            *state = GateState {
                is_guarded: true,
                verified_on: None,
                ..*state
            }
        });
    }

    /// Opens the gate for the broker connection with the number `connection`.
    ///
    /// `verified` is the gate's state from before the verification. If the state has changed since,
    /// for example because of a suspect ack, the verification is out of date, and the gate is left
    /// as it is.
    pub fn open(&self, verified: GateState, connection: u64) {
        let open = GateState {
            verified_on: Some(connection),
            suspect: 0,
            verifications: verified.verifications + 1,
            ..verified
        };
        self.state
            .send_modify(|state| *state = if *state == verified { open } else { *state });
    }
}
