//! The consumer's database forgets: payment-service's comes back from a backup, behind its durable.

use super::{Drill, Services, WAIT_TIMEOUT, eventually, is_on_record, losses, restore, save, status_names};
use crate::support::load::{more_orders_are_paid, while_orders_come};

/// Only messages below the ack floor count as lost. The consumer applies the others again without an incident.
async fn ack_floor_catches_up(drill: &Drill) {
    let stream = drill.pair.nats.jetstream().await.unwrap().get_stream("ORDERS").await.unwrap();
    let last = stream.cached_info().state.last_sequence;
    eventually(3 * WAIT_TIMEOUT, "payment-service acknowledges every message so far", async || {
        let floor = stream.consumer_info("payment-service").await.unwrap().ack_floor.stream_sequence;
        if floor >= last { Ok(()) } else { Err(floor) }
    })
    .await;
}

async fn payments_come_back(services: Services) {
    let drill = Drill::start().await;
    let mut orders = drill.place_paid(3).await;
    let point = save(&drill.pair.payments_url).await;
    orders.extend(drill.place_paid(10).await);
    ack_floor_catches_up(&drill).await;
    drill.bring_back(services, restore(&point)).await;
    drill.ends_well(&orders).await;
    is_on_record(&drill.pair.payments_db, "inbox_rolled_back").await;
    assert!(losses(&drill.pair.payments_db).await.1, "what was read again is resolved");
}

#[tokio::test]
async fn payments_lost_under_running_services_come_back() {
    payments_come_back(Services::Run).await;
}

#[tokio::test]
async fn payments_lost_while_services_are_stopped_come_back() {
    payments_come_back(Services::AreStopped).await;
}

#[tokio::test]
async fn refunds_lost_with_a_database_come_back_once() {
    let drill = Drill::start().await;
    let orders = drill.place_paid(5).await;
    let point = save(&drill.pair.payments_url).await;
    for order in &orders {
        drill.pair.cancel(*order).await;
    }
    drill.all_become(&orders, "refunded").await;
    drill.bring_back(Services::Run, restore(&point)).await;
    drill.ends_well(&orders).await;
}

#[tokio::test]
#[ignore = "long drill"]
async fn a_consumer_s_database_restored_under_load_loses_no_payment() {
    let drill = Drill::with_several().await;
    let (placed, ()) = while_orders_come(&drill.pair, async {
        more_orders_are_paid(&drill.pair).await;
        let point = save(&drill.pair.payments_url).await;
        for _ in 0..2 {
            more_orders_are_paid(&drill.pair).await;
            ack_floor_catches_up(&drill).await;
            restore(&point).await.unwrap();
        }
        more_orders_are_paid(&drill.pair).await;
    })
    .await;
    drill.ends_well(&placed.orders).await;
    is_on_record(&drill.pair.payments_db, "inbox_rolled_back").await;
}

#[tokio::test]
async fn a_range_the_stream_no_longer_holds_is_named() {
    let drill = Drill::start().await;
    drill.place_paid(3).await;
    let point = save(&drill.pair.payments_url).await;
    let lost = drill.place_paid(10).await;
    drill.stop_payment_service().await;
    drill.pair.nats.purge_stream("ORDERS").await.unwrap();
    restore(&point).await.unwrap();
    drill.start_payment_service().await;
    let [orders, payments] = drill.operators();
    status_names(&payments, "messages_missed").await;

    // As the runbook says: the producer sends them again.
    orders.json(&["replay", "--since", "1h", "--yes"]).await;
    for order in lost {
        eventually(WAIT_TIMEOUT, "the payment is there again", async || {
            drill.pair.payment_of(order).await.ok_or("no payment")
        })
        .await;
    }
}
