//! One bit changes in a file of the broker, while 7,000 events wait for a consumer that is down.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::Context;
use e2e_tests::Pair;
use sqlx::PgPool;
use test_support::outboxctl::Ctl;
use test_support::{Nats, await_rows, eventually};
use uuid::Uuid;

use crate::support::cluster::{await_current_replicas, let_server_lead};
use crate::support::health::await_healthy;
use crate::support::orders::place_orders;
use crate::support::outboxctl::{orders_ctl, payments_ctl};

const ORDERS: usize = 7_000;
const INCIDENT_TIMEOUT: Duration = Duration::from_secs(60);
const BACKLOG_TIMEOUT: Duration = Duration::from_secs(300);

const SYNC: &str = "jetstream { sync_interval: always }";

/// The customers are charged, and their orders would stay pending.
#[tokio::test]
#[ignore = "long drill"]
async fn a_hole_in_payments_is_reported_and_republish_repairs_it() {
    let (pair, orders) = backlog_of_orders(Nats::single(SYNC).await.unwrap()).await;
    pair.orders[0].kill().await.unwrap();
    pair.payments[0].restart().await.unwrap();
    await_published(&pair.payments_db).await;

    pair.nats.damage_first_file("PAYMENTS").await.unwrap();
    pair.orders[0].restart().await.unwrap();

    let lost = await_hole(&pair, "PAYMENTS", &pair.payments_db).await;
    assert_republish_repairs(&pair, &payments_ctl(&pair), lost).await;
    pair.assert_guarantees(&orders).await;
}

#[tokio::test]
#[ignore = "long drill"]
async fn a_hole_in_orders_is_reported_and_republish_repairs_it() {
    let (pair, orders) = backlog_of_orders(Nats::single(SYNC).await.unwrap()).await;

    pair.nats.damage_first_file("ORDERS").await.unwrap();
    pair.payments[0].restart().await.unwrap();

    let lost = await_hole(&pair, "ORDERS", &pair.orders_db).await;
    assert_republish_repairs(&pair, &orders_ctl(&pair), lost).await;
    pair.assert_guarantees(&orders).await;
}

#[tokio::test]
#[ignore = "long drill: a broker cluster"]
async fn a_hole_in_one_replica_is_repaired_although_only_healthy_replicas_answer() {
    let (pair, orders) = backlog_of_orders(Nats::cluster(SYNC).await.unwrap()).await;
    let damaged = &pair.nats.nodes()[0];
    await_current_replicas(&pair.nats).await;

    damaged.damage_first_file("ORDERS").await.unwrap();
    let_server_lead(&pair.nats, 0).await;
    pair.payments[0].restart().await.unwrap();

    let lost = await_hole(&pair, "ORDERS", &pair.orders_db).await;
    await_checkpoint_after_hole(&pair).await;
    // The runbook replaces the replica last. Replacing it first is harder, because `republish` then
    // finds every event in the stream.
    damaged.empty_store().await.unwrap();
    await_current_replicas(&pair.nats).await;
    assert_republish_repairs(&pair, &orders_ctl(&pair), lost).await;

    let_server_lead(&pair.nats, 0).await;
    let jetstream = pair.nats.jetstream().await.unwrap();
    let stream = jetstream.get_stream("ORDERS").await.unwrap();
    assert_eq!(stream.cached_info().state.deleted_count, None);
    pair.assert_guarantees(&orders).await;
}

/// Returns a pair whose orders are all published, and whose payment-service is down.
async fn backlog_of_orders(nats: Nats) -> (Pair, BTreeSet<Uuid>) {
    // With this limit, each file of a stream has 4 MB, so the orders need two.
    let builder = Pair::builder().setting("STREAM_MAX_BYTES", "30000000");
    let pair = builder.broker(nats).start().await;
    // Otherwise `ORDERS` might have no durable consumer for which the backlog could wait.
    pair.await_durable_consumers().await;
    pair.payments[0].kill().await.unwrap();
    let orders = BTreeSet::from_iter(place_orders(&pair, ORDERS).await);
    await_published(&pair.orders_db).await;
    (pair, orders)
}

async fn await_published(db: &PgPool) {
    let published = "SELECT count(*) FROM outbox_deliveries WHERE published_at IS NOT NULL";
    await_count(db, published, ORDERS as i64).await;
}

/// Waits for the producer's incident, and until all orders outside the hole are paid. Returns the
/// number of lost events.
async fn await_hole(pair: &Pair, stream: &str, producer: &PgPool) -> i64 {
    // At its start, the broker reads only the messages of the last two minutes. If the damaged
    // message is older, the hole appears when the consumer gets there.
    eventually(BACKLOG_TIMEOUT, "the broker drops messages", async || {
        let stream = pair.nats.jetstream().await?.get_stream(stream).await?;
        stream
            .cached_info()
            .state
            .deleted_count
            .context("none is missing")
    })
    .await;
    let incident = "SELECT events FROM data_loss_incidents WHERE kind = 'stream_purged'";
    let lost = eventually(INCIDENT_TIMEOUT, "the hole is reported", async || {
        sqlx::query_scalar(incident).fetch_one(producer).await
    })
    .await;
    println!("{lost} events are lost");
    await_count(&pair.orders_db, UNPAID, lost).await;
    lost
}

/// Waits until payment-service's reconciler has passed the backlog, and so the hole in `ORDERS`.
///
/// If a healthy replica took over earlier, the reconciler could read messages from the hole that
/// count as acknowledged, but that the inbox lacks. It would then open a `stream_shared` incident,
/// as the runbook says of replicas that differ, and `republish` does not resolve that kind.
async fn await_checkpoint_after_hole(pair: &Pair) {
    let passed = "SELECT FROM stream_checkpoints WHERE stream = 'ORDERS' AND sequence >= $1";
    eventually(BACKLOG_TIMEOUT, "a checkpoint after the hole", async || {
        let passed = sqlx::query(passed).bind(ORDERS as i64);
        passed.fetch_one(&pair.payments_db).await
    })
    .await;
}

const UNPAID: &str = "SELECT count(*) FROM orders WHERE status <> 'paid'";

async fn assert_republish_repairs(pair: &Pair, producer: &Ctl, lost: i64) {
    producer.await_problem("stream_purged").await;

    let republished = producer.json(&["republish", "--yes"]).await;

    assert_eq!(republished["result"]["events"], lost);
    await_count(&pair.orders_db, UNPAID, 0).await;
    await_healthy(pair).await;
    for db in [&pair.orders_db, &pair.payments_db] {
        let open = "SELECT kind FROM data_loss_incidents WHERE resolved_at IS NULL";
        await_rows(db, open, &[]).await;
    }
}

async fn await_count(db: &PgPool, sql: &'static str, expected: i64) {
    let what = format!("{sql} returns {expected}");
    eventually(
        BACKLOG_TIMEOUT,
        &what,
        async || match sqlx::query_scalar::<_, i64>(sql).fetch_one(db).await {
            Ok(count) if count == expected => Ok(()),
            other => Err(other),
        },
    )
    .await;
}
