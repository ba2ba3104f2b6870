//! Faults while a customer's request is served.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use sqlx::Connection;
use tokio::time::sleep;

use crate::parts::Parts;
use crate::report::{Anomaly, Row};
use crate::shop::Shop;

const SLOW_RESPONSE: Duration = Duration::from_secs(1);

/// The process dies at this moment of each third order.
pub async fn dies(shop: &Shop, parts: &Parts, point: &'static str) -> Result<()> {
    let service = shop.service.with_crash_at(point);
    for order in 1..=6 {
        service
            .run((parts.change_order)(&service, order, "placed"))
            .await?;
    }
    Ok(())
}

/// From order 3 on, the broker needs 1.2 s for each ack. Meanwhile, PostgreSQL says whether a
/// transaction that has written waits for its client. Such a transaction occupies a connection, and
/// its transaction id keeps vacuum from cleaning up.
pub async fn slow_broker(shop: &Shop, parts: &Parts) -> Result<()> {
    let one_way = Duration::from_millis(600);
    // These orders show that the relay has started. The fault is a slow ack, and not a slow start.
    parts.place(shop, 1..=2).await?;
    shop.wait_until_idle().await?;
    // One shop publishes in the request, and the other in its relay.
    let publishers = [&shop.service, &shop.relay];
    for publisher in publishers {
        publisher.broker_proxy.delay(one_way);
    }
    let is_open = "SELECT EXISTS (SELECT FROM pg_stat_activity WHERE datname = current_database()
                                  AND state = 'idle in transaction' AND backend_xid IS NOT NULL
                                  AND state_change < clock_timestamp() - interval '300 ms')";
    for order in 3..=6 {
        let request = async {
            let started_at = Instant::now();
            let response = (parts.change_order)(&shop.service, order, "placed").await;
            (
                if response.is_ok() {
                    "after"
                } else {
                    "an error after"
                },
                started_at.elapsed(),
            )
        };
        let check_transactions = async {
            sleep(one_way).await;
            sqlx::query_scalar(is_open).fetch_one(&shop.db).await
        };
        let ((response, elapsed), is_open) = tokio::join!(request, check_transactions);
        let transaction = if is_open? { ", transaction open" } else { "" };
        shop.measured.lock().await.push(Row {
            subject: format!("response {order}"),
            expected: "at once".to_owned(),
            actual: format!("{response} {} ms{transaction}", elapsed.as_millis()),
            anomaly: (elapsed > SLOW_RESPONSE).then_some(Anomaly::Slow),
        });
    }
    shop.wait_for("all are charged", "SELECT count(*) = 6 FROM charges")
        .await?;
    // A shop whose events had bypassed the slow broker would pass, and would prove nothing.
    let bypassed = "SELECT count(*) FROM changes JOIN charges USING (order_id)
                    WHERE order_id >= 3 AND charges.at - changes.at < $1";
    let bypassed: i64 = sqlx::query_scalar(bypassed)
        .bind(one_way)
        .fetch_one(&shop.db)
        .await?;
    ensure!(bypassed == 0, "{bypassed} events bypassed the slow broker");
    for publisher in publishers {
        publisher.broker_proxy.delay(Duration::ZERO);
    }
    Ok(())
}

/// Order 3 commits only after order 4 was charged.
pub async fn late_commit(shop: &Shop, parts: &Parts) -> Result<()> {
    // At its commit, and not before, order 3 waits for a lock that this function holds.
    let slow_commit = "
        CREATE FUNCTION wait_for_lock() RETURNS trigger LANGUAGE plpgsql AS
            'BEGIN PERFORM pg_advisory_xact_lock(3); RETURN NULL; END';
        CREATE CONSTRAINT TRIGGER slow_commit AFTER INSERT ON changes DEFERRABLE INITIALLY DEFERRED
            FOR EACH ROW WHEN (NEW.order_id = 3) EXECUTE FUNCTION wait_for_lock()";
    sqlx::raw_sql(slow_commit).execute(&shop.db).await?;
    parts.place(shop, 1..=2).await?;
    let mut lock = shop.db.acquire().await?;
    sqlx::query("SELECT pg_advisory_lock(3)")
        .execute(&mut *lock)
        .await?;
    let overtake = async {
        let waits = "SELECT count(*) = 1 FROM pg_stat_activity
                     WHERE datname = current_database() AND wait_event_type = 'Lock'";
        shop.wait_for("order 3 is about to commit", waits).await?;
        parts.place(shop, 4..=4).await?;
        shop.wait_for(
            "order 4 is charged",
            "SELECT count(*) = 1 FROM charges WHERE order_id = 4",
        )
        .await?;
        sqlx::query("SELECT pg_advisory_unlock(3)")
            .execute(&mut *lock)
            .await?;
        anyhow::Ok(())
    };
    tokio::try_join!(parts.place(shop, 3..=3), overtake)?;
    parts.place(shop, 5..=6).await
}

/// Two requests change order 3. Each has read what it wants to read before one of them writes to
/// the outbox.
pub async fn two_at_once(shop: &Shop, parts: &Parts) -> Result<()> {
    parts.place(shop, 1..=6).await?;
    shop.wait_until_idle().await?;
    let mut connection = shop.db.acquire().await?;
    let mut lock = connection.begin().await?;
    sqlx::query("LOCK TABLE outbox, outbox_events IN SHARE MODE")
        .execute(&mut *lock)
        .await?;
    let unlock = async {
        let wait = "SELECT count(*) = 2 FROM pg_stat_activity
                    WHERE datname = current_database() AND wait_event_type = 'Lock'";
        shop.wait_for("both requests are about to write", wait)
            .await?;
        lock.commit().await?;
        anyhow::Ok(())
    };
    let change = |status| (parts.change_order)(&shop.service, 3, status);
    tokio::try_join!(change("paid"), change("cancelled"), unlock)?;
    Ok(())
}
