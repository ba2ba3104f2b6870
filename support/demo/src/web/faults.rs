//! Fault injection. A fault either lasts until it is switched off, or happens once.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use anyhow::Context;
use e2e_tests::Service;
use test_support::StoreBackup;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

use super::injections::{deliver_again, send_poison};
use crate::stack::Stack;

#[derive(
    Debug,
    Clone,
    Copy,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    serde::Deserialize,
    strum::Display,
    strum::VariantArray,
)]
#[serde(rename_all = "kebab-case")]
#[strum(serialize_all = "kebab-case")]
pub enum Fault {
    KillRelay,
    KillOrderService,
    KillPaymentService,
    FreezePaymentService,
    StopBroker,
    CutDatabases,
    HoldGateway,
    RollBackBroker,
    DeliverAgain,
    SendPoison,
}

impl Fault {
    /// Whether it lasts until it is switched off.
    pub fn lasts(self) -> bool {
        !matches!(self, Self::DeliverAgain | Self::SendPoison)
    }

    /// The name of the switch, and what to expect.
    pub fn describe(self) -> (&'static str, &'static str) {
        match self {
            Self::KillRelay => (
                "Kill the relay",
                "The relay gets kill -9. Orders are still accepted, and their messages wait in the outbox.",
            ),
            Self::KillOrderService => (
                "Kill order-service",
                "The service gets kill -9. The demo repeats your requests until the service is back.",
            ),
            Self::KillPaymentService => (
                "Kill payment-service",
                "The service gets kill -9, perhaps after charging a card and before saving the payment.",
            ),
            Self::FreezePaymentService => (
                "Freeze payment-service",
                "The service hangs, but its connections stay open.",
            ),
            Self::StopBroker => ("Stop the message broker", "Orders are still accepted."),
            Self::CutDatabases => (
                "Cut the databases off",
                "The services cannot reach their databases, so no order is accepted.",
            ),
            Self::HoldGateway => ("Stall the gateway", "The payment gateway does not respond."),
            Self::RollBackBroker => (
                "Roll the broker back",
                "Switch this on, place orders, and switch it off. The broker then loses the messages of those orders.",
            ),
            Self::DeliverAgain => (
                "Deliver everything again",
                "Every message that was sent so far arrives a second time.",
            ),
            Self::SendPoison => (
                "Send a poison message",
                "Nobody can handle this message, so it is set aside as a dead letter. Other messages are not delayed.",
            ),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FaultState {
    On,
    Switching,
    /// A one-off fault has happened.
    Done,
    Failed(String),
}

/// The state of each fault that is not off.
pub struct Faults {
    states: Mutex<BTreeMap<Fault, FaultState>>,
    last_fault_at: Mutex<Option<Instant>>,
    sender: UnboundedSender<Toggle>,
}

impl Faults {
    /// Pass the receiver to [`Faults::run`].
    pub fn new() -> (Arc<Self>, UnboundedReceiver<Toggle>) {
        let (sender, toggles) = unbounded_channel();
        (
            Arc::new(Self {
                states: Mutex::default(),
                last_fault_at: Mutex::default(),
                sender,
            }),
            toggles,
        )
    }

    pub fn states(&self) -> BTreeMap<Fault, FaultState> {
        lock(&self.states).clone()
    }

    /// `None` while a fault is active.
    pub fn time_since_fault(&self) -> Option<Duration> {
        let is_calm = lock(&self.states)
            .values()
            .all(|state| !matches!(state, FaultState::On | FaultState::Switching));
        is_calm.then(|| lock(&self.last_fault_at).map_or(Duration::MAX, |since| since.elapsed()))
    }

    /// Whether this service may be down because of a switch.
    pub fn affects(&self, service: &Service) -> bool {
        let states = lock(&self.states);
        let is_set = |fault| states.contains_key(&fault);
        match service.name() {
            "order-service" => is_set(Fault::KillOrderService),
            "payment-service" => is_set(Fault::KillPaymentService),
            _ => is_set(Fault::KillRelay),
        }
    }

    /// Queues a toggle.
    pub fn toggle(&self, fault: Fault) {
        let mut states = lock(&self.states);
        if states.get(&fault) != Some(&FaultState::Switching) {
            let is_on = states.insert(fault, FaultState::Switching) == Some(FaultState::On);
            // The receiver is gone only during shutdown.
            let _ = self.sender.send(Toggle { fault, is_on });
        }
    }

    /// Applies toggles serially, because two faults may affect one server.
    pub async fn run(&self, stack: &Stack, mut toggles: UnboundedReceiver<Toggle>) {
        let mut store = None;
        while let Some(Toggle { fault, is_on }) = toggles.recv().await {
            let (moved, state) = match is_on {
                true => (end(stack, fault, &mut store).await, None),
                false if fault.lasts() => {
                    (begin(stack, fault, &mut store).await, Some(FaultState::On))
                }
                false => (
                    begin(stack, fault, &mut store).await,
                    Some(FaultState::Done),
                ),
            };
            let state = moved.map_or_else(
                |reason| Some(FaultState::Failed(format!("{reason:#}"))),
                |()| state,
            );
            let mut states = lock(&self.states);
            states.remove(&fault);
            states.extend(state.map(|state| (fault, state)));
            *lock(&self.last_fault_at) = Some(Instant::now());
        }
    }
}

pub struct Toggle {
    fault: Fault,
    is_on: bool,
}

pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

async fn begin(stack: &Stack, fault: Fault, store: &mut Option<StoreBackup>) -> anyhow::Result<()> {
    match fault {
        Fault::KillRelay => drop(stack.relay.kill().await?),
        Fault::KillOrderService => drop(stack.orders.kill().await?),
        Fault::KillPaymentService => drop(stack.payments.kill().await?),
        Fault::FreezePaymentService => stack.payments.freeze().await?,
        Fault::StopBroker => stack.nats.kill().await?,
        Fault::CutDatabases => stack.to_databases.iter().for_each(|proxy| {
            proxy.refuse(true);
            proxy.cut();
        }),
        Fault::HoldGateway => stack.gateway.hold(),
        Fault::RollBackBroker => *store = Some(stack.nats.save_store().await?),
        Fault::DeliverAgain => deliver_again(stack).await?,
        Fault::SendPoison => send_poison(stack).await?,
    }
    Ok(())
}

async fn end(stack: &Stack, fault: Fault, store: &mut Option<StoreBackup>) -> anyhow::Result<()> {
    match fault {
        Fault::KillRelay => stack.relay.restart().await?,
        Fault::KillOrderService => stack.orders.restart().await?,
        Fault::KillPaymentService => stack.payments.restart().await?,
        Fault::FreezePaymentService => stack.payments.thaw().await?,
        Fault::StopBroker => stack.nats.restart().await?,
        Fault::CutDatabases => stack
            .to_databases
            .iter()
            .for_each(|proxy| proxy.refuse(false)),
        Fault::HoldGateway => stack.gateway.release(),
        Fault::RollBackBroker => {
            stack
                .nats
                .restore_store(&store.take().context("the broker's store was saved")?)
                .await?;
        }
        Fault::DeliverAgain | Fault::SendPoison => {}
    }
    Ok(())
}
