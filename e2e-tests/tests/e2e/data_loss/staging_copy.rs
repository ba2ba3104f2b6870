//! A second pair runs on copies of the databases, with the same broker.

use std::time::Duration;

use e2e_tests::{Pair, Service};
use sqlx::PgPool;
use test_support::{await_rows, http_client};
use tokio::time::timeout;
use uuid::Uuid;

use crate::support::health::await_unready;
use crate::support::http::{order_of, try_send};
use crate::support::orders::paid;
use crate::support::outboxctl::orders_ctl;

const DETECTION_TIMEOUT: Duration = Duration::from_secs(30);

const OPEN_INCIDENTS: &str =
    "SELECT DISTINCT kind FROM data_loss_incidents WHERE resolved_at IS NULL";

async fn start_copy(pair: &Pair, program: &str, database: &str) -> (Service, PgPool) {
    // Before its first checkpoint, the original blames a restore for missing messages.
    let original = PgPool::connect(database).await.unwrap();
    let has_checkpoint =
        format!("SELECT max(sequence) > 0 FROM stream_checkpoints WHERE reader = '{program}'");
    await_rows(&original, &has_checkpoint, &["t"]).await;
    let url = pair.postgres().url(
        pair.postgres()
            .save_database(database)
            .await
            .unwrap()
            .name(),
    );
    let service = Service::start(
        program,
        &[("DATABASE_URL", &url), ("NATS_URL", pair.nats.url())],
    )
    .await
    .unwrap();
    service.wait_until_ready(DETECTION_TIMEOUT).await.unwrap();
    (service, PgPool::connect(&url).await.unwrap())
}

async fn assert_stops(copy: &Service) {
    let status = timeout(DETECTION_TIMEOUT, copy.wait_for_exit())
        .await
        .expect("the copy stops")
        .unwrap();
    assert!(
        !status.success() && copy.log().contains("this database is a copy"),
        "{}",
        copy.log_tail()
    );
}

#[tokio::test]
async fn a_staging_copy_on_the_same_broker_stops_and_production_reports_it() {
    let pair = Pair::builder().own_servers().start().await;
    paid(&pair).await;
    let (orders, _) = start_copy(&pair, "order-service", &pair.orders_url).await;
    let (payments, payments_db) = start_copy(&pair, "payment-service", &pair.payments_url).await;

    for _ in 0..20 {
        // The copy may have stopped already.
        let _ = try_send(
            http_client()
                .post(orders.url("/orders"))
                .json(&order_of(Uuid::new_v4())),
        )
        .await;
    }
    tokio::join!(assert_stops(&orders), assert_stops(&payments));
    for (service, db) in [
        (&pair.orders[0], &pair.orders_db),
        (&pair.payments[0], &pair.payments_db),
    ] {
        await_rows(db, OPEN_INCIDENTS, &["stream_shared"]).await;
        await_unready(service, "shared stream").await;
    }
    let status = orders_ctl(&pair).run(&["status"]).await;
    assert!(
        status.code == 1 && status.out.contains("stream_shared"),
        "{status:?}"
    );

    // The copy does not start again, and production goes on.
    payments.restart().await.unwrap();
    assert_eq!(payments.wait_for_exit().await.unwrap().code(), Some(2));
    await_rows(&payments_db, OPEN_INCIDENTS, &["stream_shared"]).await;
    paid(&pair).await;
}

/// The copy publishes nothing here, so only the inboxes show it.
#[tokio::test]
#[ignore = "long drill"]
async fn a_copy_that_only_takes_messages_stops_and_a_replay_repairs_production() {
    let pair = Pair::builder().own_servers().start().await;
    paid(&pair).await;
    let (copy, _) = start_copy(&pair, "payment-service", &pair.payments_url).await;
    let unhandled = "SELECT count(outbox_append('note', gen_random_uuid(), 1, 'NoteTaken', '{}')) FROM generate_series(1, 1000)";
    test_support::rows::run(&pair.orders_db, unhandled).await;
    assert_stops(&copy).await;
    await_rows(&pair.payments_db, OPEN_INCIDENTS, &["stream_shared"]).await;

    orders_ctl(&pair)
        .json(&["replay", "--since", "1h", "--yes"])
        .await;
    await_rows(
        &pair.payments_db,
        "SELECT count(*) FROM processed_events WHERE aggregate_type = 'note'",
        &["1000"],
    )
    .await;
}
