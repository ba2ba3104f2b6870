//! The switches of the page: each breaks something until it is switched off, or does one bad thing at once.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use anyhow::Context;
use e2e_tests::Service;
use test_support::StoreCopy;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

use super::tricks::{deliver_again, send_poison};
use crate::stack::Stack;

/// Something that can be broken.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fault {
    KillRelay,
    KillOrders,
    KillPayments,
    FreezePayments,
    StopBroker,
    CutDatabases,
    HoldGateway,
    BrokerForgets,
    DeliverAgain,
    SendPoison,
}

impl Fault {
    pub const ALL: [Self; 10] = [
        Self::KillRelay,
        Self::KillOrders,
        Self::KillPayments,
        Self::FreezePayments,
        Self::StopBroker,
        Self::CutDatabases,
        Self::HoldGateway,
        Self::BrokerForgets,
        Self::DeliverAgain,
        Self::SendPoison,
    ];

    /// Whether it lasts until it is switched off.
    pub fn lasts(self) -> bool {
        !matches!(self, Self::DeliverAgain | Self::SendPoison)
    }

    /// The name in the form.
    pub fn key(self) -> &'static str {
        match self {
            Self::KillRelay => "kill-relay",
            Self::KillOrders => "kill-order-service",
            Self::KillPayments => "kill-payment-service",
            Self::FreezePayments => "freeze-payment-service",
            Self::StopBroker => "stop-broker",
            Self::CutDatabases => "cut-databases",
            Self::HoldGateway => "hold-gateway",
            Self::BrokerForgets => "broker-forgets",
            Self::DeliverAgain => "deliver-again",
            Self::SendPoison => "send-poison",
        }
    }

    /// The name of the switch, and what to expect.
    pub fn describe(self) -> (&'static str, &'static str) {
        match self {
            Self::KillRelay => ("Kill the relay", "kill -9. Orders are taken, and their messages wait in the outbox."),
            Self::KillOrders => ("Kill order-service", "kill -9. Your clicks are repeated until it runs again."),
            Self::KillPayments => ("Kill payment-service", "kill -9, perhaps between the charge and its record."),
            Self::FreezePayments => {
                ("Freeze payment-service", "It hangs with open connections, as a sick machine does.")
            }
            Self::StopBroker => ("Stop the message broker", "No message passes. Orders are taken all the same."),
            Self::CutDatabases => ("Cut the databases off", "No service reaches its data, and none takes orders."),
            Self::HoldGateway => ("Let the bank hang", "The payment gateway does not answer."),
            Self::BrokerForgets => {
                ("Make the broker forget", "Turn it on, place orders, turn it off: the broker has lost their messages.")
            }
            Self::DeliverAgain => ("Deliver everything again", "Every message until now comes a second time."),
            Self::SendPoison => {
                ("Send a poisoned message", "Unreadable. It ends among the dead letters, and all others pass.")
            }
        }
    }
}

/// How a switch is now.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Position {
    On,
    /// On its way to the other position.
    Moving,
    /// What it does at once has happened.
    Done,
    /// It did not work, for this reason.
    Failed(String),
}

/// The switches that are not simply off.
pub struct Faults {
    positions: Mutex<BTreeMap<Fault, Position>>,
    /// When the last fault ended.
    calm_since: Mutex<Option<Instant>>,
    turned: UnboundedSender<Turn>,
}

impl Faults {
    /// The switches, and those that are turned, for [`Faults::follow`].
    pub fn new() -> (Arc<Self>, UnboundedReceiver<Turn>) {
        let (turned, turns) = unbounded_channel();
        (Arc::new(Self { positions: Mutex::default(), calm_since: Mutex::default(), turned }), turns)
    }

    pub fn positions(&self) -> BTreeMap<Fault, Position> {
        lock(&self.positions).clone()
    }

    /// How long nothing has been broken; `None` while a fault lasts.
    pub fn calm_for(&self) -> Option<Duration> {
        let is_calm =
            lock(&self.positions).values().all(|position| !matches!(position, Position::On | Position::Moving));
        is_calm.then(|| lock(&self.calm_since).map_or(Duration::MAX, |since| since.elapsed()))
    }

    /// Whether this service may be down because of a switch.
    pub fn explain(&self, service: &Service) -> bool {
        let positions = lock(&self.positions);
        let is_set = |fault| positions.contains_key(&fault);
        match service.name() {
            "order-service" => is_set(Fault::KillOrders),
            "payment-service" => is_set(Fault::KillPayments),
            _ => is_set(Fault::KillRelay),
        }
    }

    /// Turns a switch, and returns before it has moved.
    pub fn turn(&self, fault: Fault) {
        let mut positions = lock(&self.positions);
        if positions.get(&fault) != Some(&Position::Moving) {
            let is_on = positions.insert(fault, Position::Moving) == Some(Position::On);
            // Without a listener, everything is about to end.
            let _ = self.turned.send(Turn { fault, is_on });
        }
    }

    /// Does what the switches say: one after the other, because two faults may concern one server.
    pub async fn follow(&self, stack: &Stack, mut turns: UnboundedReceiver<Turn>) {
        let mut store = None;
        while let Some(Turn { fault, is_on }) = turns.recv().await {
            let (moved, position) = match is_on {
                true => (end(stack, fault, &mut store).await, None),
                false if fault.lasts() => (begin(stack, fault, &mut store).await, Some(Position::On)),
                false => (begin(stack, fault, &mut store).await, Some(Position::Done)),
            };
            let position = moved.map_or_else(|reason| Some(Position::Failed(format!("{reason:#}"))), |()| position);
            let mut positions = lock(&self.positions);
            positions.remove(&fault);
            positions.extend(position.map(|position| (fault, position)));
            *lock(&self.calm_since) = Some(Instant::now());
        }
    }
}

/// A switch that a visitor has turned.
pub struct Turn {
    fault: Fault,
    is_on: bool,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

async fn begin(stack: &Stack, fault: Fault, store: &mut Option<StoreCopy>) -> anyhow::Result<()> {
    match fault {
        Fault::KillRelay => drop(stack.relay.kill().await?),
        Fault::KillOrders => drop(stack.orders.kill().await?),
        Fault::KillPayments => drop(stack.payments.kill().await?),
        Fault::FreezePayments => stack.payments.freeze().await?,
        Fault::StopBroker => stack.nats.stop_at_once().await?,
        Fault::CutDatabases => stack.to_databases.iter().for_each(|proxy| {
            proxy.refuse(true);
            proxy.cut();
        }),
        Fault::HoldGateway => stack.gateway.hold(),
        Fault::BrokerForgets => *store = Some(stack.nats.save_store().await?),
        Fault::DeliverAgain => deliver_again(stack).await?,
        Fault::SendPoison => send_poison(stack).await?,
    }
    Ok(())
}

async fn end(stack: &Stack, fault: Fault, store: &mut Option<StoreCopy>) -> anyhow::Result<()> {
    match fault {
        Fault::KillRelay => stack.relay.start_again().await?,
        Fault::KillOrders => stack.orders.start_again().await?,
        Fault::KillPayments => stack.payments.start_again().await?,
        Fault::FreezePayments => stack.payments.thaw().await?,
        Fault::StopBroker => stack.nats.start_again().await?,
        Fault::CutDatabases => stack.to_databases.iter().for_each(|proxy| proxy.refuse(false)),
        Fault::HoldGateway => stack.gateway.release(),
        Fault::BrokerForgets => {
            stack.nats.restore_store(&store.take().context("the broker's store was saved")?).await?;
        }
        Fault::DeliverAgain | Fault::SendPoison => {}
    }
    Ok(())
}
