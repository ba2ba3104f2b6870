//! An operator follows docs/rare/replicas.md after one bit of a payload has changed, on one server of three.
//!
//! Only `damage_last_server` knows which server that is. The operator's steps go by what the servers
//! answer and log, and take the servers in an order in which the damaged one comes last.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::ensure;
use e2e_tests::Pair;
use test_support::outboxctl::kinds;
use test_support::{Nats, await_rows, eventually};
use uuid::Uuid;

use crate::support::cluster::{await_current_replicas, let_server_lead};
use crate::support::load::{await_more_paid_orders, under_load};
use crate::support::orders::place_orders;
use crate::support::outboxctl::orders_ctl;

const BACKLOG: usize = 1_000;
const STEP_TIMEOUT: Duration = Duration::from_secs(180);

/// The half minute of step 5.1.
const PAUSE_BEFORE_STOP: Duration = Duration::from_secs(30);

/// What the runbook tells its reader to look for in the logs.
const COPY_FAILURE: &str = "loading message for catchup";

#[tokio::test]
#[ignore = "long drill: a broker cluster"]
async fn the_runbook_replaces_a_damaged_leader() {
    assert_runbook_works(Role::Leader).await;
}

#[tokio::test]
#[ignore = "long drill: a broker cluster"]
async fn the_runbook_replaces_a_damaged_follower() {
    assert_runbook_works(Role::Follower).await;
}

#[tokio::test]
#[ignore = "long drill: a broker cluster"]
async fn the_runbook_refills_a_stream_that_has_no_whole_copy() {
    let (pair, mut orders) = damage_last_server(Role::Leader).await;

    let (placed, ()) = under_load(&pair, async {
        // An operator who trusts the word "current" wipes the whole copies, and keeps the damaged one.
        for server in pair.nats.nodes() {
            await_current_replicas(&pair.nats).await;
            server.stop().await.unwrap();
            server.restart_without_data().await.unwrap();
        }
        eventually(STEP_TIMEOUT, "no server has the stream", async || {
            for server in pair.nats.nodes() {
                let health = format!("{:?}", server.check_health().await);
                ensure!(health.contains("ORDERS"), health);
            }
            Ok(())
        })
        .await;
        orders_ctl(&pair).await_problem("has no leader").await;

        pair.nats.delete_stream("ORDERS").await.unwrap();

        await_whole(&pair.nats).await;
        await_more_paid_orders(&pair).await;
    })
    .await;

    orders.extend(placed.orders);
    pair.assert_guarantees(&orders).await;
    let incidents = "SELECT DISTINCT kind, resolved_at IS NOT NULL FROM data_loss_incidents";
    await_rows(&pair.orders_db, incidents, &["stream_truncated,t"]).await;
}

/// What the damaged server is to `ORDERS` and to its durable consumer.
enum Role {
    Leader,
    Follower,
}

/// Damages a message that waits for payment-service, and lets the service work off its backlog.
async fn damage_last_server(role: Role) -> (Pair, BTreeSet<Uuid>) {
    let nats = Nats::cluster("").await.unwrap();
    let pair = Pair::builder().broker(nats).start().await;
    let first = pair.place_with_retries(100).await;
    pair.await_status(first, "paid").await;
    pair.payments[0].kill().await.unwrap();
    let orders = place_orders(&pair, BACKLOG).await;
    let unpublished = "SELECT count(*) FROM outbox_deliveries WHERE published_at IS NULL";
    await_rows(&pair.orders_db, unpublished, &["0"]).await;
    await_current_replicas(&pair.nats).await;

    let victim = orders[BACKLOG / 10].to_string();
    let damaged = &pair.nats.nodes()[2];
    damaged.damage_payload("ORDERS", &victim).await.unwrap();
    let (leader, unpaid) = match role {
        Role::Leader => (2, 1),
        Role::Follower => (0, 0),
    };
    let_server_lead(&pair.nats, leader).await;
    pair.payments[0].restart().await.unwrap();
    eventually(STEP_TIMEOUT, "the backlog is paid", async || {
        let pending = "SELECT count(*) FROM orders WHERE status = 'pending'";
        let pending: i64 = sqlx::query_scalar(pending)
            .fetch_one(&pair.orders_db)
            .await?;
        ensure!(pending == unpaid, "{pending} orders are pending");
        Ok(())
    })
    .await;
    (pair, orders.into_iter().chain([first]).collect())
}

async fn assert_runbook_works(role: Role) {
    let (pair, mut orders) = damage_last_server(role).await;

    let (placed, ()) = under_load(&pair, async {
        replay_what_the_audit_finds(&pair).await;
        replace_each_server(&pair.nats).await;
        await_more_paid_orders(&pair).await;
    })
    .await;

    orders.extend(placed.orders);
    pair.assert_guarantees(&orders).await;
    // The leader answers these requests from its own files, so each server must lead once.
    for server in 0..pair.nats.replicas() {
        let_server_lead(&pair.nats, server).await;
        let jetstream = pair.nats.jetstream().await.unwrap();
        let messages = test_support::things::messages(&jetstream, "ORDERS").await;
        assert!(messages.len() >= 2 * BACKLOG, "{}", messages.len());
    }
    // The copies must have come from the other servers, and not from the outbox.
    let refills = "SELECT count(*) FROM outbox_deliveries WHERE republished > 0";
    await_rows(&pair.orders_db, refills, &["0"]).await;
}

/// Step 1.
async fn replay_what_the_audit_finds(pair: &Pair) {
    let ctl = orders_ctl(pair);
    let findings = kinds(&ctl.run(&["audit", "--json"]).await.json());
    for event in findings
        .get("publication_without_effect")
        .into_iter()
        .flatten()
    {
        ctl.json(&["replay", event, "--yes"]).await;
    }
}

/// Steps 2 to 6.
async fn replace_each_server(nats: &Nats) {
    let mut remaining = nats.nodes();
    while !remaining.is_empty() {
        await_whole(nats).await;
        let server = remaining.remove(0);
        server.stop().await.unwrap();
        server.restart_without_data().await.unwrap();
        let damaged = eventually(STEP_TIMEOUT, "the copy ends or fails", async || {
            let has_failed = |other: &Nats| other.log().unwrap().contains(COPY_FAILURE);
            match remaining.iter().position(has_failed) {
                Some(damaged) => Ok(Some(damaged)),
                None => server.check_health().await.map(|()| None),
            }
        })
        .await;

        if let Some(damaged) = damaged {
            let damaged = remaining.remove(damaged);
            tokio::time::sleep(PAUSE_BEFORE_STOP).await;
            damaged.stop().await.unwrap();
            for running in nats.nodes().iter().filter(|it| it.url() != damaged.url()) {
                await_whole(running).await;
            }
            damaged.restart_without_data().await.unwrap();
        }
    }
    await_whole(nats).await;
}

async fn await_whole(servers: &Nats) {
    eventually(STEP_TIMEOUT, "/healthz answers 200", async || {
        servers.check_health().await
    })
    .await;
}
