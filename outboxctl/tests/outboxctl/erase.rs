//! outboxctl erase.

use async_nats::jetstream::consumer::pull;
use test_support::outboxctl::published_outbox;
use test_support::things::drain;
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
    assert!(
        other.code == 1 && other.out.contains("subscription slow may have copies"),
        "{other:?}"
    );
    assert_eq!(
        (outbox.count("true").await, outbox.published().await.len()),
        (1, 1)
    );
}
