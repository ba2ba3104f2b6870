//! Faults while billing handles an event.

use anyhow::Result;
use test_support::wait_until;

use super::supervise;
use crate::parts::Parts;
use crate::shop::{Shop, WAIT_TIMEOUT};

/// Billing dies while it handles an order, which is cancelled before billing is back.
pub async fn dies(shop: &Shop, parts: &Parts) -> Result<()> {
    for order in 1..=6 {
        parts.place(shop, order..=order).await?;
        if order % 3 == 0 {
            let died = || shop.billing.has_crashed_at(order).ok_or("it lives");
            wait_until(WAIT_TIMEOUT, "billing dies", async || died()).await?;
            (parts.change_order)(&shop.service, order, "cancelled").await?;
        }
    }
    Ok(())
}

/// Billing freezes with order 3 in flight. So the broker delivers order 3 again, to another
/// instance, and after that the first one goes on.
pub async fn freezes(shop: &Shop, parts: &Parts) -> Result<()> {
    parts.place(shop, 1..=2).await?;
    shop.wait_until_idle().await?;
    let (before, _) = shop.deliveries().await?;
    let frozen = &shop.billing;
    frozen.database_proxy.hold(true);
    parts.place(shop, 3..=3).await?;
    wait_until(
        WAIT_TIMEOUT,
        "billing has order 3 in flight",
        async || match shop.deliveries().await {
            Ok((delivered, _)) if delivered > before => Ok(()),
            deliveries => Err(deliveries),
        },
    )
    .await?;
    frozen.broker_proxy.hold(true);

    let healthy = shop.process().await?;
    let scenario = async {
        shop.wait_for(
            "order 3 is charged",
            "SELECT count(*) = 1 FROM charges WHERE order_id = 3",
        )
        .await?;
        frozen.database_proxy.hold(false);
        frozen.broker_proxy.hold(false);
        parts.place(shop, 4..=6).await?;
        shop.wait_until_idle().await.map(drop)
    };
    tokio::select! {
        done = scenario => done,
        never = supervise(&healthy, || (parts.consume)(&healthy)) => never,
    }
}
