//! The faults, which are injected into both shops.

mod billing;
mod relay;
mod service;
mod stores;

use std::time::Duration;

use anyhow::{Result, ensure};
use futures::{FutureExt, TryFutureExt};
use tokio::time::sleep;

use super::parts::Parts;
use super::process::Process;
use super::shop::Shop;

/// Something that happens in production.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    RequestDiesBeforeCommit,
    RequestDiesAfterCommit,
    SlowBroker,
    LateCommit,
    TwoRequestsAtOnce,
    FullStream,
    LateAck,
    FrozenRelay,
    BillingDies,
    FrozenBilling,
    EmptyBroker,
    LongHistory,
    RenamedColumn,
}

const RESTART_DELAY: Duration = Duration::from_millis(100);

impl Fault {
    /// What happens, for the reader of a run.
    pub fn title(self) -> &'static str {
        match self {
            Self::RequestDiesBeforeCommit => {
                "The process dies before the commit of orders 3 and 6."
            }
            Self::RequestDiesAfterCommit => "The process dies after the commit of orders 3 and 6.",
            Self::SlowBroker => "From order 3 on, the broker needs 1.2 s for each ack.",
            Self::LateCommit => "Order 3 gets its number first and commits after order 4.",
            Self::TwoRequestsAtOnce => "Order 3 is paid and cancelled at the same moment.",
            Self::FullStream => "The stream is full while orders 3 and 4 arrive.",
            Self::LateAck => "The acks for orders 3 and 6 come after the relay's timeout.",
            Self::FrozenRelay => "One of two relays freezes with order 2 in flight.",
            Self::BillingDies => "Billing dies before its commit for orders 3 and 6.",
            Self::FrozenBilling => "One of two billing processes freezes with order 3 in flight.",
            Self::EmptyBroker => "The broker loses its disk before billing has read the stream.",
            Self::LongHistory => "The outbox holds 50,000 events that were sent long ago.",
            Self::RenamedColumn => "After order 2, a migration renames the column status.",
        }
    }

    /// Injects the fault, and waits until the shop is idle. Fails if an event is still on its way in
    /// the end, because a report would call that event lost.
    pub async fn inject(self, shop: &mut Shop, parts: &Parts) -> Result<()> {
        if self == Self::BillingDies {
            shop.billing = shop.billing.with_crash_at("before the commit");
        }
        let shop = &*shop;
        let script = match self {
            Self::RequestDiesBeforeCommit => {
                service::dies(shop, parts, "before the commit").boxed_local()
            }
            Self::RequestDiesAfterCommit => {
                service::dies(shop, parts, "after the commit").boxed_local()
            }
            Self::SlowBroker => service::slow_broker(shop, parts).boxed_local(),
            Self::LateCommit => service::late_commit(shop, parts).boxed_local(),
            Self::TwoRequestsAtOnce => service::two_at_once(shop, parts).boxed_local(),
            Self::FullStream => relay::full_stream(shop, parts).boxed_local(),
            Self::LateAck => relay::late_ack(shop, parts).boxed_local(),
            Self::FrozenRelay => relay::frozen(shop, parts).boxed_local(),
            Self::BillingDies => billing::dies(shop, parts).boxed_local(),
            Self::FrozenBilling => billing::freezes(shop, parts).boxed_local(),
            Self::EmptyBroker => stores::empty_broker(shop, parts).boxed_local(),
            Self::LongHistory => stores::long_history(shop, parts).boxed_local(),
            Self::RenamedColumn => stores::renamed_column(shop, parts).boxed_local(),
        };
        // If events are stuck, an operator restarts relay and billing.
        if !with_relay_and_billing(shop, parts, script.and_then(|()| shop.wait_until_idle()))
            .await?
        {
            shop.expire_deadline().await?;
            let is_idle = with_relay_and_billing(shop, parts, shop.wait_until_idle()).await?;
            ensure!(is_idle, "events are still on their way");
        }
        Ok(())
    }
}

async fn with_relay_and_billing<T>(shop: &Shop, parts: &Parts, work: impl Future<Output = T>) -> T {
    tokio::select! {
        done = work => done,
        never = supervise(&shop.relay, || (parts.relay)(&shop.relay)) => never,
        never = supervise(&shop.billing, || (parts.consume)(&shop.billing)) => never,
    }
}

/// Starts a process again whenever it ends, as an orchestrator does.
async fn supervise<F: Future<Output = Result<()>>>(process: &Process, part: impl Fn() -> F) -> ! {
    loop {
        if let Err(error) = process.run(part()).await {
            tracing::debug!(%error, "a process of the shop ended");
        }
        sleep(RESTART_DELAY).await;
    }
}
