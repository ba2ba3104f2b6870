//! Timeouts take effect once, unless they are cancelled.

use std::time::Duration;

use outbox_core::config::RetentionConfig;
use outbox_core::consumer::Consumer;
use outbox_core::internal::Retention;
use outbox_core::testing::make_timeout_due;
use outbox_core::timeouts::{Cancellation, Dispatcher, cancel, schedule};
use outbox_core::{
    CallLimits, DomainEvent, Handler, HandlerError, Handlers, Outbox, Outcome, Received,
    Subscription, Transaction,
};
use outboxctl::admin;
use serde::{Deserialize, Serialize};
use serde_json::json;
use test_support::things::{ThingHappened, WAIT_TIMEOUT, begin, context, run};
use test_support::{await_rows, eventually};
use uuid::Uuid;

use crate::support::{
    Inbox, Running, SHORT_ACK_WAIT, Transactions, deliver, message, quick, test_with_both_choices,
};

fn dispatcher(inbox: &Inbox) -> Dispatcher {
    Dispatcher::new(
        Outbox::new(inbox.db.clone()),
        inbox.handlers(),
        quick(|config| config.max_attempts = 2),
    )
    .unwrap()
}

test_with_both_choices!(
    only_a_committed_and_due_timeout_takes_effect_and_a_failing_one_holds_back_no_event
);
async fn only_a_committed_and_due_timeout_takes_effect_and_a_failing_one_holds_back_no_event(
    transactions: Transactions,
) {
    let inbox = Inbox::new().await.with(transactions);
    let outbox = Outbox::new(inbox.db.clone());
    let [due, replaced, rolled_back, failing] = [1, 2, 3, 4].map(Uuid::from_u128);
    for (key, hours, instruction) in [
        (due, 0, "apply"),
        (replaced, 0, "apply"),
        (replaced, 1, "apply"),
        (rolled_back, 0, "apply"),
        (failing, 0, "fail_to_apply"),
    ] {
        let mut tx = outbox.begin(&context()).await.unwrap();
        schedule(
            &mut tx,
            key,
            Duration::from_hours(hours),
            &ThingHappened(json!(instruction)),
        )
        .await
        .unwrap();
        if key != rolled_back {
            tx.commit().await.unwrap();
        }
    }
    eventually(
        WAIT_TIMEOUT,
        "the failing one is a dead letter after its retry",
        async || {
            let instances = [dispatcher(&inbox), dispatcher(&inbox)];
            tokio::try_join!(instances[0].run_once(), instances[1].run_once()).unwrap();
            inbox
                .dead_letters()
                .await
                .pop()
                .filter(|(_, attempts)| *attempts == 2)
                .ok_or(())
        },
    )
    .await;
    await_rows(
        &inbox.db,
        "SELECT aggregate_id FROM effects",
        &[&due.to_string()],
    )
    .await;
    assert_eq!(
        deliver(&inbox.consumer(), &[message(failing, 1, "apply")]).await,
        [Outcome::Applied]
    );

    let operator = admin::Operator::new(inbox.db.clone(), "DATABASE_URL", "test");
    let mut filter = admin::InboxFilter::default();
    filter.selection.aggregate = Some(format!("thing/{failing}"));
    admin::resolve(
        &operator,
        admin::InboxTable::DeadLetters,
        admin::Resolution::Discard,
        &filter,
        admin::DryRun::No,
        |_, _| {},
    )
    .await
    .unwrap();
    await_rows(
        &inbox.db,
        "SELECT key FROM inbox_timeouts",
        &[&replaced.to_string()],
    )
    .await;

    // Neither the applied timeout nor the discarded one leaves a row for ever. An event does.
    let mut config = RetentionConfig::default();
    config.inbox = Duration::ZERO;
    let retention = Retention::new(inbox.db.clone(), &config);
    retention.run_once().await.unwrap();
    let sequences = "SELECT consumer FROM inbox_sequences";
    await_rows(&inbox.db, sequences, &["test-service"]).await;
}

/// A timeout that is in flight during a restore can leave its record in a database that has not
/// scheduled it yet.
#[tokio::test]
async fn a_timeout_that_is_scheduled_again_after_a_restore_is_no_duplicate() {
    let inbox = Inbox::new().await;
    let key = Uuid::from_u128(1);
    for _ in 0..2 {
        let mut tx = Outbox::new(inbox.db.clone())
            .begin(&context().with_id_seed(key))
            .await
            .unwrap();
        schedule(&mut tx, key, Duration::ZERO, &ThingHappened(json!("apply")))
            .await
            .unwrap();
        tx.commit().await.unwrap();
        dispatcher(&inbox).run_once().await.unwrap();
        let effects = sqlx::query("DELETE FROM effects")
            .execute(&inbox.db)
            .await
            .unwrap();
        assert_eq!(effects.rows_affected(), 1);
    }
}

async fn schedule_due(
    inbox: &Inbox,
    keys: impl IntoIterator<Item = impl ToString>,
    instruction: &str,
) {
    let mut tx = begin(&inbox.db).await;
    for key in keys {
        schedule(
            &mut tx,
            key,
            Duration::ZERO,
            &ThingHappened(json!(instruction)),
        )
        .await
        .unwrap();
    }
    tx.commit().await.unwrap();
}

async fn try_cancel(inbox: &Inbox, key: &str) -> bool {
    let mut tx = begin(&inbox.db).await;
    let cancellation = cancel::<ThingHappened>(&mut tx, key).await.unwrap();
    tx.commit().await.unwrap();
    cancellation == Cancellation::Cancelled
}

#[tokio::test]
async fn a_timeout_whose_call_is_in_flight_is_neither_cancelled_nor_replaced() {
    let inbox = Inbox::new().await;
    schedule_due(&inbox, ["key"], "call_until_released").await;
    let dispatcher = dispatcher(&inbox);
    let (processed, ()) = tokio::join!(dispatcher.run_once(), async {
        inbox.await_calls(1).await;
        assert!(!try_cancel(&inbox, "key").await);
        // The key is free for another timeout.
        schedule_due(&inbox, ["key"], "apply").await;
        assert!(try_cancel(&inbox, "key").await);
        inbox.handler.released.notify_one();
    });
    assert_eq!(processed.unwrap(), 1);
    inbox.await_effects(&["1"]).await;
    await_rows(
        &inbox.db,
        "SELECT event_id FROM inbox_timeouts UNION SELECT event_id FROM parked_events",
        &[],
    )
    .await;
}

#[tokio::test]
async fn a_timeout_whose_call_has_failed_is_not_cancelled() {
    let inbox = Inbox::new().await;
    schedule_due(&inbox, ["key"], "apply").await;
    let dispatcher = dispatcher(&inbox);
    inbox.set_dependency_down(true);
    assert_eq!(dispatcher.run_once().await.unwrap(), 1);
    assert!(!try_cancel(&inbox, "key").await, "the call may have acted");
    inbox.set_dependency_down(false);
    eventually(WAIT_TIMEOUT, "it is retried", async || {
        (dispatcher.run_once().await.unwrap() == 1).ok_or(())
    })
    .await;
    inbox.await_effects(&["1"]).await;
}

#[tokio::test]
async fn a_due_timeout_that_waits_for_its_call_is_cancelled() {
    let inbox = Inbox {
        limits: CallLimits::from_timeout(WAIT_TIMEOUT).with_concurrency(1),
        ..Inbox::new().await
    };
    schedule_due(&inbox, ["one", "other"], "call_until_released").await;
    let dispatcher = dispatcher(&inbox);
    let (processed, ()) = tokio::join!(dispatcher.run_once(), async {
        inbox.await_calls(1).await;
        assert_ne!(
            try_cancel(&inbox, "one").await,
            try_cancel(&inbox, "other").await
        );
        inbox.handler.released.notify_one();
    });
    assert_eq!(processed.unwrap(), 2);
    assert_eq!(inbox.calls(), 1);
    inbox.await_effects(&["1"]).await;
}

#[tokio::test]
async fn a_timeout_does_not_wait_for_an_open_cancellation() {
    let inbox = Inbox {
        limits: CallLimits::from_timeout(Duration::from_hours(1)).with_concurrency(1),
        ..Inbox::new().await
    };
    schedule_due(&inbox, ["one", "other"], "call_until_released").await;
    let dispatcher = dispatcher(&inbox);
    let mut tx = begin(&inbox.db).await;
    let (processed, ()) = tokio::join!(dispatcher.run_once(), async {
        inbox.await_calls(1).await;
        for key in ["one", "other"] {
            cancel::<ThingHappened>(&mut tx, key).await.unwrap();
        }
        inbox.handler.released.notify_one();
    });
    assert_eq!(processed.unwrap(), 2);
    await_rows(
        &inbox.db,
        "SELECT last_error LIKE '%could not obtain lock%' FROM parked_events",
        &["t"],
    )
    .await;
    tx.commit().await.unwrap();
    eventually(WAIT_TIMEOUT, "it is retried", async || {
        (dispatcher.run_once().await.unwrap() == 1).ok_or(())
    })
    .await;
    assert_eq!(inbox.calls(), 1);
}

/// While the incident is open, a handler that has cancelled a timeout may still get its event again.
#[tokio::test]
async fn timeouts_wait_while_the_inbox_gets_its_lost_events_again() {
    let inbox = Inbox::new().await;
    schedule_due(&inbox, ["cancelled", "kept"], "apply").await;
    let open = "INSERT INTO data_loss_incidents (incident_id, kind, stream, first_sequence, last_sequence, events)
                VALUES (gen_random_uuid(), 'inbox_rolled_back', 'ORDERS', 1, 1, 1)";
    run(&inbox.db, open).await;
    let dispatcher = dispatcher(&inbox);

    assert_eq!(dispatcher.run_once().await.unwrap(), 0);
    assert!(try_cancel(&inbox, "cancelled").await);

    run(
        &inbox.db,
        "UPDATE data_loss_incidents SET resolved_at = now()",
    )
    .await;
    assert_eq!(dispatcher.run_once().await.unwrap(), 1);
    assert_eq!(inbox.calls(), 1);
}

#[tokio::test]
async fn due_timeouts_are_first_attempts_and_use_the_whole_concurrency() {
    let inbox = Inbox {
        limits: CallLimits::from_timeout(Duration::from_hours(1)).with_concurrency(4),
        ..Inbox::new().await
    };
    schedule_due(&inbox, 0..100, "call_until_released").await;
    let running = Running::start(inbox.runtime(|_| ()).await.with_timeouts(inbox.handlers()));
    for calls in (4..=100).step_by(4) {
        inbox.await_calls(calls).await;
        await_rows(
            &inbox.db,
            "SELECT DISTINCT reason FROM parked_events",
            &["ready"],
        )
        .await;
        inbox.handler.released.notify_waiters();
    }
    await_rows(&inbox.db, "SELECT count(*) FROM effects", &["100"]).await;
    running.stop().await;
}

#[tokio::test]
async fn a_call_that_outlasts_the_lease_is_not_repeated_by_another_instance() {
    let inbox = Inbox::new().await;
    schedule_due(&inbox, ["key"], "call_slowly").await;
    let mut instances = Vec::new();
    for _ in 0..2 {
        let runtime = inbox
            .runtime(|config| config.ack_wait = SHORT_ACK_WAIT)
            .await;
        instances.push(Running::start(runtime.with_timeouts(inbox.handlers())));
    }
    inbox.await_effects(&["1"]).await;
    futures::future::join_all(instances.into_iter().map(Running::stop)).await;
    assert_eq!(inbox.calls(), 1);
}

async fn schedule_in_five_months(
    inbox: &Inbox,
    key: &str,
    message: &(impl DomainEvent + Serialize),
) {
    let outbox = Outbox::new(inbox.db.clone());
    let mut tx = outbox.begin(&context()).await.unwrap();
    let delay = Duration::from_hours(150 * 24);
    schedule(&mut tx, key, delay, message).await.unwrap();
    tx.commit().await.unwrap();
}

#[tokio::test]
async fn a_test_can_make_one_timeout_due() {
    let inbox = Inbox::new().await;
    let [due, later] = [1, 2].map(|key| Uuid::from_u128(key).to_string());
    for key in [&due, &later] {
        schedule_in_five_months(&inbox, key, &ThingHappened(json!("apply"))).await;
    }
    let dispatcher = dispatcher(&inbox);
    assert_eq!(dispatcher.run_once().await.unwrap(), 0);

    make_timeout_due::<ThingHappened>(&inbox.db, &due)
        .await
        .unwrap();
    assert_eq!(dispatcher.run_once().await.unwrap(), 1);
    await_rows(&inbox.db, "SELECT aggregate_id FROM effects", &[&due]).await;

    let error = make_timeout_due::<ThingHappened>(&inbox.db, &due)
        .await
        .unwrap_err();
    assert_eq!(
        error.to_string(),
        format!("no timeout ThingHappened is scheduled for the key {due}")
    );
}

/// `Fields` is the payload as one release declares it.
#[derive(Serialize, Deserialize)]
struct Reminder<Fields, const VERSION: u32>(Fields);

impl<Fields, const VERSION: u32> DomainEvent for Reminder<Fields, VERSION> {
    const AGGREGATE: &'static str = "booking";
    const TYPE: &'static str = "Reminder";
    const VERSION: u32 = VERSION;
}

#[derive(Deserialize)]
struct WithLanguage {
    #[serde(rename = "language")]
    _language: String,
}

struct Remind;

impl<E: Sync> Handler<E> for Remind {
    async fn handle(&self, _: &mut Transaction, _: &Received<E>) -> Result<(), HandlerError> {
        Ok(())
    }
}

/// Runs the due timeouts in a release whose only handler reads `E`.
async fn run_release<E>(inbox: &Inbox) -> usize
where
    E: DomainEvent + serde::de::DeserializeOwned + Send + Sync + 'static,
{
    let outbox = Outbox::new(inbox.db.clone());
    let dispatcher = Dispatcher::new(outbox, Handlers::new().on::<E>(Remind), quick(|_| ()));
    dispatcher.unwrap().run_once().await.unwrap()
}

/// The rules of "Change a timeout's payload" in docs/timeouts.md.
#[tokio::test]
async fn a_timeout_waits_for_a_handler_of_its_version_and_an_unreadable_one_is_a_dead_letter() {
    type Version1 = Reminder<serde_json::Value, 1>;
    type Version2 = Reminder<serde_json::Value, 2>;
    let inbox = Inbox::new().await;
    let stored: Version1 = Reminder(json!({"email": "ada@example.com"}));

    schedule_in_five_months(&inbox, "old version", &stored).await;
    make_timeout_due::<Version1>(&inbox.db, "old version")
        .await
        .unwrap();
    assert_eq!(run_release::<Version2>(&inbox).await, 0);
    assert_eq!(run_release::<Version1>(&inbox).await, 1);
    assert!(inbox.dead_letters().await.is_empty());

    schedule_in_five_months(&inbox, "cancelled", &stored).await;
    let outbox = Outbox::new(inbox.db.clone());
    let mut tx = outbox.begin(&context()).await.unwrap();
    assert_eq!(
        cancel::<Version2>(&mut tx, "cancelled").await.unwrap(),
        Cancellation::Cancelled
    );
    tx.commit().await.unwrap();

    schedule_in_five_months(&inbox, "new field", &stored).await;
    make_timeout_due::<Version1>(&inbox.db, "new field")
        .await
        .unwrap();
    assert_eq!(run_release::<Reminder<WithLanguage, 1>>(&inbox).await, 1);
    let reasons = "SELECT reason LIKE '%missing field `language`%' FROM dead_letters";
    await_rows(&inbox.db, reasons, &["t"]).await;
}

#[derive(Deserialize)]
struct CartExpired;

impl DomainEvent for CartExpired {
    const AGGREGATE: &'static str = "cart";
    const TYPE: &'static str = "Expired";
}

#[derive(Deserialize)]
struct ReservationExpired<const VERSION: u32>;

impl<const VERSION: u32> DomainEvent for ReservationExpired<VERSION> {
    const AGGREGATE: &'static str = "reservation";
    const TYPE: &'static str = "Expired";
    const VERSION: u32 = VERSION;
}

fn cart_and_reservation<const VERSION: u32>() -> Handlers {
    Handlers::new()
        .on::<CartExpired>(Remind)
        .on::<ReservationExpired<VERSION>>(Remind)
}

#[tokio::test]
async fn two_timeouts_may_share_a_type_only_as_versions_of_one_timeout() {
    let inbox = Inbox::new().await;
    let outbox = Outbox::new(inbox.db.clone());
    let dispatcher = |handlers| Dispatcher::new(outbox.clone(), handlers, quick(|_| ()));

    for handlers in [cart_and_reservation::<1>(), cart_and_reservation::<2>()] {
        let error = dispatcher(handlers).unwrap_err().to_string();
        assert!(error.contains("of cart and of reservation"), "{error}");
        assert!(error.contains("give each its own TYPE"), "{error}");
    }
    let versions = Handlers::new()
        .on::<ReservationExpired<1>>(Remind)
        .on::<ReservationExpired<2>>(Remind);
    dispatcher(versions).unwrap();
}

#[tokio::test]
async fn only_an_ordered_subscription_may_have_one_type_and_version_for_two_aggregate_types() {
    let inbox = Inbox::new().await;
    let outbox = Outbox::new(inbox.db.clone());
    let consumer = |subscription, handlers: Handlers| {
        Consumer::new(
            outbox.clone(),
            subscription,
            handlers.ignoring(&[]),
            quick(|_| ()),
        )
    };
    let unordered = || Subscription::unordered("SHOP", ">", "test-service");

    let error = consumer(unordered(), cart_and_reservation::<1>()).unwrap_err();

    let error = error.to_string();
    assert!(error.contains("Expired has two handlers"), "{error}");
    assert!(error.contains("AGGREGATE"), "{error}");
    consumer(unordered(), cart_and_reservation::<2>()).unwrap();
    consumer(inbox.subscription.clone(), cart_and_reservation::<1>()).unwrap();
}
