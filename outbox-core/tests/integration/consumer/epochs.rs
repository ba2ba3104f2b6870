//! What an external handler learns about a restore of its database.

use std::assert_matches;
use std::sync::{Arc, Mutex};

use outbox_core::testing::TestInbox;
use outbox_core::{
    CallLimits, EarlierCalls, ExternalHandler, HandlerError, Handlers, Outcome, Received,
    Transaction,
};
use serde_json::json;
use test_support::things::{TestOutbox, ThingHappened, WAIT_TIMEOUT, run};
use test_support::{Postgres, await_row, await_rows};
use uuid::Uuid;

use crate::support::{Inbox, Transactions, message, retry_until_applied, test_with_both_choices};

/// Notes what each call is told, and fails the calls of the payload "fail".
#[derive(Clone, Default)]
struct Asker(Arc<Mutex<Vec<EarlierCalls>>>);

impl ExternalHandler<ThingHappened> for Asker {
    type Output = ();

    async fn call(&self, event: &Received<ThingHappened>) -> Result<(), HandlerError> {
        let answer = event.earlier_calls().await?;
        self.0.lock().unwrap().push(answer);
        if event.data.0 == "fail" {
            return Err(HandlerError::Unavailable("no response".into()));
        }
        Ok(())
    }

    async fn handle(
        &self,
        _: &mut Transaction,
        _: &Received<ThingHappened>,
        (): &(),
    ) -> Result<(), HandlerError> {
        Ok(())
    }
}

/// Replaces the database with a copy of itself, and waits until its pool works again.
async fn restore(inbox: &Inbox) {
    let postgres = Postgres::shared().await.unwrap();
    let url = sqlx::ConnectOptions::to_url_lossy(&*inbox.db.connect_options());
    let backup = postgres.save_database(url.as_str()).await.unwrap();
    postgres.restore_database(&backup).await.unwrap();
    await_row(&inbox.db, "SELECT").await;
}

#[tokio::test]
async fn only_an_event_from_before_a_restore_may_have_unrecorded_calls() {
    let inbox = Inbox::new().await;
    let asker = Asker::default();
    let handlers = Handlers::new()
        .on_external(
            asker.clone(),
            &CallLimits::from_timeout(WAIT_TIMEOUT).with_concurrency(1),
        )
        .ignoring(&[]);
    let consumer = TestInbox::new(inbox.db.clone(), handlers).await.unwrap();
    let failing = ThingHappened(json!("fail"));
    consumer.deliver("old", 1, &failing).await.unwrap();
    consumer.retry_parked().await.unwrap();

    restore(&inbox).await;
    consumer.retry_parked().await.unwrap();
    let new = ThingHappened(json!("succeed"));
    consumer.deliver("new", 1, &new).await.unwrap();

    let answers = asker.0.lock().unwrap();
    assert_matches!(
        answers[..],
        [
            EarlierCalls::Recorded,
            EarlierCalls::Recorded,
            EarlierCalls::MaybeUnrecorded { .. },
            EarlierCalls::Recorded
        ]
    );
}

test_with_both_choices!(an_event_is_retried_if_the_database_is_restored_during_its_call);
async fn an_event_is_retried_if_the_database_is_restored_during_its_call(
    transactions: Transactions,
) {
    let inbox = Inbox::new().await.with(transactions);
    let consumer = inbox.consumer();
    let aggregate = Uuid::now_v7();
    let messages = [message(aggregate, 1, "call_until_released")];
    let restore_during_call = async {
        inbox.await_calls(1).await;
        restore(&inbox).await;
        inbox.handler.released.notify_waiters();
    };
    let (outcomes, ()) = tokio::join!(consumer.deliver(&messages), restore_during_call);
    assert_eq!(outcomes.unwrap(), [Outcome::Parked]);
    assert_eq!(inbox.effects(aggregate).await, [0; 0]);

    let release_second_call = async {
        inbox.await_calls(2).await;
        inbox.handler.released.notify_waiters();
    };
    tokio::join!(
        retry_until_applied(&inbox, &consumer, aggregate, &[1]),
        release_second_call
    );
}

#[tokio::test]
async fn a_running_consumer_notes_a_new_epoch_before_its_next_event() {
    let outbox = TestOutbox::new().await;
    let inbox = Inbox::subscribed_to(&outbox).await;
    let _consumer = inbox.run(|_| ()).await;
    let has_started = "SELECT count(*) > 0 FROM stream_checkpoints";
    await_rows(&inbox.db, has_started, &["t"]).await;
    restore(&inbox).await;
    let noted = "SELECT count(*) FROM inbox_epochs WHERE epoch = database_epoch()";
    await_rows(&inbox.db, noted, &["1"]).await;
}

/// Such an event has no `BEGIN`, with which every other write passes the barrier.
#[tokio::test]
async fn an_ignored_event_waits_at_the_write_barrier() {
    let inbox = Inbox::new().await;
    let handlers = Handlers::new().ignoring(&["ThingHappened"]);
    let consumer = TestInbox::new(inbox.db.clone(), handlers).await.unwrap();
    let event = ThingHappened(json!({}));
    let recorded = "SELECT aggregate_id, is_skipped FROM processed_events";

    run(
        &inbox.db,
        "UPDATE outbox_reconciled_epoch SET epoch = 'older'",
    )
    .await;
    assert!(consumer.deliver("key", 1, &event).await.is_err());
    await_rows(&inbox.db, recorded, &[]).await;

    run(
        &inbox.db,
        "UPDATE outbox_reconciled_epoch SET epoch = database_epoch()",
    )
    .await;
    let outcome = consumer.deliver("key", 1, &event).await;
    assert_eq!(outcome.unwrap(), Outcome::Applied);
    await_rows(&inbox.db, recorded, &["key,t"]).await;
}
