//! Faults while events are on their way to the stream.

use std::time::Duration;

use anyhow::Result;
use test_support::wait_until;
use tokio::time::sleep;

use super::supervise;
use crate::parts::Parts;
use crate::process::ACK_TIMEOUT;
use crate::shop::{Shop, WAIT_TIMEOUT};

/// The stream is full when orders 3 and 4 come, and until any relay has tried to publish them.
pub async fn full_stream(shop: &Shop, parts: &Parts) -> Result<()> {
    parts.place(shop, 1..=2).await?;
    shop.wait_until_idle().await?;
    shop.limit_stream(Some(shop.messages().await?)).await?;
    parts.place(shop, 3..=4).await?;
    sleep(Duration::from_millis(1_500)).await;
    shop.limit_stream(None).await?;
    parts.place(shop, 5..=6).await
}

/// The stream stores an event, and its ack reaches the relay after the timeout. So the relay
/// publishes it again.
pub async fn late_ack(shop: &Shop, parts: &Parts) -> Result<()> {
    for order in 1..=6 {
        let is_unlucky = order % 3 == 0;
        if is_unlucky {
            shop.wait_until_idle().await?;
            shop.relay.broker_proxy.delay(ACK_TIMEOUT.mul_f32(0.6));
        }
        let before = shop.messages().await?;
        parts.place(shop, order..=order).await?;
        if is_unlucky {
            wait_until(
                WAIT_TIMEOUT,
                "the relay publishes twice",
                async || match shop.messages().await {
                    Ok(messages) if messages >= before + 2 => Ok(()),
                    messages => Err(messages),
                },
            )
            .await?;
            shop.relay.broker_proxy.delay(Duration::ZERO);
        }
    }
    Ok(())
}

/// A relay takes order 2 and then does nothing for a while, as a virtual machine that moves to
/// another host. A second relay is healthy.
pub async fn frozen(shop: &Shop, parts: &Parts) -> Result<()> {
    let frozen = &shop.relay;
    parts.place(shop, 1..=1).await?;
    shop.wait_until_idle().await?;
    frozen.broker_proxy.hold(true);
    parts.place(shop, 2..=2).await?;
    let in_flight = "SELECT EXISTS (SELECT FROM pg_stat_activity
                                  WHERE datname = current_database() AND state = 'idle in transaction'
                                    AND state_change < clock_timestamp() - interval '200 ms')
                       OR EXISTS (SELECT FROM outbox_deliveries WHERE lock_until > now())";
    shop.wait_for("a relay has order 2 in flight", in_flight)
        .await?;
    frozen.database_proxy.hold(true);

    let healthy = shop.process().await?;
    let scenario = async {
        (parts.change_order)(&shop.service, 2, "cancelled").await?;
        parts.place(shop, 3..=6).await?;
        // Time enough for any relay that does not wait for the frozen one.
        let all = "SELECT count(*) = 7 FROM charges";
        if wait_until(Duration::from_secs(8), "all is charged", async || {
            shop.is_true(all).await
        })
        .await
        .is_err()
        {
            shop.expire_deadline().await?;
        }
        frozen.database_proxy.hold(false);
        frozen.broker_proxy.hold(false);
        shop.wait_until_idle().await.map(drop)
    };
    tokio::select! {
        done = scenario => done,
        never = supervise(&healthy, || (parts.relay)(&healthy)) => never,
    }
}
