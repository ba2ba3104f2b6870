//! Two releases side by side: an old instance leaves alone what only the new one knows.

use std::time::Duration;

use futures::future::join_all;
use outbox_core::{
    DomainEvent, Handler, HandlerError, Handlers, Received, Subscription, Transaction, append,
    timeouts,
};
use outboxctl::admin::{self, DryRun, Operator};
use serde::{Deserialize, Serialize};
use serde_json::json;
use test_support::things::{TestOutbox, begin, context, drain, run};
use test_support::{await_count, await_rows};
use uuid::Uuid;

use crate::support::{Inbox, Running, Transactions};

/// A type that only the new release handles.
#[derive(Serialize, Deserialize)]
pub struct NewType;

impl DomainEvent for NewType {
    const AGGREGATE: &'static str = "thing";
    const TYPE: &'static str = "NewType";
}

/// The old release handles version 1 of this type.
#[derive(Serialize, Deserialize)]
pub struct NewVersion;

impl DomainEvent for NewVersion {
    const AGGREGATE: &'static str = "thing";
    const TYPE: &'static str = "ThingHappened";
    const VERSION: u32 = 2;
}

pub struct Record;

impl<E: Sync> Handler<E> for Record {
    async fn handle(&self, tx: &mut Transaction, event: &Received<E>) -> Result<(), HandlerError> {
        sqlx::query("INSERT INTO effects (event_id, aggregate_id, sequence) VALUES ($1, $2, $3)")
            .bind(event.envelope.id)
            .bind(event.envelope.aggregate.key.parse::<Uuid>().ok())
            .bind(event.envelope.sequence)
            .execute(&mut **tx)
            .await?;
        Ok(())
    }
}

pub fn new_handlers(inbox: &Inbox) -> Handlers {
    inbox
        .handlers()
        .on::<NewType>(Record)
        .on::<NewVersion>(Record)
}

/// Registers the new release, as one of its instances does before it consumes.
pub async fn register_new_release(inbox: &Inbox, subscription: &Subscription) {
    inbox
        .runtime(|_| ())
        .await
        .with_consumer(subscription.clone(), new_handlers(inbox))
        .register()
        .await
        .unwrap();
}

pub async fn run_new_release(inbox: &Inbox, subscription: &Subscription) -> Running {
    Running::start(
        inbox
            .runtime(|_| ())
            .await
            .with_consumer(subscription.clone(), new_handlers(inbox)),
    )
}

pub async fn publish(
    outbox: &TestOutbox,
    key: Uuid,
    sequence: i64,
    event: &(impl DomainEvent + Serialize),
) {
    let mut tx = outbox.db.begin().await.unwrap();
    append(&mut tx, key, sequence, event, &context())
        .await
        .unwrap();
    tx.commit().await.unwrap();
    drain(&outbox.relay()).await;
}

/// As if the new release had stopped two minutes ago, and the old one had run since.
pub async fn expire_new_release(inbox: &Inbox) {
    let two_minutes_later = "
        UPDATE inbox_subscriptions SET running_since = now() - interval '2 minutes';
        UPDATE inbox_subscriptions SET heartbeat_at = running_since WHERE 'NewType v1' = ANY (handlers)";
    let old = inbox.runtime(|_| ()).await;
    let old = old.with_consumer(inbox.subscription.clone(), inbox.handlers());
    old.register().await.unwrap();
    run(&inbox.db, two_minutes_later).await;
    old.register().await.unwrap();
}

#[tokio::test]
#[ignore = "long drill"]
async fn timeouts_that_only_the_new_release_knows_all_run() {
    // The drill is about which release takes a timeout. With 5,000 transactions on the test's one
    // thread, it would mostly measure how much of a core that thread gets.
    let inbox = Inbox::new().await.with(Transactions::Shared);
    let mut tx = begin(&inbox.db).await;
    for key in 0..2_500 {
        timeouts::schedule(&mut tx, key, Duration::ZERO, &NewType)
            .await
            .unwrap();
        timeouts::schedule(&mut tx, key, Duration::ZERO, &NewVersion)
            .await
            .unwrap();
    }
    tx.commit().await.unwrap();
    // The instances start only now, because an idle one would find the timeouts up to ten seconds late.
    let mut instances = Vec::new();
    for handlers in [inbox.handlers(), inbox.handlers(), new_handlers(&inbox)] {
        instances.push(Running::start(
            inbox.runtime(|_| ()).await.with_timeouts(handlers),
        ));
    }
    await_count(&inbox.db, "SELECT count(*) FROM effects", 5_000).await;
    join_all(instances.into_iter().map(Running::stop)).await;
    await_rows(
        &inbox.db,
        "SELECT count(DISTINCT event_id), count(*) FROM effects",
        &["5000,5000"],
    )
    .await;
}

#[tokio::test]
async fn an_old_instance_keeps_new_types_and_versions_for_the_new_release_and_their_order() {
    let outbox = TestOutbox::new().await;
    let inbox = Inbox::subscribed_to(&outbox).await;
    register_new_release(&inbox, &inbox.subscription).await;
    let id = Uuid::now_v7();
    outbox.append_payload(id, 1, json!("apply")).await;
    // Enough for an aggregate batch.
    for sequence in 2..=20 {
        publish(&outbox, id, sequence, &NewType).await;
    }
    publish(&outbox, Uuid::now_v7(), 1, &NewVersion).await;
    let old = inbox.run(|_| ()).await;
    let parked = "SELECT reason, count(*) FROM parked_events GROUP BY 1 ORDER BY 1";
    await_rows(&inbox.db, parked, &["gap,18", "ready,2"]).await;

    let new = run_new_release(&inbox, &inbox.subscription).await;
    await_rows(&inbox.db, "SELECT count(*) FROM effects", &["21"]).await;
    let later: Vec<String> = (2..=20).map(|sequence| sequence.to_string()).collect();
    let later: Vec<&str> = later.iter().map(String::as_str).collect();
    await_rows(
        &inbox.db,
        "SELECT sequence FROM effects WHERE sequence > 1 ORDER BY id",
        &later,
    )
    .await;
    tokio::join!(old.stop(), new.stop());
    assert_eq!(inbox.dead_letters().await, []);
}

#[tokio::test]
async fn an_old_instance_neither_drops_the_messages_of_another_filter_nor_narrows_the_durable() {
    let outbox = TestOutbox::new().await;
    let mut inbox = Inbox::subscribed_to(&outbox).await;
    let only = |event_type| {
        let filter = format!("{}.{event_type}", outbox.name.subject_prefix);
        Subscription::unordered(&outbox.name.name, &filter, "test-service")
    };
    inbox.subscription = only("ThingHappened");
    let new = run_new_release(&inbox, &only("NewType")).await;
    publish(&outbox, Uuid::now_v7(), 1, &NewType).await;
    inbox.await_effects(&["1"]).await;
    new.stop().await;

    // Another ack wait makes it update the durable too.
    let old = inbox
        .run(|config| config.ack_wait = Duration::from_secs(20))
        .await;
    outbox
        .append_payload(Uuid::now_v7(), 1, json!("apply"))
        .await;
    drain(&outbox.relay()).await;
    inbox.await_effects(&["1", "1"]).await;
    publish(&outbox, Uuid::now_v7(), 1, &NewType).await;
    await_rows(
        &inbox.db,
        "SELECT headers ->> 'ce-type', reason FROM parked_events",
        &["NewType,ready"],
    )
    .await;

    let new = run_new_release(&inbox, &only("NewType")).await;
    inbox.await_effects(&["1", "1", "1"]).await;
    tokio::join!(old.stop(), new.stop());
}

#[tokio::test]
async fn an_old_instance_keeps_the_registrations_of_the_new_release_and_takes_no_part_in_its_rebuild()
 {
    let outbox = TestOutbox::new().await;
    let inbox = Inbox::subscribed_to(&outbox).await;
    register_new_release(
        &inbox,
        &inbox.subscription.clone().projecting_to(&["effects"]),
    )
    .await;
    let second = inbox.subscription.clone().with_suffix("new");
    register_new_release(&inbox, &second.beside(&["test-service"])).await;
    // After an outage of the database, all heartbeats are old.
    let outage = "UPDATE inbox_subscriptions SET running_since = now() - interval '1 day', heartbeat_at = now() - interval '1 hour'";
    for _ in 0..2 {
        run(&inbox.db, outage).await;
        inbox
            .runtime(|_| ())
            .await
            .with_consumer(inbox.subscription.clone(), inbox.handlers())
            .register()
            .await
            .unwrap();
    }
    let registered = "SELECT consumer, projection_tables FROM inbox_subscriptions ORDER BY 1, 2";
    await_rows(
        &inbox.db,
        registered,
        &[
            "test-service,{}",
            "test-service,{effects}",
            "test-service-new,{}",
        ],
    )
    .await;

    let operator = Operator::new(inbox.db.clone(), "DATABASE_URL", "test");
    let refused = admin::rebuild(
        &operator,
        outbox.stream().broker(),
        "test-service",
        DryRun::No,
    )
    .await
    .unwrap_err();
    assert!(
        refused
            .to_string()
            .contains("two releases declare test-service differently"),
        "{refused}"
    );

    expire_new_release(&inbox).await;
    await_rows(&inbox.db, registered, &["test-service,{}"]).await;
}
