//! The outbox: what is committed with a change, and what is not.

use std::assert_matches;
use std::time::Duration;

use outbox_core::{
    AggregateId, Error, EventContext, HandlerError, Outbox, Received, WriteRefusal, append,
    append_next,
};
use serde_json::json;
use sqlx::ConnectOptions;
use sqlx::postgres::PgPoolOptions;
use test_support::sql::{query_value, query_values, run_with};
use test_support::things::{TestOutbox, ThingHappened, WAIT_TIMEOUT, context, drain, run};
use test_support::{Proxy, assert_contains, await_rows, eventually};
use uuid::Uuid;

#[tokio::test]
async fn a_computed_float_arrives_as_the_same_number() {
    let outbox = TestOutbox::new().await;
    let prices: Vec<f64> = (1..=1_000)
        .map(|cents| f64::from(cents) / 100.0 * 1.19)
        .collect();
    let event = ThingHappened(json!({"prices": prices, "unknown": Some(f64::NAN)}));
    let mut tx = outbox.db.begin().await.unwrap();
    append(&mut tx, 42, 1, &event, &context()).await.unwrap();
    tx.commit().await.unwrap();

    drain(&outbox.relay()).await;

    #[derive(serde::Deserialize)]
    struct View {
        prices: Vec<f64>,
        unknown: Option<f64>,
    }
    let view: View = outbox.published().await[0].payload(1).unwrap();
    assert_eq!(view.prices, prices);
    assert_eq!(view.unknown, None);
}

#[tokio::test]
async fn an_event_is_sent_if_its_transaction_commits_and_not_otherwise() {
    let outbox = TestOutbox::new().await;
    let [committed, rolled_back] = [(); 2].map(|()| Uuid::now_v7());
    run(&outbox.db, "CREATE TABLE things (id uuid PRIMARY KEY)").await;
    for id in [committed, rolled_back] {
        let mut tx = outbox.db.begin().await.unwrap();
        run_with(&mut *tx, "INSERT INTO things VALUES ($1)", id).await;
        append(&mut tx, id, 1, &ThingHappened(json!({})), &context())
            .await
            .unwrap();
        if id == committed {
            tx.commit().await.unwrap()
        } else {
            tx.rollback().await.unwrap()
        }
    }

    drain(&outbox.relay()).await;

    let things: Vec<Uuid> = query_values(&outbox.db, "SELECT id FROM things").await;
    let published: Vec<Uuid> = outbox
        .published()
        .await
        .iter()
        .map(|event| event.aggregate.key.parse::<Uuid>().unwrap())
        .collect();
    assert_eq!((things, published), (vec![committed], vec![committed]));
}

/// Programs in other languages pass these arguments by position and by name. So a release may only
/// add an argument at the end, with a default.
#[tokio::test]
async fn outbox_append_keeps_its_signature() {
    let outbox = TestOutbox::new().await;
    let signature = "SELECT pg_get_function_arguments(oid) || ' -> ' || pg_get_function_result(oid)
                     FROM pg_proc WHERE proname = 'outbox_append'";
    let expected = "aggregate_type text, aggregate_id anycompatible, aggregate_sequence bigint, \
                    event_type text, payload jsonb, headers jsonb DEFAULT '{}'::jsonb, \
                    event_version integer DEFAULT 1, event_id uuid DEFAULT NULL::uuid -> uuid";
    let found = sqlx::query_scalar::<_, String>(signature).fetch_all(&outbox.db);
    assert_eq!(found.await.unwrap(), [expected]);

    // Other tests show that a closed write barrier gives this refusal, so its code is this one.
    let raise = sqlx::query("DO $$ BEGIN RAISE SQLSTATE 'OB001'; END $$");
    let error = Error::from(raise.execute(&outbox.db).await.unwrap_err());
    assert_matches!(error, Error::Refused(WriteRefusal::NotReconciled));
}

#[tokio::test]
async fn a_change_and_its_event_can_be_one_statement_in_any_language() {
    const CHANGE: &str = r#"
        WITH thing AS (INSERT INTO things VALUES ($1) RETURNING id)
        SELECT outbox_append('thing', id, 1, 'ThingHappened', '{"a": 1}', '{"correlationid": "psql"}') FROM thing"#;
    let outbox = TestOutbox::new().await;
    run(&outbox.db, "CREATE TABLE things (id uuid PRIMARY KEY)").await;
    let id = Uuid::now_v7();
    let event_id: Uuid = sqlx::query_scalar(CHANGE)
        .bind(id)
        .fetch_one(&outbox.db)
        .await
        .unwrap();
    let again = sqlx::query(CHANGE).bind(id).execute(&outbox.db).await;
    assert!(
        again.unwrap_err().to_string().contains("things_pkey"),
        "neither of the two is stored"
    );

    drain(&outbox.relay()).await;

    let [event] = &outbox.published().await[..] else {
        panic!("one event was appended")
    };
    assert_eq!(
        (event.id, &event.aggregate, &*event.context.correlation_id),
        (event_id, &AggregateId::new("thing", id), "psql")
    );
    assert_eq!(
        event.payload::<serde_json::Value>(1).unwrap(),
        json!({"a": 1})
    );
    let age = Uuid::now_v7().get_timestamp().unwrap().to_unix().0
        - event_id.get_timestamp().unwrap().to_unix().0;
    assert!(
        event_id.get_version_num() == 7 && age < 60,
        "{event_id} is a UUIDv7 of now"
    );

    let without_headers = "SELECT outbox_append('thing', $1, 2, 'ThingHappened', '{}')";
    let event_id: Uuid = sqlx::query_scalar(without_headers)
        .bind(id)
        .fetch_one(&outbox.db)
        .await
        .unwrap();
    drain(&outbox.relay()).await;
    assert_eq!(
        outbox.published().await[1].context.correlation_id,
        event_id.to_string()
    );
}

#[tokio::test]
async fn an_open_transaction_sends_nothing() {
    let outbox = TestOutbox::new().await;
    let mut tx = outbox.db.begin().await.unwrap();
    append(
        &mut tx,
        Uuid::now_v7(),
        1,
        &ThingHappened(json!({})),
        &context(),
    )
    .await
    .unwrap();
    assert_eq!(drain(&outbox.relay()).await.seen, 0);
    tx.commit().await.unwrap();
    assert_eq!(drain(&outbox.relay()).await.published, 1);
}

#[tokio::test]
async fn an_event_cannot_be_changed_once_it_is_appended() {
    let outbox = TestOutbox::new().await;
    outbox.append(Uuid::now_v7(), 1).await;
    let update = sqlx::query("UPDATE outbox_events SET payload = '{}'")
        .execute(&outbox.db)
        .await;
    assert!(
        update
            .unwrap_err()
            .to_string()
            .contains("must not be changed")
    );
}

#[tokio::test]
async fn two_events_of_one_aggregate_cannot_share_a_sequence() {
    let outbox = TestOutbox::new().await;
    let id = Uuid::now_v7();
    outbox.append(id, 1).await;
    let mut tx = outbox.db.begin().await.unwrap();
    let again = append(&mut tx, id, 1, &ThingHappened(json!({})), &context()).await;
    let error = format!("{:?}", again.unwrap_err());
    assert_contains(&error, &["outbox_events_one_event_per_version"]);
}

#[tokio::test]
async fn an_event_is_published_with_the_context_it_was_appended_in() {
    let outbox = TestOutbox::new().await;
    let traceparent = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";
    let context = EventContext::new("käse 1")
        .with_extension("tenantid", "acme")
        .with_traceparent(Some(traceparent.into()));
    let id = Uuid::now_v7();
    let mut tx = outbox.db.begin().await.unwrap();
    let event_id = append(
        &mut tx,
        id,
        1,
        &ThingHappened(json!({"a": [1, "ü"]})),
        &context,
    )
    .await
    .unwrap();
    tx.commit().await.unwrap();

    drain(&outbox.relay()).await;

    let [event] = &outbox.published().await[..] else {
        panic!("one event was appended")
    };
    assert_eq!(
        (event.id, &event.aggregate, &event.context),
        (event_id, &AggregateId::new("thing", id), &context)
    );
    assert_eq!(
        (&*event.source, &*event.event_type, event.version),
        ("/things", "ThingHappened", 1)
    );
    assert_eq!(
        event.payload::<serde_json::Value>(1).unwrap(),
        json!({"a": [1, "ü"]})
    );
}

#[tokio::test]
async fn keys_are_text_and_the_library_can_assign_their_sequences() {
    let outbox = TestOutbox::new().await;
    let handle = outbox_core::Outbox::new(outbox.db.clone());
    let keys = ["42", "ABC-1", " käse/50% *.> "];
    futures::future::join_all(keys.repeat(3).into_iter().map(async |key| {
        let mut tx = handle.begin(&context()).await.unwrap();
        tx.append_next(key, &ThingHappened(json!({})))
            .await
            .unwrap();
        tx.commit().await.unwrap();
    }))
    .await;
    run(
        &outbox.db,
        "SELECT outbox_append('thing', 42, NULL, 'ThingHappened', '{}')",
    )
    .await;

    drain(&outbox.relay()).await;
    let published = outbox.published().await;
    let sequences = keys.map(|key| {
        published
            .iter()
            .filter(|e| e.aggregate.key == key)
            .map(|e| e.sequence)
            .collect::<Vec<_>>()
    });
    assert_eq!(sequences, [&[1, 2, 3, 4][..], &[1, 2, 3], &[1, 2, 3]]);
}

#[tokio::test]
async fn invalid_keys_and_types_are_refused_at_append() {
    let outbox = TestOutbox::new().await;
    let mut tx = outbox_core::Outbox::new(outbox.db.clone())
        .begin(&context())
        .await
        .unwrap();
    let sqlstate = async |kind: &str, key: &str, event_type: &str| {
        let query = sqlx::query("SELECT outbox_append($1, $2, 1, $3, '{}')")
            .bind(kind)
            .bind(key)
            .bind(event_type);
        query
            .execute(&outbox.db)
            .await
            .unwrap_err()
            .as_database_error()
            .unwrap()
            .code()
            .unwrap()
            .into_owned()
    };
    for text in ["", "a\nb", "\x7f", &"x".repeat(256)] {
        assert_matches!(
            tx.append(text, 1, &ThingHappened(json!({}))),
            Err(Error::InvalidAggregate)
        );
        for (kind, key, event_type) in [
            (text, "1", "Done"),
            ("thing", text, "Done"),
            ("thing", "1", text),
        ] {
            assert_eq!(sqlstate(kind, key, event_type).await, "22023", "{text:?}");
        }
    }
    for event_type in ["a b", "*", ">", "naïve"] {
        assert_eq!(
            sqlstate("thing", "1", event_type).await,
            "22023",
            "{event_type}"
        );
    }
}

/// sqlx pings a connection before the connection becomes idle again. Here the server answers that
/// ping and then ends the session, so a closed connection joins the pool after `begin` has started.
#[tokio::test]
async fn begin_does_not_fail_on_a_closed_connection_that_is_on_its_way_back_to_the_pool() {
    let outbox = TestOutbox::new().await;
    let url = outbox.db.connect_options().to_url_lossy();
    let (url, proxy) = Proxy::of(url.as_str()).await.unwrap();
    let db = PgPoolOptions::new()
        .max_connections(1)
        .test_before_acquire(false)
        .connect_lazy(&url)
        .unwrap();
    let mut connection = db.acquire().await.unwrap();
    let pid: i32 = query_value(&mut *connection, "SELECT pg_backend_pid()").await;
    let last_request = async || -> String {
        sqlx::query_scalar("SELECT state_change::text FROM pg_stat_activity WHERE pid = $1")
            .bind(pid)
            .fetch_one(&outbox.db)
            .await
            .unwrap()
    };
    let before_ping = last_request().await;

    proxy.delay(Duration::from_millis(500));
    drop(connection);
    eventually(WAIT_TIMEOUT, "the server answers the ping", async || {
        (last_request().await != before_ping).ok_or(())
    })
    .await;
    proxy.delay(Duration::ZERO);
    run_with(&outbox.db, "SELECT pg_terminate_backend($1, 5000)", pid).await;

    let mut tx = Outbox::new(db).begin(&context()).await.unwrap();
    tx.append("a", 1, &ThingHappened(json!({}))).unwrap();
    tx.commit().await.unwrap();
    drain(&outbox.relay()).await;
    assert_eq!(outbox.published().await.len(), 1);
}

#[tokio::test]
async fn an_error_says_whether_a_retry_can_help() {
    #[derive(Debug, thiserror::Error)]
    #[error(transparent)]
    struct ApplicationError(Error);

    let fixture = TestOutbox::new().await;
    let pool = PgPoolOptions::new()
        .acquire_timeout(Duration::from_millis(10))
        .connect_lazy_with((*fixture.db.connect_options()).clone());
    let full = Outbox::new(pool).with_connection_limit(0);
    let busy = full.begin(&context()).await.unwrap_err();
    assert_matches!(busy, Error::Refused(WriteRefusal::Busy));
    assert!(busy.is_transient());
    let in_handler = HandlerError::from(ApplicationError(busy));
    assert_matches!(in_handler, HandlerError::Unavailable(_));

    let outbox = Outbox::new(fixture.db.clone());
    let append_first_event = async || {
        let mut tx = outbox.begin(&context()).await?;
        tx.append("42", 1, &ThingHappened(json!({})))?;
        tx.commit().await
    };
    append_first_event().await.unwrap();
    let taken = append_first_event().await.unwrap_err();
    assert!(!taken.is_transient(), "{taken:?}");

    fixture.db.close().await;
    assert!(append_first_event().await.unwrap_err().is_transient());
}

#[tokio::test]
async fn a_dry_run_fails_where_the_commit_would_and_stores_nothing() {
    let fixture = TestOutbox::new().await;
    let table =
        "CREATE TABLE things (id int PRIMARY KEY, parent int REFERENCES things INITIALLY DEFERRED)";
    run(&fixture.db, table).await;
    let outbox = Outbox::new(fixture.db.clone());
    let dry_run = async |parent: i32, sequence| {
        let mut tx = outbox.begin_new(&context()).await.unwrap();
        run_with(&mut *tx, "INSERT INTO things VALUES (1, $1)", parent).await;
        tx.append(1, sequence, &ThingHappened(json!({}))).unwrap();
        tx.dry_run().await
    };

    dry_run(1, 1).await.unwrap();
    let no_parent = format!("{:?}", dry_run(2, 1).await);
    assert!(no_parent.contains("things_parent_fkey"), "{no_parent}");
    let not_new = dry_run(1, 2).await;
    assert_matches!(not_new, Err(Error::NotNew));
    assert_eq!(fixture.count("true").await, 0);
}

#[tokio::test]
async fn serializable_transactions_on_different_aggregates_do_not_conflict() {
    let db = TestOutbox::new().await.db;
    let event = ThingHappened(json!({}));
    for _ in ["first event", "second event"] {
        let mut transactions = Vec::new();
        for key in 0..4 {
            let begin = db.begin_with("BEGIN ISOLATION LEVEL SERIALIZABLE");
            let mut tx = begin.await.unwrap();
            // Only transactions that overlap can conflict, so all take their sequence first.
            let next = sqlx::query("SELECT outbox_next_sequence('other', $1::text)").bind(key);
            next.execute(&mut *tx).await.unwrap();
            transactions.push((key, tx));
        }
        for (key, tx) in &mut transactions {
            append_next(tx, *key, &event, &context()).await.unwrap();
        }
        for (_, tx) in transactions {
            tx.commit().await.unwrap();
        }
    }
    let events = "SELECT aggregate_sequence, count(*) FROM outbox_events GROUP BY 1 ORDER BY 1";
    await_rows(&db, events, &["1,4", "2,4"]).await;
}

#[tokio::test]
async fn a_key_may_have_padding_and_any_collation() {
    let db = TestOutbox::new().await.db;
    let products = "
        CREATE TABLE products (id char(8) COLLATE ucs_basic, version bigint);
        CREATE CONSTRAINT TRIGGER has_events AFTER INSERT OR UPDATE OF version ON products
        INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION outbox_require_events('product');
        INSERT INTO products VALUES ('A-1', 2);
        SELECT outbox_append('product', id::text, NULL, 'Changed', '{}') FROM products, generate_series(1, 2)";

    run(&db, products).await;

    let sequences = "SELECT aggregate_sequence FROM outbox_events ORDER BY 1";
    await_rows(&db, sequences, &["1", "2"]).await;
}

#[tokio::test]
async fn the_schemas_triggers_see_a_version_from_a_trigger_under_any_role() {
    let db = TestOutbox::new().await.db;
    let schema = include_str!("../../schema.sql").lines();
    let example = schema.skip_while(|line| !line.contains("TRIGGER rows_have_events"));
    let example = String::from_iter(example.take(4).map(|line| &line[2..]));
    let orders = "
        CREATE TABLE orders AS SELECT 42 AS id, 0 AS version, '' AS note;
        GRANT ALL ON orders TO pg_monitor;
        CREATE FUNCTION raise() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN NEW.version := OLD.version + 1; RETURN NEW; END';
        CREATE TRIGGER raise BEFORE UPDATE ON orders FOR EACH ROW EXECUTE FUNCTION raise();";
    run(&db, &format!("{orders}{example}")).await;
    // The last statement makes every version of PostgreSQL run the trigger under the role.
    let change =
        "SET LOCAL ROLE pg_monitor; UPDATE orders SET note = 'new'; SET CONSTRAINTS ALL IMMEDIATE";

    let error = sqlx::raw_sql(change).execute(&db).await.unwrap_err();

    assert!(error.to_string().contains("has no event"), "{error}");
    let append = "SELECT outbox_append('order', '42', 1, 'Changed', '{}')";
    run(&db, &format!("{append}; {change}")).await;
}

#[tokio::test]
async fn no_debug_form_shows_a_payload_or_a_foreign_header() {
    let fixture = TestOutbox::new().await;
    let event = ThingHappened(json!({"token": "secret"}));
    let context = context().with_extension("authtoken", "secret");
    let mut tx = Outbox::new(fixture.db.clone())
        .begin(&context)
        .await
        .unwrap();
    let id = tx.append(42, 1, &event).unwrap();
    let transaction = format!("{tx:?}");
    tx.commit().await.unwrap();
    drain(&fixture.relay()).await;

    let received = Received::new(fixture.published().await.remove(0).into(), event);
    let messages = fixture.messages().await;
    let text = format!("{transaction} {context:?} {received:?} {messages:?}");

    assert!(!text.contains("secret"), "{text}");
    let has_ids = text.contains(&id.to_string()) && text.contains("ThingHappened");
    assert!(has_ids, "{text}");
}
