//! The outbox: what is committed with a change, and what is not.

use outbox_core::{AggregateSequence, AppendError, DomainEvent, EventContext, PendingEvents, append, append_pending};
use serde::ser::{Error, Serialize, Serializer};
use serde_json::json;
use uuid::Uuid;

use test_support::things::{Outbox, ThingHappened, context, drain};

fn first(id: Uuid) -> AggregateSequence {
    AggregateSequence { id, sequence: 1 }
}

#[tokio::test]
async fn an_event_is_sent_if_its_transaction_commits_and_not_otherwise() {
    let outbox = Outbox::new().await;
    let (committed, rolled_back) = (Uuid::now_v7(), Uuid::now_v7());
    sqlx::query("CREATE TABLE things (id uuid PRIMARY KEY)").execute(&outbox.db).await.unwrap();
    for id in [committed, rolled_back] {
        let mut tx = outbox.db.begin().await.unwrap();
        sqlx::query("INSERT INTO things VALUES ($1)").bind(id).execute(&mut *tx).await.unwrap();
        append(&mut tx, first(id), &ThingHappened(json!({})), &context()).await.unwrap();
        if id == committed { tx.commit().await.unwrap() } else { tx.rollback().await.unwrap() }
    }

    drain(&outbox.relay()).await;

    let things: Vec<Uuid> = sqlx::query_scalar("SELECT id FROM things").fetch_all(&outbox.db).await.unwrap();
    let published: Vec<Uuid> = outbox.published().await.iter().map(|event| event.aggregate.id).collect();
    assert_eq!((things, published), (vec![committed], vec![committed]));
}

#[tokio::test]
async fn a_change_and_its_event_can_be_one_statement_in_any_language() {
    const CHANGE: &str = r#"
        WITH thing AS (INSERT INTO things VALUES ($1) RETURNING id)
        SELECT outbox_append('thing', id, 1, 'ThingHappened', '{"a": 1}', '{"correlationid": "psql"}') FROM thing"#;
    let outbox = Outbox::new().await;
    sqlx::query("CREATE TABLE things (id uuid PRIMARY KEY)").execute(&outbox.db).await.unwrap();
    let id = Uuid::now_v7();
    let event_id: Uuid = sqlx::query_scalar(CHANGE).bind(id).fetch_one(&outbox.db).await.unwrap();
    let again = sqlx::query(CHANGE).bind(id).execute(&outbox.db).await;
    assert!(again.unwrap_err().to_string().contains("things_pkey"), "neither of the two is stored");

    drain(&outbox.relay()).await;

    let [event] = &outbox.published().await[..] else { panic!("one event was appended") };
    assert_eq!((event.id, event.aggregate, &*event.context.correlation_id), (event_id, first(id), "psql"));
    assert_eq!(event.payload::<serde_json::Value>(1).unwrap(), json!({"a": 1}));
    let age = Uuid::now_v7().get_timestamp().unwrap().to_unix().0 - event_id.get_timestamp().unwrap().to_unix().0;
    assert!(event_id.get_version_num() == 7 && age < 60, "{event_id} is a UUIDv7 of now");

    let without_headers = "SELECT outbox_append('thing', $1, 2, 'ThingHappened', '{}')";
    let event_id: Uuid = sqlx::query_scalar(without_headers).bind(id).fetch_one(&outbox.db).await.unwrap();
    drain(&outbox.relay()).await;
    assert_eq!(outbox.published().await[1].context.correlation_id, event_id.to_string());
}

#[tokio::test]
async fn an_open_transaction_sends_nothing() {
    let outbox = Outbox::new().await;
    let mut tx = outbox.db.begin().await.unwrap();
    append(&mut tx, first(Uuid::now_v7()), &ThingHappened(json!({})), &context()).await.unwrap();
    assert_eq!(drain(&outbox.relay()).await.seen, 0);
    tx.commit().await.unwrap();
    assert_eq!(drain(&outbox.relay()).await.published, 1);
}

#[tokio::test]
async fn an_event_cannot_be_changed_once_it_is_appended() {
    let outbox = Outbox::new().await;
    outbox.append(Uuid::now_v7(), 1).await;
    let update = sqlx::query("UPDATE outbox_events SET payload = '{}'").execute(&outbox.db).await;
    assert!(update.unwrap_err().to_string().contains("must not be changed"));
}

#[tokio::test]
async fn two_events_of_one_aggregate_cannot_share_a_sequence() {
    let outbox = Outbox::new().await;
    let id = Uuid::now_v7();
    outbox.append(id, 1).await;
    let mut tx = outbox.db.begin().await.unwrap();
    let again = append(&mut tx, first(id), &ThingHappened(json!({})), &context()).await;
    let error = format!("{:?}", again.unwrap_err());
    assert!(error.contains("outbox_events_one_event_per_version"), "{error}");
}

#[tokio::test]
async fn an_event_is_published_with_the_context_it_was_appended_in() {
    let outbox = Outbox::new().await;
    let traceparent = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";
    let context = EventContext { correlation_id: "käse 1".into(), traceparent: Some(traceparent.into()), cause: None };
    let id = Uuid::now_v7();
    let mut tx = outbox.db.begin().await.unwrap();
    let event_id = append(&mut tx, first(id), &ThingHappened(json!({"a": [1, "ü"]})), &context).await.unwrap();
    tx.commit().await.unwrap();

    drain(&outbox.relay()).await;

    let [event] = &outbox.published().await[..] else { panic!("one event was appended") };
    assert_eq!((event.id, event.aggregate, &event.context), (event_id, first(id), &context));
    assert_eq!((&*event.source, &*event.event_type, event.version), ("/things", "ThingHappened", 1));
    assert_eq!(event.payload::<serde_json::Value>(1).unwrap(), json!({"a": [1, "ü"]}));
}

#[tokio::test]
async fn pending_events_of_several_aggregates_are_appended_once_and_in_order() {
    let outbox = Outbox::new().await;
    let aggregates = [Uuid::now_v7(), Uuid::now_v7()];
    let mut pending = aggregates.map(|id| {
        let mut events = PendingEvents::default();
        for sequence in 1..=2 {
            events.record(AggregateSequence { id, sequence }, &ThingHappened(json!({})), &context());
        }
        events
    });
    let mut tx = outbox.db.begin().await.unwrap();
    append_pending(&mut tx, &mut pending).await.unwrap();
    append_pending(&mut tx, &mut pending).await.unwrap();
    tx.commit().await.unwrap();
    assert!(pending.iter().all(|events| events.events().is_empty()));

    drain(&outbox.relay()).await;

    let published = outbox.published().await;
    for id in aggregates {
        let of_this = published.iter().filter(|event| event.aggregate.id == id);
        assert_eq!(of_this.map(|event| event.aggregate.sequence).collect::<Vec<_>>(), [1, 2]);
    }
}

struct Unwritable;

impl Serialize for Unwritable {
    fn serialize<S: Serializer>(&self, _: S) -> Result<S::Ok, S::Error> {
        Err(S::Error::custom("cannot be written"))
    }
}

impl DomainEvent for Unwritable {
    const AGGREGATE: &'static str = "thing";
    const TYPE: &'static str = "Unwritable";
}

#[tokio::test]
async fn a_pending_event_that_cannot_be_written_holds_back_the_others() {
    let outbox = Outbox::new().await;
    let id = Uuid::now_v7();
    let mut pending = PendingEvents::default();
    pending.record(AggregateSequence { id, sequence: 1 }, &ThingHappened(json!({})), &context());
    pending.record(AggregateSequence { id, sequence: 2 }, &Unwritable, &context());
    let mut tx = outbox.db.begin().await.unwrap();
    for _ in 0..2 {
        let refused = append_pending(&mut tx, [&mut pending]).await;
        assert!(matches!(refused, Err(AppendError::Serialize(_))));
    }
    tx.commit().await.unwrap();
    assert_eq!(drain(&outbox.relay()).await.seen, 0);
}
