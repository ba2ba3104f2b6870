//! Deleting or resetting a durable causes redeliveries, but no duplicate effects.

use e2e_tests::DURABLES;

use super::{Drill, WAIT_TIMEOUT, eventually};
use crate::support::load::{await_more_paid_orders, under_load};

#[tokio::test]
#[ignore = "long drill"]
async fn durables_deleted_under_load_lose_and_duplicate_nothing() {
    let drill = Drill::with_replicas().await;
    let (placed, ()) = under_load(&drill.pair, async {
        for _ in 0..3 {
            await_more_paid_orders(&drill.pair).await;
            for (stream, durable) in DURABLES {
                let delete = async || drill.pair.nats.delete_durable(stream, durable).await;
                eventually(
                    WAIT_TIMEOUT,
                    "the durable exists again, and is deleted",
                    delete,
                )
                .await;
            }
        }
    })
    .await;
    drill.assert_recovered(&placed.orders).await;
}

#[tokio::test]
#[ignore = "long drill"]
async fn durables_rewound_under_load_lose_and_duplicate_nothing() {
    let drill = Drill::with_replicas().await;
    let (placed, ()) = under_load(&drill.pair, async {
        await_more_paid_orders(&drill.pair).await;
        for (stream, durable) in DURABLES {
            drill
                .pair
                .nats
                .reset_durable(stream, durable, 3)
                .await
                .unwrap();
        }
        await_more_paid_orders(&drill.pair).await;
    })
    .await;
    drill.assert_recovered(&placed.orders).await;
}

#[tokio::test]
#[ignore = "long drill"]
async fn durables_set_beyond_the_end_of_their_stream_skip_nothing() {
    let drill = Drill::start().await;
    let mut orders = drill.place_paid(3).await;
    for (stream, durable) in DURABLES {
        drill
            .pair
            .nats
            .reset_durable(stream, durable, 1000)
            .await
            .unwrap();
    }
    orders.extend(drill.place(5).await);
    drill.assert_recovered(&orders).await;
}

#[tokio::test]
#[ignore = "long drill"]
async fn a_durable_that_has_lost_its_files_is_still_used() {
    let drill = Drill::start().await;
    let mut orders = drill.place_paid(1).await;
    let payments = &drill.pair.payments[0];
    payments.terminate(WAIT_TIMEOUT).await.unwrap();
    drill
        .pair
        .nats
        .remove_durable_files("ORDERS", "payment-service")
        .await
        .unwrap();
    payments.restart().await.unwrap();
    orders.extend(drill.place_paid(3).await);
    drill.assert_recovered(&orders).await;
}
