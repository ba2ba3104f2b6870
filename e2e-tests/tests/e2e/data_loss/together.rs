//! Both databases and the broker come back together, each from another moment.

use super::{Drill, Services, restore, save};

/// Every order is known to order-service, so that nothing is lost for good: the broker forgets most,
/// payment-service less, and order-service only that the last orders were paid.
async fn everything_comes_back(services: Services) {
    let drill = Drill::with_several().await;
    let mut orders = drill.place_paid(3).await;
    let store = drill.pair.nats.save_store().await.unwrap();
    orders.extend(drill.place_paid(3).await);
    let payments = save(&drill.pair.payments_url).await;
    orders.extend(drill.place_paid(3).await);
    drill.stop_payment_service().await;
    let last = drill.place_published_only(3).await;
    let before = save(&drill.pair.orders_url).await;
    drill.start_payment_service().await;
    drill.all_become(&last, "paid").await;
    drill.all_is_published().await;
    orders.extend(last);

    let bringing = async {
        drill.pair.nats.restore_store(&store).await?;
        restore(&payments).await?;
        restore(&before).await
    };
    drill.bring_back(services, bringing).await;
    drill.ends_well(&orders).await;
}

#[tokio::test]
#[ignore = "long drill"]
async fn everything_forgotten_under_running_services_comes_back() {
    everything_comes_back(Services::Run).await;
}

#[tokio::test]
#[ignore = "long drill"]
async fn everything_forgotten_while_services_are_stopped_comes_back() {
    everything_comes_back(Services::AreStopped).await;
}

/// The databases first: the services meet a broker that is ahead of both, and then behind both.
#[tokio::test]
#[ignore = "long drill"]
async fn databases_and_then_the_broker_come_back_one_after_the_other() {
    let drill = Drill::with_several().await;
    let mut orders = drill.place_paid(3).await;
    let store = drill.pair.nats.save_store().await.unwrap();
    let payments = save(&drill.pair.payments_url).await;
    orders.extend(drill.place_paid(5).await);
    drill.all_is_published().await;
    restore(&payments).await.unwrap();
    orders.extend(drill.place(5).await);
    drill.pair.nats.restore_store(&store).await.unwrap();
    drill.ends_well(&orders).await;
}
