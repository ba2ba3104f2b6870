//! outboxctl status exits with 1 whenever something waits and does not move.

use std::time::Duration;

use async_nats::jetstream::{consumer::pull, stream};
use e2e_tests::{Pair, Service};
use sqlx::PgPool;
use test_support::{Nats, eventually, new_database};
use time::OffsetDateTime;
use uuid::Uuid;

use crate::support::WAIT_TIMEOUT;
use crate::support::outboxctl::Ctl;
use test_support::rows::run;
use test_support::things::TestOutbox;

/// Waits until status has a problem that contains `line`.
async fn await_problem(ctl: &Ctl, line: &str) {
    eventually(WAIT_TIMEOUT, &format!("status says: {line}"), async || {
        let output = ctl.run(&["status", "--json"]).await;
        let is_reported = output.code == 1 && output.json()["problems"].to_string().contains(line);
        if is_reported { Ok(()) } else { Err(output) }
    })
    .await;
}

#[tokio::test]
async fn events_that_no_relay_publishes_are_a_problem_within_seconds() {
    let outbox = TestOutbox::new().await;
    let ctl = Ctl::of(&outbox).await;
    outbox.append(Uuid::now_v7(), 1).await;
    assert_eq!(ctl.run(&["status"]).await.code, 0, "it has just been appended");
    let age = "UPDATE outbox_deliveries SET created_at = created_at - interval '15 seconds'";
    sqlx::query(age).execute(&outbox.db).await.unwrap();
    await_problem(&ctl, "no relay has published any").await;
}

#[tokio::test]
async fn due_parked_events_that_no_consumer_takes_are_a_problem() {
    let outbox = TestOutbox::new().await;
    let ctl = Ctl::of(&outbox).await;
    let park = "INSERT INTO parked_events (consumer, event_id, source, aggregate_id, aggregate_sequence, event_type,
                                           subject, headers, payload, reason, next_attempt_at, aggregate_type)
                VALUES ('things', $1::uuid, '/others', $1, 1, 'Other', 'others.Other', '{}', '', 'retry',
                        now() - interval '15 seconds', 'other')";
    sqlx::query(park).bind(Uuid::now_v7()).execute(&outbox.db).await.unwrap();
    await_problem(&ctl, "1 event parked for things and due, but no consumer takes them").await;
}

#[tokio::test]
async fn a_paused_consumer_is_a_problem_at_once() {
    let pair = Pair::start().await;
    let orders = pair.nats.jetstream().await.unwrap().get_stream("ORDERS").await.unwrap();
    let an_hour_later = OffsetDateTime::now_utc() + Duration::from_secs(3600);
    eventually(WAIT_TIMEOUT, "the consumer is paused", async || {
        orders.pause_consumer("payment-service", an_hour_later).await.map(drop)
    })
    .await;
    pair.place(100, "EUR").await;
    for ctl in [Ctl::of_orders(&pair), Ctl::of_payments(&pair)] {
        await_problem(&ctl, "payment-service is paused on ORDERS, 1 message behind").await;
    }
}

/// Each redelivery looks like work to the broker.
#[tokio::test]
async fn a_consumer_whose_inbox_takes_nothing_is_a_problem() {
    let pair = Pair::start().await;
    let refuse = "
        CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RAISE EXCEPTION 'no room'; END $$;
        CREATE TRIGGER refuse BEFORE INSERT ON inbox_sequences EXECUTE FUNCTION refuse();
        CREATE TRIGGER refuse BEFORE INSERT ON parked_events EXECUTE FUNCTION refuse()";
    run(&pair.payments_db, refuse).await;
    pair.place(100, "EUR").await;
    await_problem(&Ctl::of_payments(&pair), "behind on ORDERS and has made no progress").await;
}

#[tokio::test]
async fn a_consumer_that_the_broker_refuses_is_a_problem() {
    let nats = Nats::start().await.unwrap();
    let jetstream = nats.jetstream().await.unwrap();
    let full = stream::Config {
        name: "ORDERS".into(),
        subjects: vec!["orders.*".into()],
        max_consumers: 1,
        ..Default::default()
    };
    let orders = jetstream.create_stream(full).await.unwrap();
    let other = pull::Config { durable_name: Some("other".into()), ..Default::default() };
    orders.create_consumer(other).await.unwrap();
    let database = new_database("payments").await.unwrap();
    let settings = [("DATABASE_URL", &*database), ("NATS_URL", nats.url())];
    let _payments = Service::start("payment-service", &settings).await.unwrap();
    let db = PgPool::connect(&database).await.unwrap();
    eventually(WAIT_TIMEOUT, "the service has started", async || {
        sqlx::query("SELECT 1 / count(*) FROM inbox_subscriptions").execute(&db).await.map(drop)
    })
    .await;
    await_problem(&Ctl::new(&db, nats.url()), "payment-service has no consumer on ORDERS").await;
}
