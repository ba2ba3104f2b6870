//! An interrupted consumer resumes, and counts no attempt.

use futures::StreamExt;
use futures::future::try_join_all;
use outbox_core::consumer::Consumer;
use outbox_core::{Outbox, Outcome};
use serde_json::json;
use sqlx::Executor;
use sqlx::postgres::PgPoolOptions;
use test_support::things::{TestOutbox, WAIT_TIMEOUT, drain, run};
use test_support::{await_count, await_eq, eventually};
use uuid::Uuid;

use crate::support::{Inbox, Transactions, deliver, message, retry_until_applied};

/// A slow disk is enough for that. Here a trigger interrupts every transaction with more than one
/// effect.
#[tokio::test]
async fn a_batch_that_takes_too_long_is_applied_in_parts() {
    let outbox = TestOutbox::new().await;
    let inbox = Inbox::subscribed_to(&outbox)
        .await
        .with(Transactions::Shared);
    let too_long = "
        CREATE FUNCTION interrupt() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
            IF (SELECT count(*) FROM effects WHERE xmin::text = pg_current_xact_id()::text) > 1 THEN
                RAISE EXCEPTION 'too long' USING ERRCODE = 'admin_shutdown';
            END IF;
            RETURN NULL;
        END $$;
        CREATE TRIGGER interrupt AFTER INSERT ON effects FOR EACH STATEMENT EXECUTE FUNCTION interrupt()";
    inbox.db.execute(too_long).await.unwrap();
    for _ in 0..100 {
        outbox
            .append_payload(Uuid::now_v7(), 1, json!("apply"))
            .await;
    }
    drain(&outbox.relay()).await;

    let running = inbox.run(|_| ()).await;
    await_count(&inbox.db, "SELECT count(*) FROM effects", 100).await;
    running.stop().await;
    assert_eq!(inbox.dead_letters().await, []);
}

#[tokio::test]
async fn an_event_that_is_interrupted_each_time_delays_no_other() {
    let inbox = Inbox::new().await;
    let [poison, other] = [(); 2].map(|()| Uuid::now_v7());
    let interrupt = "CREATE FUNCTION interrupt() RETURNS trigger LANGUAGE plpgsql AS
                     $$ BEGIN RAISE EXCEPTION 'out of memory' USING ERRCODE = '53200'; END $$;
                     CREATE TRIGGER interrupt BEFORE INSERT ON effects FOR EACH ROW
                     WHEN (NEW.aggregate_id = '{poison}') EXECUTE FUNCTION interrupt()";
    let interrupt = interrupt.replace("{poison}", &poison.to_string());
    run(&inbox.db, &interrupt).await;
    let consumer = inbox.consumer_with(|config| config.max_attempts = 1);
    assert_eq!(
        deliver(&consumer, &[message(poison, 1, "apply")]).await,
        [Outcome::Parked]
    );
    assert_eq!(
        deliver(&consumer, &[message(other, 2, "apply")]).await,
        [Outcome::Parked]
    );
    run(
        &inbox.db,
        "UPDATE parked_events SET next_attempt_at = now()",
    )
    .await;
    assert_eq!(
        deliver(&consumer, &[message(other, 1, "apply")]).await,
        [Outcome::Applied]
    );
    retry_until_applied(&inbox, &consumer, other, &[1, 2]).await;
    assert_eq!(
        inbox.dead_letters().await,
        [],
        "an interruption uses up no attempt"
    );
}

/// Another instance closes the gap after this one has found its event out of order.
#[tokio::test]
async fn an_event_whose_gap_closes_before_it_is_parked_takes_effect() {
    let inbox = Inbox::new().await;
    let consumer = inbox.consumer();
    let id = Uuid::now_v7();
    deliver(&consumer, &[message(id, 1, "apply")]).await;
    let mut other = inbox.db.begin().await.unwrap();
    other
        .execute("UPDATE inbox_sequences SET last_sequence = 2")
        .await
        .unwrap();
    let third = [message(id, 3, "apply")];
    let (outcomes, ()) = tokio::join!(
        eventually(WAIT_TIMEOUT, "the lock is free", async || consumer
            .deliver(&third)
            .await),
        async {
            let waiting = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'";
            await_count(&inbox.db, waiting, 1).await;
            other.commit().await.unwrap();
        }
    );
    assert_eq!(outcomes, [Outcome::Applied]);
}

#[tokio::test]
async fn a_lookup_does_not_fail_on_connections_that_the_database_has_closed() {
    let inbox = Inbox::new().await;
    // Like the pools of the services, this pool does not ping a connection that was just in use.
    let options = (*inbox.db.connect_options())
        .clone()
        .application_name("closed");
    let db = PgPoolOptions::new()
        .test_before_acquire(false)
        .connect_lazy_with(options);
    drop(try_join_all((0..5).map(|_| db.acquire())).await.unwrap());
    await_eq("the connections are idle", 5, async || db.num_idle()).await;
    let close = "SELECT pg_terminate_backend(pid, 5000) FROM pg_stat_activity
                 WHERE datname = current_database() AND application_name = 'closed'";
    run(&inbox.db, close).await;

    let outbox = Outbox::new(db);
    let consumer = Consumer::new(
        outbox,
        inbox.subscription.clone(),
        inbox.handlers(),
        Default::default(),
    )
    .unwrap();
    deliver(&consumer, &[message(Uuid::now_v7(), 1, "apply")]).await;
    inbox.await_effects(&["1"]).await;
}

#[tokio::test]
async fn a_reply_of_another_client_does_not_end_a_pull() {
    let outbox = TestOutbox::new().await;
    let inbox = Inbox::subscribed_to(&outbox).await;
    let stranger = outbox.jetstream.client();
    let pulls = format!("$JS.API.CONSUMER.MSG.NEXT.{}.*", outbox.name.name);
    let mut pulls = stranger.subscribe(pulls).await.unwrap();
    let running = inbox.run(|_| ()).await;

    let consumer = format!("consumer test-service of {}", outbox.name.name);
    // If a pull fails, the failure is still reported when the next pull begins.
    for _ in 0..3 {
        let pull = tokio::time::timeout(WAIT_TIMEOUT, pulls.next()).await;
        assert!(!inbox.health.is_failing(&consumer));
        let reply = pull.unwrap().unwrap().reply.unwrap();
        stranger.publish(reply, "+ACK".into()).await.unwrap();
    }

    outbox
        .append_payload(Uuid::now_v7(), 1, json!("apply"))
        .await;
    drain(&outbox.relay()).await;
    inbox.await_effects(&["1"]).await;
    running.stop().await;
}
