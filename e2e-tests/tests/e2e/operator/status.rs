//! outboxctl status exits with 1 whenever something waits and does not move.

use std::time::Duration;

use async_nats::jetstream::consumer::pull;
use async_nats::jetstream::stream;
use e2e_tests::{Pair, Service};
use sqlx::PgPool;
use test_support::outboxctl::Ctl;
use test_support::rows::run;
use test_support::{Nats, await_row, eventually, new_database};
use time::OffsetDateTime;

use crate::support::WAIT_TIMEOUT;
use crate::support::outboxctl::{orders_ctl, payments_ctl};

#[tokio::test]
async fn a_paused_consumer_is_a_problem_at_once() {
    let pair = Pair::start().await;
    let orders = pair.nats.stream("ORDERS").await;
    let an_hour_later = OffsetDateTime::now_utc() + Duration::from_secs(3600);
    eventually(WAIT_TIMEOUT, "the consumer is paused", async || {
        orders
            .pause_consumer("payment-service", an_hour_later)
            .await
            .map(drop)
    })
    .await;
    pair.place(100, "EUR").await;
    for ctl in [orders_ctl(&pair), payments_ctl(&pair)] {
        ctl.await_problem("payment-service is paused on ORDERS, 1 message behind")
            .await;
    }
}

/// Each redelivery looks like work to the broker.
#[tokio::test]
#[ignore = "long drill"]
async fn a_consumer_whose_inbox_takes_nothing_is_a_problem() {
    let pair = Pair::start().await;
    let refuse = "
        CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RAISE EXCEPTION 'no room'; END $$;
        CREATE TRIGGER refuse BEFORE INSERT ON inbox_sequences EXECUTE FUNCTION refuse();
        CREATE TRIGGER refuse BEFORE INSERT ON parked_events EXECUTE FUNCTION refuse()";
    run(&pair.payments_db, refuse).await;
    pair.place(100, "EUR").await;
    payments_ctl(&pair)
        .await_problem("behind on ORDERS and has made no progress")
        .await;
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
    let other = pull::Config {
        durable_name: Some("other".into()),
        ..Default::default()
    };
    orders.create_consumer(other).await.unwrap();
    let database = new_database("payments").await.unwrap();
    let settings = [("DATABASE_URL", &*database), ("NATS_URL", nats.url())];
    let _payments = Service::start("payment-service", &settings).await.unwrap();
    let db = PgPool::connect(&database).await.unwrap();
    await_row(&db, "TABLE inbox_subscriptions").await;
    Ctl::new(&db, nats.url())
        .await_problem("payment-service has no consumer on ORDERS")
        .await;
}
