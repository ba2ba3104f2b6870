//! A second pair runs on copies of the databases, with the same broker.

use e2e_tests::{Api, Pair, Service};
use sqlx::PgPool;
use test_support::processes::{await_log_line, await_metric, await_readiness};
use test_support::rows::run;
use test_support::{await_count, await_rows, eventually, http_client};
use uuid::Uuid;

use super::Drill;
use crate::support::WAIT_TIMEOUT;
use crate::support::health::await_unhealthy;
use crate::support::http::{order_of, post_order, send};
use crate::support::orders::paid;
use crate::support::outboxctl::orders_ctl;

const OPEN_INCIDENTS: &str =
    "SELECT DISTINCT kind FROM data_loss_incidents WHERE resolved_at IS NULL";

/// Copies a database once its service has recorded a checkpoint, and returns the copy's URL.
async fn dump(pair: &Pair, program: &str, database: &str) -> String {
    let original = PgPool::connect(database).await.unwrap();
    let has_checkpoint =
        format!("SELECT max(sequence) > 0 FROM stream_checkpoints WHERE reader = '{program}'");
    await_rows(&original, &has_checkpoint, &["t"]).await;
    let backup = pair.postgres().save_database(database).await.unwrap();
    pair.postgres().url(backup.name())
}

/// The copy pays through the sandbox, which moves no money.
async fn start(pair: &Pair, program: &str, database: &str) -> Service {
    let settings = [("DATABASE_URL", database), ("NATS_URL", pair.nats.url())];
    Service::start(program, &settings).await.unwrap()
}

async fn replace_order_service(pair: &mut Pair, new: Service, database: String) {
    pair.api = Api::new(&new, &pair.payments[0]);
    pair.orders = vec![new];
    pair.orders_db = PgPool::connect(&database).await.unwrap();
    pair.orders_url = database;
}

/// Waits until the process is unready, and says why in `/health/status`, its log and its metrics.
async fn await_refusal(service: &Service) {
    await_unhealthy(service, "second database").await;
    await_readiness(service, 503, "use another database").await;
    await_log_line(service, &["use another database"]).await;
    await_metric(service, "outbox_second_database 1").await;
}

/// The rollout halts, because the new instance never becomes ready beside the old one.
#[tokio::test]
#[ignore = "long drill"]
async fn a_backup_on_a_new_server_takes_no_write_until_the_old_instances_have_stopped() {
    let mut drill = Drill::of(Pair::builder().own_servers()).await;
    let mut orders = drill.place_paid(1).await;
    drill.stop_payment_service().await;
    let order = *drill.place_published_only(1).await.first().unwrap();
    orders.insert(order);
    let backup_url = dump(&drill.pair, "order-service", &drill.pair.orders_url).await;
    drill.start_payment_service().await;
    drill.pair.await_status(order, "paid").await;
    drill.await_all_published().await;

    let new = start(&drill.pair, "order-service", &backup_url).await;
    await_refusal(&new).await;
    let cancel = || send(http_client().post(new.url(&format!("/orders/{order}/cancel"))));
    cancel().await.problem(503);

    drill.pair.orders[0].terminate(WAIT_TIMEOUT).await.unwrap();
    eventually(WAIT_TIMEOUT, "the order is cancelled", async || {
        let response = cancel().await;
        (response.status == 200).ok_or(response)
    })
    .await;
    replace_order_service(&mut drill.pair, new, backup_url).await;
    drill.pair.await_status(order, "refunded").await;
    drill.assert_recovered(&orders).await;
}

#[tokio::test]
#[ignore = "long drill"]
async fn orders_are_paid_after_a_major_upgrade_with_a_forgotten_relay() {
    let mut drill = Drill::of(Pair::builder().own_servers()).await;
    let mut orders = drill.place_paid(1).await;
    drill.await_all_published().await;
    let pair = &mut drill.pair;
    let forgotten = start(pair, "outbox-relay", &pair.orders_url).await;
    forgotten.wait_until_ready(WAIT_TIMEOUT).await.unwrap();
    let new_url = dump(pair, "order-service", &pair.orders_url).await;
    pair.orders[0].terminate(WAIT_TIMEOUT).await.unwrap();
    pair.postgres()
        .alter_database(&pair.orders_url, "ALLOW_CONNECTIONS false")
        .await
        .unwrap();

    let new = start(pair, "order-service", &new_url).await;
    new.wait_until_ready(WAIT_TIMEOUT).await.unwrap();
    replace_order_service(pair, new, new_url).await;

    orders.extend(drill.place_paid(5).await);
    drill.assert_recovered(&orders).await;
    assert_eq!(forgotten.exit_status().await.unwrap(), None);
}

#[tokio::test]
#[ignore = "long drill"]
async fn orders_are_paid_after_a_blue_green_switch() {
    let mut drill = Drill::of(Pair::builder().own_servers()).await;
    let mut orders = drill.place_paid(1).await;
    drill.await_all_published().await;
    let pair = &mut drill.pair;
    let new_url = dump(pair, "order-service", &pair.orders_url).await;
    pair.postgres()
        .alter_database(&pair.orders_url, "SET default_transaction_read_only = on")
        .await
        .unwrap();

    // As in a rolling deploy, the old instance runs until the new one is ready.
    let new = start(pair, "order-service", &new_url).await;
    new.wait_until_ready(WAIT_TIMEOUT).await.unwrap();
    pair.orders[0].terminate(WAIT_TIMEOUT).await.unwrap();
    replace_order_service(pair, new, new_url).await;

    orders.extend(drill.place_paid(5).await);
    drill.assert_recovered(&orders).await;
}

#[tokio::test]
#[ignore = "long drill"]
async fn a_staging_copy_touches_none_of_productions_orders_and_says_why() {
    let drill = Drill::of(Pair::builder().own_servers()).await;
    let pair = &drill.pair;
    let mut orders = drill.place_paid(1).await;
    let orders_url = dump(pair, "order-service", &pair.orders_url).await;
    let payments_url = dump(pair, "payment-service", &pair.payments_url).await;
    // The dump has closed production's connections.
    orders.extend(drill.place_paid(1).await);
    let copies = [
        start(pair, "order-service", &orders_url).await,
        start(pair, "payment-service", &payments_url).await,
    ];

    orders.extend(drill.place_paid(10).await);
    for copy in &copies {
        await_refusal(copy).await;
    }
    let order = order_of(Uuid::new_v4());
    send(post_order(&copies[0], &order)).await.problem(503);
    orders.extend(drill.place_paid(10).await);
    drill.assert_recovered(&orders).await;
    let copied_orders = PgPool::connect(&orders_url).await.unwrap();
    await_rows(&copied_orders, "SELECT count(*) FROM orders", &["1"]).await;
    let copied_payments = PgPool::connect(&payments_url).await.unwrap();
    await_rows(&copied_payments, "SELECT count(*) FROM payments", &["1"]).await;
    for db in [&pair.orders_db, &pair.payments_db] {
        await_rows(db, "SELECT kind FROM data_loss_incidents", &[]).await;
    }
}

/// Nobody could tell the copy that it is one, because production was stopped.
#[tokio::test]
#[ignore = "long drill"]
async fn production_waits_for_a_copy_that_got_in_first_and_then_reports_its_events() {
    let pair = Pair::builder().own_servers().start().await;
    paid(&pair).await;
    let copy_url = dump(&pair, "order-service", &pair.orders_url).await;
    let production = &pair.orders[0];
    production.kill().await.unwrap();
    let copy = start(&pair, "order-service", &copy_url).await;
    copy.wait_until_ready(WAIT_TIMEOUT).await.unwrap();
    let order = order_of(Uuid::new_v4());
    let response = send(post_order(&copy, &order)).await;
    assert_eq!(response.status, 201);
    let copy_db = PgPool::connect(&copy_url).await.unwrap();
    await_rows(
        &copy_db,
        "SELECT count(*) FROM orders WHERE status = 'paid'",
        &["2"],
    )
    .await;

    production.restart().await.unwrap();
    await_refusal(production).await;
    copy.kill().await.unwrap();
    await_unhealthy(production, "shared stream").await;
    pair.place(100, "EUR").await;
    await_rows(&pair.orders_db, OPEN_INCIDENTS, &["stream_shared"]).await;
    let status = orders_ctl(&pair).run(&["status"]).await;
    status.assert_out(1, "stream_shared");

    paid(&pair).await;
    // The copy's order is not taken for a lost one.
    await_rows(&pair.orders_db, "SELECT count(*) FROM orders", &["3"]).await;
}

/// The copy publishes nothing here, so only the inboxes show it.
#[tokio::test]
#[ignore = "long drill"]
async fn a_replay_brings_back_the_messages_that_a_copy_has_taken() {
    let pair = Pair::builder().own_servers().start().await;
    paid(&pair).await;
    let copy_url = dump(&pair, "payment-service", &pair.payments_url).await;
    // A frozen process cannot answer the copy.
    pair.payments[0].freeze().await.unwrap();
    let copy = start(&pair, "payment-service", &copy_url).await;
    copy.wait_until_ready(WAIT_TIMEOUT).await.unwrap();
    pair.payments[0].thaw().await.unwrap();
    let ignored = "SELECT count(outbox_append('note', gen_random_uuid(), 1, 'OrderPaid', '{}')) FROM generate_series(1, 1000)";
    run(&pair.orders_db, ignored).await;
    await_rows(&pair.payments_db, OPEN_INCIDENTS, &["stream_shared"]).await;

    copy.terminate(WAIT_TIMEOUT).await.unwrap();
    orders_ctl(&pair)
        .json(&["replay", "--since", "1h", "--yes"])
        .await;
    let processed = "SELECT count(*) FROM processed_events WHERE aggregate_type = 'note'";
    await_count(&pair.payments_db, processed, 1_000).await;
}
