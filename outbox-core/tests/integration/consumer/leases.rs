//! The lease on a parked event keeps a second instance from repeating the event's call.

use std::assert_matches;
use std::time::Duration;

use outbox_core::config::ConsumerConfig;
use outbox_core::consumer::{Consumer, ConsumerError};
use outbox_core::{CallLimits, Outbox, Runtime, RuntimeConfig};
use sqlx::{ConnectOptions, PgPool};
use test_support::sql::query_value;
use test_support::things::{broker, run};
use test_support::{Nats, Proxy, await_rows};
use tokio::time::sleep;
use uuid::Uuid;

use crate::support::{Inbox, Running, deliver, message};

/// A holder starts no call once half of its lease has passed, so a claim may take three seconds.
const LEASE: Duration = Duration::from_secs(6);

/// Parks events whose calls last until the test releases them, and makes those events due. Each has
/// had one call, which has failed.
async fn park(inbox: &Inbox, events: usize) {
    let messages: Vec<_> = (0..events)
        .map(|_| message(Uuid::now_v7(), 1, "call_until_released"))
        .collect();
    inbox.set_dependency_down(true);
    deliver(&inbox.consumer(), &messages).await;
    inbox.set_dependency_down(false);
    run(
        &inbox.db,
        "UPDATE parked_events SET next_attempt_at = now()",
    )
    .await;
    assert_eq!(inbox.calls(), events);
}

#[tokio::test]
#[ignore = "long drill"]
async fn a_database_that_stalls_for_five_seconds_does_not_end_the_lease() {
    let inbox = Inbox::new().await;
    park(&inbox, 1).await;
    let url = inbox.db.connect_options().to_url_lossy();
    let (url, proxy) = Proxy::of(url.as_str()).await.unwrap();
    let outbox = Outbox::new(PgPool::connect(&url).await.unwrap());
    let broker = broker(Nats::shared().await.unwrap(), "test-service").await;
    let holder = Running::start(
        Runtime::new(outbox, broker, RuntimeConfig::default())
            .with_consumer(inbox.subscription.clone(), inbox.handlers()),
    );
    inbox.await_calls(2).await;

    // The stall lasts beyond the end of the first lease, so only an earlier renewal can help.
    sleep(Duration::from_millis(3_500)).await;
    proxy.hold(true);
    sleep(Duration::from_secs(5)).await;
    let due = "SELECT count(*) FROM parked_events WHERE next_attempt_at <= now()";
    let due: i64 = query_value(&inbox.db, due).await;
    assert_eq!(due, 0, "another instance could claim the event");
    proxy.hold(false);

    inbox.handler.released.notify_waiters();
    inbox.await_effects(&["1"]).await;
    holder.stop().await;
    assert_eq!(inbox.calls(), 2);
}

#[tokio::test]
async fn a_holder_that_cannot_renew_its_lease_starts_no_further_call() {
    let mut inbox = Inbox::new().await;
    inbox.limits = CallLimits::from_timeout(Duration::from_hours(1)).with_concurrency(1);
    park(&inbox, 2).await;
    let mut config = ConsumerConfig::default();
    config.ack_wait = LEASE;
    let outbox = Outbox::new(inbox.db.clone());
    let holder =
        Consumer::new(outbox, inbox.subscription.clone(), inbox.handlers(), config).unwrap();

    // The holder claims both events. The second event waits for the call of the first.
    let (result, ()) = tokio::join!(holder.deliver_parked(), async {
        inbox.await_calls(3).await;
        // As if another instance had claimed the events.
        run(
            &inbox.db,
            "UPDATE parked_events SET lease_id = gen_random_uuid()",
        )
        .await;
        sleep(LEASE / 2 + Duration::from_millis(100)).await;
        // The first releases the call in flight. The second would release a call that must not start.
        inbox.handler.released.notify_one();
        inbox.handler.released.notify_one();
    });
    assert_matches!(result, Err(ConsumerError::LeaseNotRenewed));
    assert_eq!(inbox.calls(), 3);
    inbox.await_effects(&["1"]).await;
}

#[tokio::test]
#[ignore = "long drill"]
async fn a_renewal_that_hangs_is_repeated_before_the_lease_ends() {
    let inbox = Inbox::new().await;
    park(&inbox, 1).await;
    let holder = inbox.consumer_with(|config| *config = ConsumerConfig::default());
    let (result, ()) = tokio::join!(holder.deliver_parked(), async {
        inbox.await_calls(2).await;
        let hang_once = "
            CREATE SEQUENCE renewals;
            CREATE FUNCTION hang_once() RETURNS trigger LANGUAGE plpgsql AS
                $$ BEGIN PERFORM pg_sleep(20) WHERE nextval('renewals') = 1; RETURN NULL; END $$;
            CREATE TRIGGER hang_once BEFORE UPDATE ON parked_events EXECUTE FUNCTION hang_once();
            CREATE TABLE first_lease AS SELECT next_attempt_at AS ends_at FROM parked_events";
        run(&inbox.db, hang_once).await;
        let is_renewed_in_time =
            "SELECT next_attempt_at > ends_at AND now() < ends_at FROM parked_events, first_lease";
        await_rows(&inbox.db, is_renewed_in_time, &["t"]).await;
        inbox.handler.released.notify_waiters();
    });
    assert_eq!(result.unwrap(), 1);
}

#[tokio::test]
async fn a_call_that_fails_after_its_lease_has_ended_leaves_the_new_holder_alone() {
    let mut inbox = Inbox::new().await;
    // The holder renews its lease until the test takes the lease away, which may happen late.
    let call_timeout = LEASE + Duration::from_secs(4);
    inbox.limits = CallLimits::from_timeout(call_timeout).with_concurrency(1);
    park(&inbox, 1).await;
    let holder = inbox.consumer_with(|config| config.ack_wait = LEASE);

    // Nobody releases the call, so the call times out.
    let (result, ()) = tokio::join!(holder.deliver_parked(), async {
        inbox.await_calls(2).await;
        let claim_elsewhere = "UPDATE parked_events SET lease_id = gen_random_uuid()";
        run(&inbox.db, claim_elsewhere).await;
    });
    assert_matches!(result, Err(ConsumerError::LeaseNotRenewed));
    await_rows(
        &inbox.db,
        "SELECT count(lease_id) FROM parked_events",
        &["1"],
    )
    .await;
}
