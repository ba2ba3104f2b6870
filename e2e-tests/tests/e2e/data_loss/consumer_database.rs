//! payment-service's database is restored to a point behind its durable.

use super::{Drill, Services, WAIT_TIMEOUT, await_incident, eventually, incidents, restore, save};
use crate::support::load::{await_more_paid_orders, under_load};

/// Only messages below the ack floor count as lost. The consumer applies the others again without
/// an incident.
async fn await_ack_floor(drill: &Drill) {
    let stream = drill.pair.nats.stream("ORDERS").await;
    let last = stream.cached_info().state.last_sequence;
    eventually(3 * WAIT_TIMEOUT, "all is acknowledged", async || {
        let durable = stream.consumer_info("payment-service").await.unwrap();
        (durable.ack_floor.stream_sequence >= last).ok_or(durable)
    })
    .await;
}

#[tokio::test]
#[ignore = "long drill"]
async fn payments_lost_while_services_are_stopped_are_restored() {
    let drill = Drill::start().await;
    let mut orders = drill.place_paid(3).await;
    let backup = save(&drill.pair.payments_url).await;
    orders.extend(drill.place_paid(10).await);
    await_ack_floor(&drill).await;
    drill.run_restore(Services::Stopped, restore(&backup)).await;
    drill.assert_recovered(&orders).await;
    await_incident(&drill.pair.payments_db, "inbox_rolled_back").await;
    assert!(
        incidents(&drill.pair.payments_db).await.1,
        "what was read again is resolved"
    );
}

#[tokio::test]
#[ignore = "long drill"]
async fn refunds_lost_with_a_database_are_restored_once() {
    let drill = Drill::start().await;
    let orders = drill.place_paid(5).await;
    let backup = save(&drill.pair.payments_url).await;
    for order in &orders {
        drill.pair.cancel(*order).await;
    }
    drill.await_statuses(&orders, "refunded").await;
    drill.run_restore(Services::Running, restore(&backup)).await;
    drill.assert_recovered(&orders).await;
}

#[tokio::test]
#[ignore = "long drill"]
async fn a_consumer_database_restored_under_load_loses_no_payment() {
    let drill = Drill::with_replicas().await;
    let (placed, ()) = under_load(&drill.pair, async {
        await_more_paid_orders(&drill.pair).await;
        let backup = save(&drill.pair.payments_url).await;
        for _ in 0..2 {
            await_more_paid_orders(&drill.pair).await;
            await_ack_floor(&drill).await;
            restore(&backup).await.unwrap();
        }
        await_more_paid_orders(&drill.pair).await;
    })
    .await;
    drill.assert_recovered(&placed.orders).await;
    await_incident(&drill.pair.payments_db, "inbox_rolled_back").await;
}

#[tokio::test]
#[ignore = "long drill"]
async fn a_range_the_stream_no_longer_holds_is_named() {
    let drill = Drill::start().await;
    drill.place_paid(3).await;
    let backup = save(&drill.pair.payments_url).await;
    let lost = drill.place_paid(10).await;
    drill.stop_payment_service().await;
    drill.pair.nats.purge_stream("ORDERS").await.unwrap();
    restore(&backup).await.unwrap();
    drill.start_payment_service().await;
    let [orders, payments] = drill.operators();
    super::await_reported(&payments, "messages_missed").await;

    // As the runbook says: the producer sends them again.
    orders.json(&["replay", "--since", "1h", "--yes"]).await;
    for order in lost {
        eventually(WAIT_TIMEOUT, "the payment exists again", async || {
            drill.pair.payment_of(order).await.ok_or("no payment")
        })
        .await;
    }
}
