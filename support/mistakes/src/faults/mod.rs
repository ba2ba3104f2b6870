//! The faults: each happens to the mistake and to the pair alike.

mod at_billing;
mod at_the_relay;
mod at_the_service;
mod at_the_stores;

use std::time::Duration;

use anyhow::Result;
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

/// How long a process takes to start again.
const RESTART: Duration = Duration::from_millis(100);

impl Fault {
    /// What happens, for the reader of a run.
    pub fn title(self) -> &'static str {
        match self {
            Self::RequestDiesBeforeCommit => "The process dies before the commit of orders 3 and 6.",
            Self::RequestDiesAfterCommit => "The process dies after the commit of orders 3 and 6.",
            Self::SlowBroker => "The broker needs 1.2 s for each ack.",
            Self::LateCommit => "Order 3 gets its number first and commits after order 4.",
            Self::TwoRequestsAtOnce => "Order 3 is paid and cancelled at the same moment.",
            Self::FullStream => "The stream is full while orders 3 and 4 arrive.",
            Self::LateAck => "The acks for orders 3 and 6 come after the relay's timeout.",
            Self::FrozenRelay => "One of two relays freezes with order 2 in hand.",
            Self::BillingDies => "Billing dies before its commit for orders 3 and 6.",
            Self::FrozenBilling => "One of two billing processes freezes with order 3 in hand.",
            Self::EmptyBroker => "The broker loses its disk before billing has read the stream.",
            Self::LongHistory => "The outbox holds 50,000 events that were sent long ago.",
            Self::RenamedColumn => "After order 2, a migration renames the column status.",
        }
    }

    /// Causes it in a shop that runs these parts, and returns when nothing moves any more.
    pub async fn cause(self, shop: &mut Shop, parts: &Parts) -> Result<()> {
        if self == Self::BillingDies {
            shop.billing = shop.billing.that_dies("before the commit");
        }
        let shop = &*shop;
        let script = match self {
            Self::RequestDiesBeforeCommit => at_the_service::dies(shop, parts, "before the commit").boxed_local(),
            Self::RequestDiesAfterCommit => at_the_service::dies(shop, parts, "after the commit").boxed_local(),
            Self::SlowBroker => at_the_service::slow_broker(shop, parts).boxed_local(),
            Self::LateCommit => at_the_service::late_commit(shop, parts).boxed_local(),
            Self::TwoRequestsAtOnce => at_the_service::two_at_once(shop, parts).boxed_local(),
            Self::FullStream => at_the_relay::full_stream(shop, parts).boxed_local(),
            Self::LateAck => at_the_relay::late_ack(shop, parts).boxed_local(),
            Self::FrozenRelay => at_the_relay::frozen(shop, parts).boxed_local(),
            Self::BillingDies => at_billing::dies(shop, parts).boxed_local(),
            Self::FrozenBilling => at_billing::freezes(shop, parts).boxed_local(),
            Self::EmptyBroker => at_the_stores::empty_broker(shop, parts).boxed_local(),
            Self::LongHistory => at_the_stores::long_history(shop, parts).boxed_local(),
            Self::RenamedColumn => at_the_stores::renamed_column(shop, parts).boxed_local(),
        };
        // The operator comes in the next morning if something is missing and nothing moves, and starts both again.
        if !beside_both(shop, parts, script.and_then(|()| shop.settle())).await? {
            shop.end_patience().await?;
            beside_both(shop, parts, shop.settle()).await?;
        }
        Ok(())
    }
}

/// Runs relay and billing beside `work`.
async fn beside_both<T>(shop: &Shop, parts: &Parts, work: impl Future<Output = T>) -> T {
    tokio::select! {
        done = work => done,
        never = keep(&shop.relay, || (parts.relay)(&shop.relay)) => never,
        never = keep(&shop.billing, || (parts.consume)(&shop.billing)) => never,
    }
}

/// Starts a process again whenever it ends, as an orchestrator does.
async fn keep<T, F: Future<Output = Result<()>>>(process: &Process, part: impl Fn() -> F) -> T {
    loop {
        if let Err(error) = process.run(part()).await {
            tracing::debug!(%error, "a process of the shop ended");
        }
        sleep(RESTART).await;
    }
}
