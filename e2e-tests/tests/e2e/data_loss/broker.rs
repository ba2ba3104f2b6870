//! The broker loses data: a restored or empty store, a deleted or purged stream.

use e2e_tests::STREAMS;
use test_support::{await_eq, await_row};

use super::{Drill, Services, WAIT_TIMEOUT, await_incident, eventually};
use crate::support::load::under_load;

#[tokio::test]
#[ignore = "long drill"]
async fn orders_in_a_tail_lost_while_services_are_stopped_are_paid() {
    let drill = Drill::start().await;
    let mut orders = drill.place_paid(3).await;
    drill.stop_payment_service().await;
    let copy = drill.pair.nats.save_store().await.unwrap();
    orders.extend(drill.place_published_only(10).await);
    drill
        .run_restore(Services::Stopped, drill.pair.nats.restore_store(&copy))
        .await;
    drill.assert_recovered(&orders).await;
    await_incident(&drill.pair.orders_db, "stream_truncated").await;
}

#[tokio::test]
#[ignore = "long drill"]
async fn an_older_store_under_load_loses_no_order() {
    let drill = Drill::with_replicas().await;
    let nats = &drill.pair.nats;
    let (placed, ()) = under_load(&drill.pair, async {
        drill.await_more_published().await;
        let copy = nats.save_store().await.unwrap();
        for _ in 0..2 {
            drill.await_more_published().await;
            nats.restore_store(&copy).await.unwrap();
        }
        drill.await_more_published().await;
    })
    .await;
    drill.assert_recovered(&placed.orders).await;
    await_incident(&drill.pair.orders_db, "stream_truncated").await;
    await_incident(&drill.pair.payments_db, "stream_truncated").await;
}

#[tokio::test]
#[ignore = "long drill"]
async fn orders_in_a_deleted_stream_are_paid() {
    let drill = Drill::start().await;
    let mut orders = drill.place_paid(3).await;
    drill.stop_payment_service().await;
    orders.extend(drill.place_published_only(10).await);
    for stream in STREAMS {
        drill.pair.nats.delete_stream(stream).await.unwrap();
    }
    drill.start_payment_service().await;
    // The relay creates the stream when it next publishes, and must not wait for that.
    drill.assert_recovered(&orders).await;
    await_incident(&drill.pair.orders_db, "stream_truncated").await;
}

#[tokio::test]
#[ignore = "long drill"]
async fn streams_that_are_deleted_under_load_lose_no_order() {
    let drill = Drill::with_replicas().await;
    let (placed, ()) = under_load(&drill.pair, async {
        for _ in 0..2 {
            drill.await_more_published().await;
            for stream in STREAMS {
                let delete = async || drill.pair.nats.delete_stream(stream).await;
                eventually(WAIT_TIMEOUT, "the stream can be deleted again", delete).await;
            }
        }
        drill.await_more_published().await;
    })
    .await;
    drill.assert_recovered(&placed.orders).await;
}

#[tokio::test]
async fn orders_in_an_emptied_store_are_paid() {
    let drill = Drill::with_replicas().await;
    let mut orders = drill.place_paid(3).await;
    drill.stop_payment_service().await;
    orders.extend(drill.place_published_only(10).await);
    drill.pair.nats.empty_store().await.unwrap();
    drill.start_payment_service().await;
    drill.assert_recovered(&orders).await;
    await_incident(&drill.pair.orders_db, "stream_truncated").await;
}

#[tokio::test]
#[ignore = "long drill"]
async fn a_purge_is_reported_and_republish_undoes_it_at_once() {
    let drill = Drill::start().await;
    let mut orders = drill.place_paid(3).await;
    drill.stop_payment_service().await;
    orders.extend(drill.place_published_only(10).await);
    drill.pair.nats.purge_stream("ORDERS").await.unwrap();
    let [ctl, _] = drill.operators();

    // Inside the duplicate window, which still knows the ids.
    drill.start_payment_service().await;
    super::await_reported(&drill.operators()[1], "messages_missed").await;
    ctl.json(&["republish", "--yes"]).await;
    drill.await_statuses(&orders, "paid").await;
    drill.assert_recovered(&orders).await;
    await_incident(&drill.pair.orders_db, "stream_purged").await;
}

#[tokio::test]
#[ignore = "long drill"]
async fn a_purge_is_a_problem_until_an_operator_decides() {
    let drill = Drill::start().await;
    let orders = drill.place_paid(3).await;
    // Otherwise the purge could remove an OrderPaid that is not consumed or not marked yet.
    drill.pair.assert_guarantees(&orders).await;
    drill.pair.nats.purge_stream("ORDERS").await.unwrap();
    let [ctl, _] = drill.operators();
    super::await_reported(&ctl, "stream_purged").await;

    ctl.dry_run_then_apply(&["incidents", "resolve", "stream_purged"])
        .await;
    let status = ctl.run(&["status"]).await;
    assert!(
        status.out.contains("resolved") && !status.out.contains("docs/runbook.md"),
        "{status:?}"
    );
    ctl.json(&["audit"]).await;
    assert_eq!(
        ctl.json(&["republish"]).await["result"]["events"],
        0,
        "what an operator has accepted stays away"
    );
}

#[tokio::test]
#[ignore = "long drill"]
async fn an_order_that_expired_unconsumed_is_an_incident_that_one_command_repairs() {
    let short = e2e_tests::Pair::builder()
        .order_setting("STREAM_MAX_AGE", "10s")
        .order_setting("STREAM_DUPLICATE_WINDOW", "1s");
    let drill = Drill::of(short).await;
    drill.place_paid(1).await;
    await_row(
        &drill.pair.payments_db,
        "SELECT FROM processed_events HAVING count(*) = 2",
    )
    .await;
    drill.stop_payment_service().await;
    let orders = drill.place_published_only(1).await;
    let mut stream = drill.pair.nats.stream("ORDERS").await;
    await_eq("the message expires", 0, async || {
        stream.info().await.unwrap().state.messages
    })
    .await;

    drill.start_payment_service().await;
    let [_, ctl] = drill.operators();
    super::await_reported(&ctl, "messages_missed: 1 event of ORDERS, sequences 3 to 3").await;
    assert_eq!(ctl.json(&["republish"]).await["result"]["events"], 1);
    ctl.json(&["republish", "--yes"]).await;
    drill.await_statuses(&orders, "paid").await;
    assert!(
        super::incidents(&drill.pair.payments_db).await.1,
        "the incident is resolved"
    );
}
