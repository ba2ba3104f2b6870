//! A client repeats a request whose order a restore has lost.

use std::collections::BTreeSet;

use e2e_tests::Pair;
use reqwest::RequestBuilder;
use serde_json::json;
use test_support::issuer::Issuer;
use test_support::requests::send_repeating_503;
use test_support::{DatabaseBackup, await_rows, http_client};
use uuid::Uuid;

use super::{Drill, restore, save};
use crate::support::WAIT_TIMEOUT;
use crate::support::http::order_of;

fn request(drill: &Drill, customer: Uuid, key: &str) -> RequestBuilder {
    http_client()
        .post(drill.pair.orders[0].url("/orders"))
        .header("idempotency-key", key)
        .json(&order_of(customer))
}

async fn place(request: RequestBuilder) -> Uuid {
    let response = send_repeating_503(request).await;
    assert_eq!(response.status, 201, "{response:?}");
    serde_json::from_value(response.json()["id"].take()).unwrap()
}

#[tokio::test]
async fn each_caller_gets_its_own_order_for_its_key_after_a_restore() {
    let issuer = Issuer::start();
    let settings = issuer.settings().into_iter();
    let builder = settings.fold(Pair::builder(), |builder, (name, value)| {
        builder.order_setting(name, value)
    });
    let drill = Drill::of(builder).await;
    let place_as = async |customer: Uuid| {
        let token = issuer.sign(None, &json!({"sub": customer}));
        place(request(&drill, customer, "same").bearer_auth(token)).await
    };
    let alice = Uuid::new_v4();
    let bob = Uuid::new_v4();
    let statuses = "SELECT status FROM orders";
    let backup = save(&drill.pair.orders_url).await;
    let orders = [place_as(alice).await, place_as(bob).await];
    await_rows(&drill.pair.orders_db, statuses, &["paid", "paid"]).await;
    drill.await_all_published().await;

    restore(&backup).await.unwrap();
    await_rows(&drill.pair.orders_db, statuses, &["paid", "paid"]).await;

    assert_eq!([place_as(alice).await, place_as(bob).await], orders);
    await_rows(&drill.pair.orders_db, statuses, &["paid", "paid"]).await;
    assert_eq!(drill.gateway.charges().len(), 2);
}

/// Two orders that a restore has lost, and the two that their retries have placed before the repair.
struct Repeats {
    backup: DatabaseBackup,
    lost: [Uuid; 2],
    retried: [Uuid; 2],
}

impl Repeats {
    /// One order is lost when it is paid, and the other before payment-service has seen it.
    async fn place(drill: &Drill) -> Self {
        let backup = save(&drill.pair.orders_url).await;
        let paid = Self::send(drill, "paid").await;
        drill.pair.await_status(paid, "paid").await;
        drill.stop_payment_service().await;
        let pending = Self::send(drill, "pending").await;
        drill.await_all_published().await;

        // The repair needs the broker, so it cannot begin before the retries have their responses.
        drill.pair.nats.stop().await.unwrap();
        restore(&backup).await.unwrap();
        let retried = [
            Self::send(drill, "paid").await,
            Self::send(drill, "pending").await,
        ];
        drill.pair.nats.restart().await.unwrap();
        drill.start_payment_service().await;
        Self {
            backup,
            lost: [paid, pending],
            retried,
        }
    }

    async fn send(drill: &Drill, key: &str) -> Uuid {
        place(request(drill, Uuid::max(), key)).await
    }

    async fn assert_paid_once(&self, drill: &Drill) {
        let statuses = "SELECT status FROM orders ORDER BY id";
        let expected = ["refunded", "refunded", "paid", "paid"];
        await_rows(&drill.pair.orders_db, statuses, &expected).await;
        // An instance shows a timeout that it had to postpone for 40 s, if another instance completes it.
        for service in &drill.pair.orders {
            service.wait_until_ready(3 * WAIT_TIMEOUT).await.unwrap();
        }
        let orders = BTreeSet::from_iter(self.lost.into_iter().chain(self.retried));
        drill.assert_recovered(&orders).await;
        for (key, order) in std::iter::zip(["paid", "pending"], self.retried) {
            assert_eq!(Self::send(drill, key).await, order);
        }
        let causes = "SELECT headers ->> 'correlationid' FROM outbox_events
                      WHERE event_type = 'OrderCancelled' ORDER BY aggregate_id";
        let [first, second] = self.retried.map(|order| format!("repeated-as-{order}"));
        await_rows(&drill.pair.orders_db, causes, &[&first, &second]).await;
        assert!(drill.operators()[0].actions().await.is_empty());
    }
}

#[tokio::test]
async fn a_client_that_is_faster_than_the_repair_pays_once() {
    let drill = Drill::start().await;
    Repeats::place(&drill).await.assert_paid_once(&drill).await;
}

#[tokio::test]
#[ignore = "long drill"]
async fn a_second_restore_that_loses_the_retry_too_leaves_the_same_order_paid() {
    let drill = Drill::with_replicas().await;
    let repeats = Repeats::place(&drill).await;
    repeats.assert_paid_once(&drill).await;

    restore(&repeats.backup).await.unwrap();

    repeats.assert_paid_once(&drill).await;
}
