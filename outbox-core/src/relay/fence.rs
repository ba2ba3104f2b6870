//! Stops the relay while its stream may have lost data. Without it:
//!
//! 1. The broker acknowledges event 1 of an order, and the relay marks it.
//! 2. The broker crashes, and comes back without that message.
//! 3. The relay reconnects and publishes event 2, which is now the newest message of the stream.
//! 4. The reconciler looks for the newest published event, and finds it. Nobody notices that event
//!    1 is gone.
//!
//! So each new connection closes the fence. The reconciler compares the stream with the outbox
//! first, and then opens it.

use tokio::sync::watch;

use crate::nats::broker::Broker;
use crate::nats::stream::Ack;
use crate::relay::wakeup::Wakeup;

#[derive(Debug)]
pub(crate) struct StreamFence {
    broker: Broker,
    state: watch::Sender<FenceState>,
    /// Tells the reconciler that the relay waits.
    pub closed: Wakeup,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct FenceState {
    /// Without a reconciler the fence is always open.
    is_guarded: bool,
    /// The broker connection on which the stream was verified.
    pub verified_on: Option<u64>,
    /// The stream has reassigned a sequence up to this one.
    pub suspect: i64,
    /// How often the stream was verified.
    pub verifications: u64,
}

impl StreamFence {
    pub fn new(broker: Broker) -> Self {
        Self {
            broker,
            state: watch::Sender::default(),
            closed: Wakeup::default(),
        }
    }

    pub fn state(&self) -> FenceState {
        *self.state.borrow()
    }

    pub fn is_open(&self) -> bool {
        let FenceState {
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

    /// Returns false if the ack does not prove that the stream keeps the event. After a reconnect,
    /// buffered messages may take the sequences of lost ones.
    pub fn validate_ack(&self, ack: &Ack, high_watermark: i64) -> bool {
        if !ack.duplicate && ack.stream_sequence <= high_watermark {
            self.state
                .send_modify(|state| state.suspect = state.suspect.max(high_watermark));
            self.request_verification();
        }
        self.is_open()
    }

    pub fn request_verification(&self) {
        self.state.send_modify(|state| state.verified_on = None);
        self.closed.notify();
    }

    /// Closes the fence until [`open`](Self::open) is called.
    pub fn guard(&self) {
        self.state.send_modify(|state| {
            *state = FenceState {
                is_guarded: true,
                verified_on: None,
                ..*state
            }
        });
    }

    /// Opens the fence, unless its state is no longer the one that was verified.
    pub fn open(&self, verified: FenceState, connection: u64) {
        let open = FenceState {
            verified_on: Some(connection),
            suspect: 0,
            verifications: verified.verifications + 1,
            ..verified
        };
        self.state
            .send_modify(|state| *state = if *state == verified { open } else { *state });
    }
}
