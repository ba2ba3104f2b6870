//! An administrator changes the permissions of a running service, and reloads the broker.

use outbox_core::{Broker, Outbox, Runtime, RuntimeConfig};
use test_support::things::{TestOutbox, WAIT_TIMEOUT};
use test_support::{Nats, eventually};
use uuid::Uuid;

use crate::support::{Inbox, Running};

/// The configuration of a broker on which the user `shop` may subscribe only to `subjects`.
fn allow(subjects: &str) -> String {
    format!(
        "no_auth_user: fixture
         authorization {{ users: [
             {{ user: fixture, password: fixture }}
             {{ user: shop, password: secret, permissions: {{ subscribe: ['{subjects}'] }} }}
         ] }}"
    )
}

/// A producer and a consumer, each with a connection of its own as the user `shop`.
struct Fixture {
    nats: Nats,
    outbox: TestOutbox,
    inbox: Inbox,
    brokers: [Broker; 2],
    _running: [Running; 2],
}

impl Fixture {
    async fn start(subjects: &str) -> Self {
        let nats = Nats::single(&allow(subjects)).await.unwrap();
        let outbox = TestOutbox::on(&nats).await;
        let inbox = Inbox::subscribed_to(&outbox).await;
        let url = nats.url().replace("://", "://shop:secret@");
        let connect = async || Broker::connect(&url, "shop").await.unwrap();
        let brokers = [connect().await, connect().await];
        let runtime = |db: &sqlx::PgPool, broker: &Broker| {
            Runtime::new(
                Outbox::new(db.clone()),
                broker.clone(),
                RuntimeConfig::default(),
            )
        };
        let producer = runtime(&outbox.db, &brokers[0]).with_stream(outbox.name.clone());
        let consumer = runtime(&inbox.db, &brokers[1])
            .with_consumer(inbox.subscription.clone(), inbox.handlers());
        Self {
            nats,
            outbox,
            inbox,
            brokers,
            _running: [producer, consumer].map(Running::start),
        }
    }

    async fn await_denied_replies(&self) {
        for broker in &self.brokers {
            eventually(WAIT_TIMEOUT, "requests get no reply", async || {
                broker
                    .message_at(&self.outbox.name.name, 1)
                    .await
                    .err()
                    .ok_or(())
            })
            .await;
        }
    }

    async fn assert_event_takes_effect(&self) {
        let key = Uuid::now_v7();
        self.outbox.append_payload(key, 1, "apply".into()).await;
        self.inbox.await_effects_of(key, &[1]).await;
        self.outbox.await_all_published().await;
    }
}

#[tokio::test]
#[ignore = "long drill"]
async fn work_goes_on_when_the_permission_for_replies_comes_back() {
    let fixture = Fixture::start(">").await;
    fixture.assert_event_takes_effect().await;
    fixture.nats.reload_with(&allow("_INBOX.>")).await.unwrap();
    fixture.await_denied_replies().await;

    fixture.nats.reload_with(&allow(">")).await.unwrap();

    fixture.assert_event_takes_effect().await;
}

#[tokio::test]
#[ignore = "long drill"]
async fn work_begins_when_the_permission_for_replies_is_added_after_the_start() {
    let fixture = Fixture::start("_INBOX.>").await;
    fixture.await_denied_replies().await;

    fixture.nats.reload_with(&allow(">")).await.unwrap();

    fixture.assert_event_takes_effect().await;
}

#[tokio::test]
async fn another_subscription_that_stays_denied_causes_no_reconnect() {
    let fixture = Fixture::start("_INBOX_shop.>").await;
    fixture.assert_event_takes_effect().await;
    for broker in &fixture.brokers {
        assert!(broker.last_error().contains("_PEERS"), "{broker:?}");
        broker.stream("NONE").await.unwrap_err();
    }

    fixture.assert_event_takes_effect().await;

    assert_eq!(fixture.brokers.map(|broker| broker.connections()), [1, 1]);
}
