//! An administrator deletes a durable, or sets it back: everything is delivered once more, and nothing
//! takes effect twice.

use super::{Drill, WAIT_TIMEOUT, eventually};
use crate::support::load::{more_orders_are_paid, while_orders_come};

const DURABLES: [(&str, &str); 2] = [("ORDERS", "payment-service"), ("PAYMENTS", "order-service")];

#[tokio::test]
#[ignore = "long drill"]
async fn durables_deleted_under_load_lose_and_double_nothing() {
    let drill = Drill::with_several().await;
    let (placed, ()) = while_orders_come(&drill.pair, async {
        for _ in 0..3 {
            more_orders_are_paid(&drill.pair).await;
            for (stream, durable) in DURABLES {
                let delete = async || drill.pair.nats.delete_durable(stream, durable).await;
                eventually(WAIT_TIMEOUT, "the durable exists again, and is deleted", delete).await;
            }
        }
    })
    .await;
    drill.ends_well(&placed.orders).await;
}

#[tokio::test]
#[ignore = "long drill"]
async fn durables_set_back_under_load_lose_and_double_nothing() {
    let drill = Drill::with_several().await;
    let (placed, ()) = while_orders_come(&drill.pair, async {
        more_orders_are_paid(&drill.pair).await;
        for (stream, durable) in DURABLES {
            drill.pair.nats.reset_durable(stream, durable, 3).await.unwrap();
        }
        more_orders_are_paid(&drill.pair).await;
    })
    .await;
    drill.ends_well(&placed.orders).await;
}

/// What comes under the sequences that it would skip must not be lost.
#[tokio::test]
async fn durables_set_beyond_the_end_of_their_stream_skip_nothing() {
    let drill = Drill::start().await;
    let mut orders = drill.place_paid(3).await;
    for (stream, durable) in DURABLES {
        drill.pair.nats.reset_durable(stream, durable, 1000).await.unwrap();
    }
    orders.extend(drill.place(5).await);
    drill.ends_well(&orders).await;
}

#[tokio::test]
async fn a_durable_that_has_lost_its_files_is_still_used() {
    let drill = Drill::start().await;
    let mut orders = drill.place_paid(1).await;
    let payments = &drill.pair.payments[0];
    payments.terminate(WAIT_TIMEOUT).await.unwrap();
    drill.pair.nats.remove_durable_files("ORDERS", "payment-service").await.unwrap();
    payments.restart().await.unwrap();
    orders.extend(drill.place_paid(3).await);
    drill.ends_well(&orders).await;
}
