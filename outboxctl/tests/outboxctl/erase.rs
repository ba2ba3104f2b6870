//! outboxctl erase.

use async_nats::jetstream::consumer::pull;
use outbox_core::db::write_source;
use test_support::outboxctl::{Ctl, published_outbox};
use test_support::things::{TestOutbox, WAIT_TIMEOUT, drain, run};
use test_support::{Nats, eventually};
use uuid::Uuid;

#[tokio::test]
async fn erase_refuses_events_in_flight_and_names_unchecked_subscriptions() {
    let (outbox, ctl) = published_outbox(0).await;
    let key = Uuid::now_v7();
    outbox.insert(key, 1..=1, "Secret").await;
    let kind = ctl.json(&["list"]).await[0]["aggregate_type"].clone();
    let erase = async |key: Uuid| {
        ctl.run(&["erase", kind.as_str().unwrap(), &key.to_string(), "--yes"])
            .await
    };
    assert!(erase(key).await.err.contains("unpublished events"));
    drain(&outbox.relay()).await;
    let config = pull::Config {
        durable_name: Some("slow".into()),
        ..Default::default()
    };
    outbox
        .jetstream
        .create_consumer_on_stream(config, &outbox.name.name)
        .await
        .unwrap();
    assert!(
        erase(key)
            .await
            .err
            .contains("slow has not reached message 1")
    );
    let other = erase(Uuid::now_v7()).await;
    other.assert_out(1, "subscription slow may have copies");
    assert_eq!(
        (outbox.count("true").await, outbox.published().await.len()),
        (1, 1)
    );
}

/// Otherwise the reconciler could read a message whose event is already erased, and would take it
/// for the event of another database.
#[tokio::test]
async fn erase_waits_for_the_first_checkpoint_of_the_producers_reconciler() {
    let (outbox, ctl) = published_outbox(0).await;
    let has_compared = "UPDATE outbox_reconciled_epoch SET compared_epoch = database_epoch()";
    run(&outbox.db, has_compared).await;
    let key = Uuid::now_v7();
    outbox.insert(key, 1..=1, "Secret").await;
    drain(&outbox.relay()).await;

    ctl.await_erase_refusal("thing", key, "reconciler has not reached message 1")
        .await;
}

/// A cluster leaves a consumer without a leader out of its list, although that consumer may not have
/// got the event yet.
#[tokio::test]
#[ignore = "needs a local NATS binary"]
async fn a_consumer_that_does_not_respond_stops_erase_and_is_named_by_status_and_audit() {
    let nats = Nats::cluster("").await.unwrap();
    let outbox = TestOutbox::on(&nats).await;
    write_source(&outbox.db, &outbox.name).await.unwrap();
    let key = Uuid::now_v7();
    outbox.insert(key, 1..=1, "Secret").await;
    drain(&outbox.relay()).await;
    // With one replica, the consumer has no leader for as long as its server is down.
    let config = pull::Config {
        durable_name: Some("slow".into()),
        num_replicas: 1,
        ..Default::default()
    };
    let stream = &outbox.name.name;
    let consumer = outbox.jetstream.create_consumer_on_stream(config, stream);
    let cluster = consumer.await.unwrap().cached_info().cluster.clone();
    let server: usize = cluster.unwrap().leader.unwrap().parse().unwrap();

    nats.nodes()[server].kill().await.unwrap();

    let ctl = Ctl::new(&outbox.db, nats.url());
    ctl.await_erase_refusal("thing", key, "does not respond: try again")
        .await;
    assert_eq!(outbox.count("true").await, 1);

    let silent = format!("the consumer slow of {stream} does not respond");
    ctl.await_problem(&silent).await;
    // The audit fails if the cluster puts the audit's own reader on the dead server.
    let audit = eventually(3 * WAIT_TIMEOUT, "the audit ends", async || {
        let output = ctl.run(&["audit", "--json"]).await;
        if output.code == 0 {
            Ok(output.json())
        } else {
            Err(output)
        }
    })
    .await;
    assert!(audit["notes"].to_string().contains(&silent), "{audit}");
}
