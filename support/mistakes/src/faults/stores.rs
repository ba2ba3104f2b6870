//! Storage and schema faults.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use test_support::wait_until;
use tokio::time::sleep;

use crate::parts::Parts;
use crate::report::{Anomaly, Row};
use crate::shop::{Shop, WAIT_TIMEOUT};

/// The broker crashes and comes back without its disk. Billing has not read a message by then.
pub async fn empty_broker(shop: &Shop, parts: &Parts) -> Result<()> {
    // The fault is a loss of data, and not a start without a broker, which would delay billing.
    wait_until(WAIT_TIMEOUT, "billing has subscribed", async || {
        shop.deliveries().await
    })
    .await?;
    shop.billing.broker_proxy.hold(true);
    parts.place(shop, 1..=6).await?;
    let is_complete = async || match shop.messages().await {
        // A late ack makes a relay publish twice.
        Ok(6..) => Ok(()),
        messages => Err(messages),
    };
    wait_until(WAIT_TIMEOUT, "the stream holds every event", is_complete).await?;
    let all_sent = "SELECT (SELECT count(*) FROM outbox WHERE NOT sent) +
                           (SELECT count(*) FROM outbox_deliveries WHERE published_at IS NULL) = 0";
    shop.wait_for("every event is marked", all_sent).await?;
    shop.own_nats
        .as_ref()
        .context("this fault needs a broker of its own")?
        .empty_store()
        .await?;
    shop.ensure_stream().await?;
    // Only an outbox that has noted where its events are in the stream can notice that they are gone.
    let can_notice = "SELECT EXISTS (SELECT FROM outbox_deliveries)";
    if sqlx::query_scalar(can_notice).fetch_one(&shop.db).await? {
        wait_until(
            WAIT_TIMEOUT,
            "the stream holds every event again",
            is_complete,
        )
        .await?;
    }
    // The messages that were on their way to billing are lost in the crash too.
    shop.billing.broker_proxy.blackhole();
    shop.billing.broker_proxy.cut();
    shop.billing.broker_proxy.hold(false);
    Ok(())
}

const SENT: i64 = 50_000;

const HISTORY: &str = "
INSERT INTO outbox (event_id, order_id, status, sent) SELECT gen_random_uuid(), n, 'placed', true
FROM generate_series(1000, 999 + $1) AS n";

const OUTBOX_CORE_HISTORY: &str = "
WITH event AS (
    INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_sequence,
                               event_type, event_version, payload, headers)
    SELECT gen_random_uuid(), 'order', gen_random_uuid(), 1, 'OrderChanged', 1, '{}', '{\"correlationid\": \"old\"}'
    FROM generate_series(1, $1)
    RETURNING *
)
INSERT INTO outbox_deliveries (event_id, aggregate_type, aggregate_id, aggregate_sequence, created_at, published_at)
SELECT event_id, aggregate_type, aggregate_id, aggregate_sequence, created_at, now() FROM event";

/// Both outboxes keep what they sent long ago. PostgreSQL says how many rows the relay reads while
/// it has nothing to do.
pub async fn long_history(shop: &Shop, parts: &Parts) -> Result<()> {
    for history in [HISTORY, OUTBOX_CORE_HISTORY] {
        sqlx::query(history).bind(SENT).execute(&shop.db).await?;
    }
    // As autovacuum has done it long ago.
    sqlx::query("VACUUM ANALYZE").execute(&shop.db).await?;
    parts.place(shop, 1..=6).await?;
    shop.wait_for("all are charged", "SELECT count(*) = 6 FROM charges")
        .await?;
    let before = rows_read(shop).await?;
    // A session reports its statistics once a second.
    sleep(Duration::from_secs(2)).await;
    let read = rows_read(shop).await? - before;
    shop.measured.lock().await.push(Row {
        subject: "idle relay".to_owned(),
        expected: "reads next to nothing".to_owned(),
        actual: format!("reads {read} rows in 2 s"),
        anomaly: (read > SENT).then_some(Anomaly::Slow),
    });
    Ok(())
}

async fn rows_read(shop: &Shop) -> Result<i64> {
    let read =
        "SELECT sum(seq_tup_read + coalesce(idx_tup_fetch, 0))::bigint FROM pg_stat_user_tables
                WHERE relname IN ('outbox', 'outbox_deliveries', 'outbox_events')";
    Ok(sqlx::query_scalar(read).fetch_one(&shop.db).await?)
}

/// order-service renames a column of its own table, and its code follows in the same release.
pub async fn renamed_column(shop: &Shop, parts: &Parts) -> Result<()> {
    let level: String = sqlx::query_scalar("SHOW wal_level")
        .fetch_one(&shop.db)
        .await?;
    ensure!(
        level == "logical",
        "PostgreSQL has wal_level = {level}, and this mistake needs logical"
    );
    let listens = "SELECT EXISTS (SELECT FROM pg_replication_slots
                                   WHERE database = current_database() AND confirmed_flush_lsn IS NOT NULL)";
    wait_until(WAIT_TIMEOUT, "billing listens", async || {
        let reads_wal: bool = sqlx::query_scalar(listens).fetch_one(&shop.db).await?;
        if reads_wal {
            Ok(())
        } else {
            shop.deliveries().await.map(drop)
        }
    })
    .await?;
    parts.place(shop, 1..=2).await?;
    shop.wait_for("both are charged", "SELECT count(*) = 2 FROM charges")
        .await?;
    sqlx::query("ALTER TABLE changes RENAME COLUMN status TO state")
        .execute(&shop.db)
        .await?;
    parts.place(shop, 3..=6).await
}
