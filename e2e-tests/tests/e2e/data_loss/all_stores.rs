//! Both databases and the broker are restored, each to a different time.

use super::{Drill, Services, restore, save};

/// The broker's backup is the oldest. order-service's is the newest and has every order, so all
/// data is recoverable.
async fn assert_full_recovery(services: Services) {
    let drill = Drill::with_replicas().await;
    let mut orders = drill.place_paid(3).await;
    let store = drill.pair.nats.save_store().await.unwrap();
    orders.extend(drill.place_paid(3).await);
    let payments = save(&drill.pair.payments_url).await;
    orders.extend(drill.place_paid(3).await);
    drill.stop_payment_service().await;
    let last = drill.place_published_only(3).await;
    let before = save(&drill.pair.orders_url).await;
    drill.start_payment_service().await;
    drill.await_statuses(&last, "paid").await;
    drill.await_all_published().await;
    orders.extend(last);

    let restore_all = async {
        drill.pair.nats.restore_store(&store).await?;
        restore(&payments).await?;
        restore(&before).await
    };
    drill.run_restore(services, restore_all).await;
    drill.assert_recovered(&orders).await;
}

#[tokio::test]
#[ignore = "long drill"]
async fn everything_lost_under_running_services_is_recovered() {
    assert_full_recovery(Services::Running).await;
}

#[tokio::test]
#[ignore = "long drill"]
async fn everything_lost_while_services_are_stopped_is_recovered() {
    assert_full_recovery(Services::Stopped).await;
}

/// The databases first: the services meet a broker that is ahead of both, and then behind both.
#[tokio::test]
#[ignore = "long drill"]
async fn databases_and_then_the_broker_are_restored_one_after_the_other() {
    let drill = Drill::with_replicas().await;
    let mut orders = drill.place_paid(3).await;
    let store = drill.pair.nats.save_store().await.unwrap();
    let payments = save(&drill.pair.payments_url).await;
    orders.extend(drill.place_paid(5).await);
    drill.await_all_published().await;
    restore(&payments).await.unwrap();
    orders.extend(drill.place(5).await);
    drill.pair.nats.restore_store(&store).await.unwrap();
    drill.assert_recovered(&orders).await;
}
