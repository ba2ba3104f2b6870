//! Fault injection. A fault either lasts until it is switched off, or happens once.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use anyhow::Context;
use e2e_tests::Service;
use strum::VariantArray;
use test_support::StoreBackup;
use tokio::sync::mpsc::{Receiver, Sender, channel};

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
    VariantArray,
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

    /// The fault under which this one cannot be switched, and what to do about that.
    fn obstacle(self) -> Option<(Self, &'static str)> {
        match self {
            Self::FreezePaymentService => {
                Some((Self::KillPaymentService, "Start payment-service first."))
            }
            Self::RollBackBroker | Self::DeliverAgain | Self::SendPoison => {
                Some((Self::StopBroker, "Start the broker first."))
            }
            _ => None,
        }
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
            Self::StopBroker => ("Stop the broker", "Orders are still accepted."),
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

/// The state of all switches.
#[derive(Debug, Clone, Default)]
pub struct Switches {
    pub on: BTreeSet<Fault>,
    /// The faults with a request that has not been carried out yet.
    pub switching: BTreeSet<Fault>,
    /// Why a request has failed. The next request clears this.
    pub failure: Option<(Fault, String)>,
    /// How many messages "Deliver everything again" has sent so far.
    pub delivered_again: Option<usize>,
    /// The number of requests so far.
    pub requests: u64,
    switched_at: Option<Instant>,
}

impl Switches {
    /// What you must do before you can switch `fault`.
    pub fn obstacle(&self, fault: Fault) -> Option<&'static str> {
        let (other, advice) = fault.obstacle()?;
        self.on.contains(&other).then_some(advice)
    }
}

/// Names the wanted state, so that a second click on a page that is not up to date undoes nothing.
#[derive(Debug, Clone, Copy, serde::Deserialize)]
pub struct Request {
    fault: Fault,
    on: bool,
}

/// The switches, and the queue of requests to change them.
pub struct Faults {
    switches: Mutex<Switches>,
    sender: Sender<Request>,
}

impl Faults {
    /// Pass the receiver to [`Faults::run`].
    pub fn new() -> (Arc<Self>, Receiver<Request>) {
        // Each fault has at most one request in the queue.
        let (sender, requests) = channel(Fault::VARIANTS.len());
        let switches = Mutex::default();
        (Arc::new(Self { switches, sender }), requests)
    }

    pub fn switches(&self) -> Switches {
        lock(&self.switches).clone()
    }

    /// `None` while a fault is active.
    pub fn time_since_fault(&self) -> Option<Duration> {
        let switches = lock(&self.switches);
        let is_calm = switches.on.is_empty() && switches.switching.is_empty();
        is_calm.then(|| {
            switches
                .switched_at
                .map_or(Duration::MAX, |at| at.elapsed())
        })
    }

    /// Whether this service may be down because of a switch.
    pub fn affects(&self, service: &Service) -> bool {
        let fault = match service.name() {
            "order-service" => Fault::KillOrderService,
            "payment-service" => Fault::KillPaymentService,
            "outbox-relay" => Fault::KillRelay,
            _ => return false,
        };
        let switches = lock(&self.switches);
        switches.on.contains(&fault) || switches.switching.contains(&fault)
    }

    /// Queues `request`, unless its switch is moving already.
    pub fn request(&self, request: Request) {
        let mut switches = lock(&self.switches);
        switches.requests += 1;
        switches.failure = None;
        if switches.switching.insert(request.fault) {
            // The receiver is gone only during shutdown.
            let _ = self.sender.try_send(request);
        }
    }

    /// Carries the requests out one after the other, because two faults may affect one server.
    pub async fn run(&self, stack: &Stack, mut requests: Receiver<Request>) {
        let mut store = None;
        while let Some(request) = requests.recv().await {
            let result = self.switch(stack, request, &mut store).await;
            let mut switches = lock(&self.switches);
            switches.switching.remove(&request.fault);
            switches.switched_at = Some(Instant::now());
            if let Err(reason) = result {
                switches.failure = Some((request.fault, format!("{reason:#}")));
            }
        }
    }

    async fn switch(
        &self,
        stack: &Stack,
        Request { fault, on }: Request,
        store: &mut Option<StoreBackup>,
    ) -> anyhow::Result<()> {
        let before = self.switches();
        // The page names the obstacle for as long as it lasts.
        if before.on.contains(&fault) == on || before.obstacle(fault).is_some() {
            return Ok(());
        }
        if !on {
            end(stack, fault, store).await?;
            lock(&self.switches).on.remove(&fault);
            return Ok(());
        }
        self.begin(stack, fault, store).await?;
        if fault.lasts() {
            lock(&self.switches).on.insert(fault);
        }
        Ok(())
    }

    async fn begin(
        &self,
        stack: &Stack,
        fault: Fault,
        store: &mut Option<StoreBackup>,
    ) -> anyhow::Result<()> {
        match fault {
            Fault::KillRelay => drop(stack.relay.kill().await?),
            Fault::KillOrderService => drop(stack.orders.kill().await?),
            Fault::KillPaymentService => {
                stack.payments.kill().await?;
                // The freeze has ended with its process.
                lock(&self.switches).on.remove(&Fault::FreezePaymentService);
            }
            Fault::FreezePaymentService => stack.payments.freeze().await?,
            Fault::StopBroker => stack.nats.kill().await?,
            Fault::CutDatabases => stack.to_databases.iter().for_each(|proxy| {
                proxy.refuse(true);
                proxy.cut();
            }),
            Fault::HoldGateway => stack.gateway.hold(),
            Fault::RollBackBroker => *store = Some(stack.nats.save_store().await?),
            Fault::DeliverAgain => {
                let sent = deliver_again(stack).await?;
                *lock(&self.switches).delivered_again.get_or_insert(0) += sent;
            }
            Fault::SendPoison => send_poison(stack).await?,
        }
        Ok(())
    }
}

pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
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
                .restore_store(store.as_ref().context("the broker's store was saved")?)
                .await?;
        }
        Fault::DeliverAgain | Fault::SendPoison => {}
    }
    Ok(())
}
