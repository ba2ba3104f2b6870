//! Timeouts take effect once, unless they are cancelled.

use std::time::Duration;

use outbox_core::timeouts::{Dispatcher, cancel, schedule};
use outbox_core::{Outbox, Outcome, admin};
use serde_json::json;
use test_support::things::{ThingHappened, WAIT_TIMEOUT, context};
use test_support::{await_rows, eventually};
use uuid::Uuid;

use crate::consumer::{Inbox, message, quick};

fn dispatcher(inbox: &Inbox) -> Dispatcher {
    Dispatcher::new(Outbox::new(inbox.db.clone()), inbox.handlers(), quick(|config| config.max_attempts = 2)).unwrap()
}

#[tokio::test]
async fn only_a_committed_and_due_timeout_takes_effect_and_a_failing_one_holds_back_no_event() {
    let inbox = Inbox::new().await;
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
        schedule(&mut tx, key, Duration::from_hours(hours), &ThingHappened(json!(instruction))).await.unwrap();
        if key != rolled_back {
            tx.commit().await.unwrap();
        }
    }
    eventually(WAIT_TIMEOUT, "the failing one is a dead letter after its retry", async || {
        let instances = [dispatcher(&inbox), dispatcher(&inbox)];
        tokio::try_join!(instances[0].run_once(), instances[1].run_once()).unwrap();
        inbox.dead_letters().await.pop().filter(|(_, attempts)| *attempts == 2).ok_or(())
    })
    .await;
    await_rows(&inbox.db, "SELECT aggregate_id FROM effects", &[&due.to_string()]).await;
    assert_eq!(inbox.consumer().deliver(&[message(failing, 1, "apply")]).await.unwrap(), [Outcome::Applied]);

    let operator = admin::Operator::new(inbox.db.clone(), "DATABASE_URL", "test");
    let mut filter = admin::InboxFilter::default();
    filter.selection.aggregate = Some(format!("thing/{failing}"));
    admin::resolve(&operator, admin::Queue::DeadLetters, admin::Resolution::Discard, &filter, admin::DryRun::No)
        .await
        .unwrap();
    await_rows(&inbox.db, "SELECT key FROM inbox_timeouts", &[&replaced.to_string()]).await;
}

#[tokio::test]
async fn a_cancellation_wins_against_a_timeout_in_flight() {
    let inbox = Inbox::new().await;
    let outbox = Outbox::new(inbox.db.clone());
    let mut tx = outbox.begin(&context()).await.unwrap();
    schedule(&mut tx, "key", Duration::ZERO, &ThingHappened(json!("call_until_released"))).await.unwrap();
    tx.commit().await.unwrap();
    let dispatcher = dispatcher(&inbox);
    let (processed, ()) = tokio::join!(dispatcher.run_once(), async {
        let calls = || inbox.handler.calls.load(std::sync::atomic::Ordering::SeqCst);
        eventually(WAIT_TIMEOUT, "the call is in flight", async || (calls() == 1).then_some(()).ok_or(())).await;
        let mut tx = outbox.begin(&context()).await.unwrap();
        assert!(cancel::<ThingHappened>(&mut tx, "key").await.unwrap());
        tx.commit().await.unwrap();
        inbox.handler.released.notify_one();
    });
    assert_eq!(processed.unwrap(), 1);
    await_rows(&inbox.db, "SELECT event_id FROM effects UNION SELECT event_id FROM parked_events", &[]).await;
}
