//! A service's way to consume: handlers in the easy form, and any number of streams.

use outbox_core::{
    Consumer, ConsumerConfig, Handler, HandlerError, Handlers, Health, Outcome, Received, Subscription, Transaction,
};
use serde_json::json;
use sqlx::PgPool;
use test_support::things::ThingHappened;
use test_support::{Nats, Postgres, eventually};
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use test_support::things::{Outbox, SOON, broker, database, drain, messages};

/// Writes down what each event says, and rejects one that says nothing.
struct Diary(&'static str);

impl Handler<ThingHappened> for Diary {
    async fn handle(
        &self,
        tx: &mut Transaction,
        Received { envelope, data }: &Received<ThingHappened>,
    ) -> Result<(), HandlerError> {
        let event = data.0.as_str().unwrap();
        let insert = sqlx::query("INSERT INTO entries (diary, aggregate_id, text) VALUES ($1, $2, $3)");
        insert
            .bind(self.0)
            .bind(envelope.aggregate.key.parse::<Uuid>().unwrap())
            .bind(event)
            .execute(&mut **tx)
            .await?;
        if event.is_empty() {
            return Err(HandlerError::Reject("it says nothing".to_owned()));
        }
        Ok(())
    }
}

async fn database_with_diaries() -> PgPool {
    let db = database(Postgres::shared().await.unwrap()).await;
    let table = "CREATE TABLE entries (place bigserial PRIMARY KEY, diary text, aggregate_id uuid, text text)";
    sqlx::query(table).execute(&db).await.unwrap();
    db
}

async fn entries(db: &PgPool, diary: &str, aggregate: Uuid) -> Vec<String> {
    let entries = sqlx::query_scalar("SELECT text FROM entries WHERE diary = $1 AND aggregate_id = $2 ORDER BY place");
    entries.bind(diary).bind(aggregate).fetch_all(db).await.unwrap()
}

fn consumer(db: &PgPool, subscription: &Subscription, diary: &'static str) -> Consumer {
    Consumer::new(
        outbox_core::Outbox::new(db.clone()),
        subscription.clone(),
        Handlers::new().on(Diary(diary)),
        ConsumerConfig::default(),
    )
    .unwrap()
}

#[tokio::test]
async fn the_easy_form_of_a_handler_keeps_every_promise() {
    let outbox = Outbox::new().await;
    let (sound, broken) = (Uuid::now_v7(), Uuid::now_v7());
    for (aggregate, sequence, text) in [(sound, 1, "one"), (broken, 1, ""), (sound, 2, "two")] {
        outbox.append_payload(aggregate, sequence, json!(text)).await;
    }
    drain(&outbox.relay()).await;
    let batch = messages(&outbox.jetstream, &outbox.name.name).await;
    let db = database_with_diaries().await;
    let consumer = consumer(&db, &Subscription::new(outbox.name.clone(), "reader"), "mine");

    let mut deliveries = consumer.deliver(&batch).await.unwrap();
    deliveries.sort_by_key(|delivery| *delivery == Outcome::Dead);
    assert_eq!(deliveries, [Outcome::Applied, Outcome::Applied, Outcome::Dead]);
    consumer.deliver(&batch).await.unwrap();

    assert_eq!(entries(&db, "mine", sound).await, ["one", "two"]);
    assert_eq!(entries(&db, "mine", broken).await, [""; 0], "a rejected event leaves no effect");
}

#[tokio::test]
async fn two_subscriptions_share_one_process_and_one_database() {
    let outboxes = [Outbox::new().await, Outbox::new().await];
    // The same source and the same aggregate, so that only the subscription's name tells the events apart.
    let id = Uuid::now_v7();
    for outbox in &outboxes {
        for sequence in 1..=3 {
            outbox.append_payload(id, sequence, json!(sequence.to_string())).await;
        }
        drain(&outbox.relay()).await;
    }
    let db = database_with_diaries().await;
    let first = Subscription::new(outboxes[0].name.clone(), "reader");
    let second = Subscription::new(outboxes[1].name.clone(), "reader").with_suffix("second");

    // What one consumer has parked is out of the other's reach.
    let last = &messages(&outboxes[0].jetstream, &first.stream.name).await[2..];
    assert_eq!(consumer(&db, &first, "first").deliver(last).await.unwrap(), [Outcome::Parked]);
    sqlx::query("UPDATE parked_events SET next_attempt_at = now()").execute(&db).await.unwrap();
    assert_eq!(consumer(&db, &second, "second").deliver_parked().await.unwrap(), 0);

    let stop = CancellationToken::new();
    let broker = broker(Nats::shared().await.unwrap(), "reader").await;
    let running = [(&first, "first"), (&second, "second")].map(|(subscription, diary)| {
        tokio::spawn(consumer(&db, subscription, diary).run(broker.clone(), stop.clone()))
    });
    for diary in ["first", "second"] {
        eventually(SOON, "each has its own effects, in order", async || match entries(&db, diary, id).await {
            texts if texts == ["1", "2", "3"] => Ok(()),
            texts => Err(texts),
        })
        .await;
    }
    stop.cancel();
    for consumer in running {
        consumer.await.unwrap();
    }
}

#[tokio::test]
async fn each_subscription_has_its_own_part_in_health() {
    let outboxes = [Outbox::new().await, Outbox::new().await];
    let db = database_with_diaries().await;
    let (health, stop) = (Health::default(), CancellationToken::new());
    let broker = broker(Nats::shared().await.unwrap(), "reader").await;
    let mut running = Vec::new();
    let mut parts = Vec::new();
    for (outbox, suffix) in std::iter::zip(&outboxes, ["one", "two"]) {
        let mut config = ConsumerConfig::default();
        // Shorter than the stream keeps an event.
        config.retention.inbox = std::time::Duration::from_secs(1);
        let subscription = Subscription::new(outbox.name.clone(), "reader").with_suffix(suffix);
        let consumer = Consumer::new(
            outbox_core::Outbox::new(db.clone()).with_telemetry(health.clone(), Default::default()),
            subscription,
            Handlers::new(),
            config,
        )
        .unwrap();
        running.push(tokio::spawn(consumer.run(broker.clone(), stop.clone())));
        parts.push(format!("consumer reader-{suffix} of {}", outbox.name.name));
    }
    parts.sort();
    eventually(SOON, "both say why they wait", async || {
        let reasons: Vec<String> = health.reasons().into_keys().collect();
        if reasons == parts { Ok(()) } else { Err(reasons) }
    })
    .await;
    stop.cancel();
    for consumer in running {
        consumer.await.unwrap();
    }
}
