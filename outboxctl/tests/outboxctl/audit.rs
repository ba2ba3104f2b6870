//! outboxctl audit.

use std::time::Duration;

use async_nats::jetstream::stream;
use outbox_core::config::RetentionConfig;
use outbox_core::db::write_source;
use outbox_core::internal::Retention;
use serde_json::json;
use sqlx::{ConnectOptions, PgPool};
use test_support::outboxctl::{Ctl, kinds, published_outbox};
use test_support::rows::{insert_events, run};
use test_support::sql::run_with;
use test_support::things::{TestOutbox, drain};
use test_support::{Nats, Proxy, assert_contains, await_eq, await_row};
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

#[tokio::test]
async fn an_audit_of_a_consumer_fails_without_the_database_of_its_producer() {
    let producer = TestOutbox::new().await;
    let producer_url = Ctl::of(&producer).await.url();
    let stream = &producer.name.name;
    for has_own_stream in [false, true] {
        let consumer = TestOutbox::new().await;
        if has_own_stream {
            write_source(&consumer.db, &consumer.name).await.unwrap();
        }
        run_with(
            &consumer.db,
            "INSERT INTO inbox_subscriptions (consumer, stream) VALUES ('email', $1)",
            stream,
        )
        .await;
        let ctl = Ctl::new(&consumer.db, Nats::shared().await.unwrap().url());

        let text = ctl.run(&["audit"]).await;
        assert_eq!(text.code, 1, "{text:?}");
        assert_contains(&text.out, &["Nothing was compared. Set PEER_DATABASE_URL"]);
        let output = ctl.run(&["audit", "--json"]).await;
        assert_eq!(output.code, 1, "{output:?}");
        assert_eq!(output.json()["missing_producers"], json!([stream]));

        let audit = ctl.with_peer(&producer_url).json(&["audit"]).await;
        assert_eq!(audit["missing_producers"], json!([]));
    }
}

#[tokio::test]
async fn rows_without_a_value_in_the_unique_column_are_no_double_effect() {
    let outbox = TestOutbox::new().await;
    let schema = "
        CREATE TABLE things (id serial, label text, version bigint DEFAULT 0,
                             created_at timestamptz, updated_at timestamptz);
        INSERT INTO things (label) VALUES (NULL), (NULL), ('twice'), ('twice');
        CREATE FUNCTION outboxctl_aggregates()
        RETURNS TABLE (table_name text, aggregate_type text, each_event_once boolean, unique_column text)
        LANGUAGE sql AS $$ VALUES ('things', 'thing', false, 'label') $$";
    run(&outbox.db, schema).await;
    outbox.stream().ensure().await.unwrap();

    let output = Ctl::of(&outbox).await.run(&["audit", "--json"]).await;

    let findings = &output.json()["findings"];
    assert_eq!(findings.as_array().unwrap().len(), 1, "{findings}");
    assert_eq!(findings[0]["id"], "twice");
}

#[tokio::test]
async fn an_outbox_in_another_schema_of_the_same_database_is_audited() {
    let (first, ctl) = published_outbox(1).await;
    run(&first.db, "CREATE SCHEMA billing").await;
    let url = format!("{}&options[search_path]=billing", ctl.url());
    let mut second = TestOutbox::new().await;
    second.db = PgPool::connect(&url).await.unwrap();
    outbox_core::migrate(&second.db).await.unwrap();
    write_source(&second.db, &second.name).await.unwrap();
    second.insert(Uuid::now_v7(), 1..=3, "Billed").await;
    drain(&second.relay()).await;
    let stream = second.jetstream.get_stream(&second.name.name).await;
    stream.unwrap().delete_message(2).await.unwrap();

    let ctl = ctl.with_setting("DATABASE_URL_BILLING", &url);

    assert_eq!(likely_causes(&ctl, "event_without_publication").await, "[]");

    // Two search paths can begin with the same schema, and still lead to different tables.
    run(&first.db, "CREATE SCHEMA extensions").await;
    let url = ctl.url();
    let behind_extensions = |schema| format!("{url}&options[search_path]=extensions,{schema}");
    let ctl = ctl
        .with_setting("DATABASE_URL", &behind_extensions("public"))
        .with_setting("DATABASE_URL_BILLING", &behind_extensions("billing"));
    assert_eq!(likely_causes(&ctl, "event_without_publication").await, "[]");
}

#[tokio::test]
async fn the_events_of_another_outbox_in_the_same_stream_are_no_findings() {
    let shop = TestOutbox::without_stream(Nats::shared().await.unwrap()).await;
    let mut billing = TestOutbox::without_stream(Nats::shared().await.unwrap()).await;
    billing.name.name = shop.name.name.clone();
    billing.name.source = "/billing".into();
    let config = stream::Config {
        name: shop.name.name.clone(),
        subjects: vec![shop.name.subjects(), billing.name.subjects()],
        ..Default::default()
    };
    shop.jetstream.create_stream(config).await.unwrap();
    for outbox in [&shop, &billing] {
        outbox.append(Uuid::now_v7(), 1).await;
        drain(&outbox.relay()).await;
    }
    let in_stream = format!("{}: events in the stream", shop.name.name);
    let billing_url = Ctl::of(&billing).await.url();

    let alone = Ctl::of(&shop).await.json(&["audit"]).await;
    assert_eq!(alone["checked"][&in_stream], 1);
    let both = Ctl::of(&shop).await.with_peer(&billing_url);
    assert_eq!(both.json(&["audit"]).await["checked"][&in_stream], 2);

    // Under the shop's own subjects, an event with another source may just as well be forged.
    billing.name.subject_prefix = shop.name.subject_prefix.clone();
    billing.append(Uuid::now_v7(), 1).await;
    drain(&billing.relay()).await;
    both.json(&["audit"]).await;
    let causes = likely_causes(&Ctl::of(&shop).await, "publication_without_event").await;
    assert!(causes.contains("another outbox"), "{causes}");
}

#[tokio::test]
async fn a_database_that_does_not_respond_is_named_with_the_time_limit() {
    let (_outbox, ctl) = published_outbox(0).await;
    let (url, proxy) = Proxy::of(&ctl.url()).await.unwrap();
    proxy.hold(true);

    let output = ctl.with_peer(&url).run(&["audit"]).await;

    let server = format!("at 127.0.0.1:{}", proxy.port());
    for part in ["PEER_DATABASE_URL", &server, "no response within 5s"] {
        assert!(output.err.contains(part), "{output:?}");
    }
}

/// Runs the retention of a service that keeps its events for a day.
async fn retain_one_day(outbox: &TestOutbox) {
    let mut config = RetentionConfig::default();
    config.outbox = Duration::from_hours(24);
    let retention = Retention::new(outbox.db.clone(), &config);
    assert!(retention.run_once().await.unwrap() > 0);
}

/// Asserts that the audit has findings of only this kind, and returns their likely causes as text.
async fn likely_causes(ctl: &Ctl, kind: &str) -> String {
    let output = ctl
        .run(&["audit", "--json", "--audit-recheck-delay=1ms"])
        .await;
    let audit = output.json();
    assert_eq!(Vec::from_iter(kinds(&audit).keys()), [kind], "{audit}");
    assert_eq!(output.code, 1, "{output:?}");
    audit["likely_causes"].to_string()
}

#[tokio::test]
async fn a_shorter_outbox_retention_is_named_as_the_cause_of_rows_without_events() {
    let outbox = TestOutbox::new().await;
    let ctl = Ctl::of(&outbox).await;
    let mut db = outbox.db.acquire().await.unwrap();
    let published = "now() - interval '3 days', 1";
    insert_events(
        &mut db,
        1,
        "3 days",
        "published_at, stream_sequence",
        published,
    )
    .await;
    let schema = "
        CREATE TABLE things AS
        SELECT aggregate_id AS id, aggregate_sequence AS version, created_at, created_at AS updated_at FROM outbox_events;
        CREATE FUNCTION outboxctl_aggregates()
        RETURNS TABLE (table_name text, aggregate_type text, each_event_once boolean, unique_column text)
        LANGUAGE sql AS $$ VALUES ('things', 'thing', false, NULL) $$";
    run(&outbox.db, schema).await;
    retain_one_day(&outbox).await;

    let causes = likely_causes(&ctl, "row_without_event").await;
    assert!(causes.contains("OUTBOX_RETENTION of 14d"), "{causes}");
    let text = ctl.run(&["audit", "--audit-recheck-delay=1ms"]).await;
    assert!(text.out.contains("OUTBOX_RETENTION"), "{text:?}");

    let audit = ctl
        .with_setting("OUTBOX_RETENTION", "1d")
        .json(&["audit"])
        .await;
    assert_eq!(audit["likely_causes"], json!([]));
}

#[tokio::test]
async fn an_audit_keeps_only_the_first_findings_of_each_kind_and_still_names_their_cause() {
    let outbox = TestOutbox::new().await;
    let ctl = Ctl::of(&outbox).await;
    let deleted_by_retention = "
        CREATE TABLE things AS SELECT generate_series(1, 12000) AS id, 1 AS version, at AS created_at, at AS updated_at
        FROM (SELECT now() - interval '3 days' AS at) old;
        UPDATE outbox_retention_watermark SET stream_sequence = 12000;
        CREATE FUNCTION outboxctl_aggregates()
        RETURNS TABLE (table_name text, aggregate_type text, each_event_once boolean, unique_column text)
        LANGUAGE sql AS $$ VALUES ('things', 'thing', false, NULL) $$";
    run(&ctl.db, deleted_by_retention).await;

    let output = ctl.run(&["audit", "--audit-recheck-delay=1ms"]).await;

    assert_eq!(output.code, 1, "{output:?}");
    let parts = ["at least 10000 findings", "OUTBOX_RETENTION"];
    assert_contains(&output.out, &parts);
}

#[tokio::test]
async fn an_event_that_is_younger_than_the_audit_is_no_finding() {
    let (outbox, ctl) = published_outbox(1).await;
    let mut lock = ctl.db.begin().await.unwrap();
    run(&mut *lock, "LOCK TABLE outbox_retention_watermark").await;
    let append_meanwhile = async {
        let waits = "SELECT FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'";
        await_row(&ctl.db, waits).await;
        outbox.append(Uuid::now_v7(), 1).await;
        lock.rollback().await.unwrap();
    };
    let audit = ["audit", "--audit-recheck-delay=1ms"];

    let (during, ()) = tokio::join!(ctl.run(&audit), append_meanwhile);

    assert_eq!(during.code, 0, "{during:?}");
    let next = ctl.run(&audit).await;
    next.assert_out(1, "event without publication");
}

#[tokio::test]
async fn a_shorter_outbox_retention_is_named_only_for_messages_that_are_older_than_the_outbox() {
    let (outbox, ctl) = published_outbox(1).await;
    let backdate = "
        UPDATE outbox_deliveries SET published_at = now() - CASE aggregate_sequence WHEN 1 THEN interval '3 days'
                                                                                    ELSE interval '1 hour' END";
    run(&outbox.db, backdate).await;
    retain_one_day(&outbox).await;
    // The id of the deleted event says that it is newer than the remaining events, as in a real loss.
    assert_eq!(likely_causes(&ctl, "publication_without_event").await, "[]");

    run(
        &outbox.db,
        "UPDATE outbox_deliveries SET published_at = now()",
    )
    .await;
    let causes = likely_causes(&ctl, "publication_without_event").await;
    assert!(causes.contains("OUTBOX_RETENTION of 14d"), "{causes}");
}

#[tokio::test]
async fn a_shorter_inbox_retention_is_named_only_for_events_that_the_inbox_has_passed() {
    let (outbox, ctl) = published_outbox(1).await;
    let subscribe = "INSERT INTO inbox_subscriptions (consumer, stream) VALUES ('email', $1)";
    let subscribe = sqlx::query(subscribe).bind(&outbox.name.name);
    subscribe.execute(&outbox.db).await.unwrap();
    assert_eq!(
        likely_causes(&ctl, "publication_without_effect").await,
        "[]"
    );

    // This row is all that retention leaves of three processed events.
    let passed = "
        INSERT INTO inbox_sequences (consumer, source, aggregate_type, aggregate_id, last_sequence)
        SELECT 'email', $1, aggregate_type, aggregate_id, 3 FROM outbox_events LIMIT 1";
    let passed = sqlx::query(passed).bind(&outbox.name.source);
    passed.execute(&outbox.db).await.unwrap();
    let causes = likely_causes(&ctl, "publication_without_effect").await;
    assert!(causes.contains("INBOX_RETENTION"), "{causes}");
}

#[tokio::test]
async fn retention_is_not_blamed_for_events_that_are_applied_while_the_audit_runs() {
    const APPLY: &str = "
        WITH event AS (SELECT * FROM outbox_events WHERE aggregate_id = $2 AND aggregate_sequence = $3),
             record AS (INSERT INTO processed_events (consumer, event_id) SELECT 'email', event_id FROM event)
        INSERT INTO inbox_sequences (consumer, source, aggregate_type, aggregate_id, last_sequence)
        SELECT 'email', $1, aggregate_type, aggregate_id, aggregate_sequence FROM event
        ON CONFLICT (aggregate_id, aggregate_type, source, consumer) DO UPDATE SET last_sequence = $3";
    // The events of this first aggregate never take effect.
    let (outbox, ctl) = published_outbox(1).await;
    let subscribe = "INSERT INTO inbox_subscriptions (consumer, stream) VALUES ('email', $1)";
    let subscribe = sqlx::query(subscribe).bind(&outbox.name.name);
    subscribe.execute(&outbox.db).await.unwrap();
    let (busy, backlog) = (Uuid::now_v7(), 1..=500);
    outbox.insert(busy, backlog.clone(), "ThingHappened").await;
    drain(&outbox.relay()).await;

    let work_off_the_backlog = async {
        for sequence in backlog {
            let apply = sqlx::query(APPLY)
                .bind(&outbox.name.source)
                .bind(busy.to_string())
                .bind(sequence);
            assert_eq!(apply.execute(&outbox.db).await.unwrap().rows_affected(), 1);
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        std::future::pending().await
    };
    let causes = tokio::select! {
        causes = likely_causes(&ctl, "publication_without_effect") => causes,
        never = work_off_the_backlog => never,
    };

    assert_eq!(causes, "[]");
}

#[tokio::test]
#[ignore = "long drill"]
async fn an_audit_ends_in_time_on_a_large_stream_or_a_silent_broker() {
    const EVENTS: i64 = 50_000;
    let nats = Nats::start().await.unwrap();
    let outbox = TestOutbox::on(&nats).await;
    let other = TestOutbox::on(&nats).await;
    for outbox in [&outbox, &other] {
        write_source(&outbox.db, &outbox.name).await.unwrap();
    }
    let mut db = outbox.db.acquire().await.unwrap().detach();
    insert_events(&mut db, EVENTS, "1 minute", "next_attempt_at", "now()").await;
    drain(&outbox.relay_with(|config| config.batch = 5000)).await;
    let ctl = Ctl::new(&outbox.db, nats.url())
        .with_peer(other.db.connect_options().to_url_lossy().as_str());

    let stop = CancellationToken::new();
    let relay = tokio::spawn(outbox.quick_relay().run(stop.clone()));
    let writer = async {
        while !stop.is_cancelled() {
            outbox.append(Uuid::now_v7(), 1).await;
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    let run_audit = async {
        let audit = ctl.json(&["audit"]).await;
        stop.cancel();
        audit
    };
    let (audit, ()) = futures::join!(run_audit, writer);
    relay.await.unwrap();
    let checked = |what: &str| audit["checked"][what].as_i64().unwrap();
    let in_stream = format!("{}: events in the stream", outbox.name.name);
    assert!(
        checked("things: events") > EVENTS && checked(&in_stream) > EVENTS,
        "{audit}"
    );

    let freeze = async {
        let stream = outbox.broker_stream().await;
        let has_reader = async || stream.get_info().await.unwrap().state.consumer_count > 0;
        await_eq("it reads the stream", true, has_reader).await;
        nats.freeze().await.unwrap();
    };
    let (audit, ()) = futures::join!(ctl.run(&["audit"]), freeze);
    nats.thaw().await.unwrap();
    assert_eq!(
        (audit.code, audit.out.as_str(), audit.err.lines().count()),
        (1, "", 1),
        "{audit:?}"
    );
}
