//! The CLI and the web UI name each subscription, and show what is stored.

use async_nats::jetstream::consumer::pull;
use serde_json::json;
use test_support::browser::Browser;
use test_support::outboxctl::{Ctl, published_outbox, run_at_a_terminal};
use test_support::rows::run;
use test_support::sql::run_with;
use test_support::things::{TestOutbox, drain, messages};
use test_support::ui_server::{TOKEN, UiServer, WITH_CHANGES};
use test_support::{assert_contains, await_rows};
use uuid::Uuid;

use crate::support::load_page;

/// Of one aggregate, `email` and `ledger` have applied event 1, and have event 2 as a dead letter.
/// `email` has parked event 3.
async fn two_subscriptions() -> (TestOutbox, Ctl, String) {
    let (outbox, ctl) = published_outbox(1).await;
    let stream = &outbox.name.name;
    let messages = messages(&outbox.jetstream, stream).await;
    let insert = "
        WITH events AS (
            SELECT $1 AS consumer, event_id, source, aggregate_type, aggregate_id, aggregate_sequence, event_type
            FROM outbox_events, outbox_source
        ), subscribed AS (
            INSERT INTO inbox_subscriptions (consumer, stream, handlers) SELECT $1, stream, '{ThingHappened v1}' FROM outbox_source
        ), processed AS (
            INSERT INTO processed_events (consumer, event_id) SELECT $1, event_id FROM events WHERE aggregate_sequence = 1
        ), dead AS (
            INSERT INTO dead_letters
            SELECT gen_random_uuid(), *, NULL, 2, 'things', $2, '{}', $1 || ' is down' FROM events WHERE aggregate_sequence = 2
        )
        INSERT INTO parked_events (
            consumer, event_id, source, aggregate_type, aggregate_id, aggregate_sequence, event_type,
            stream_sequence, subject, headers, payload, reason, attempts, next_attempt_at
        )
        SELECT *, 3, 'things', $3, '{}', 'gap', 0, now() - interval '1 minute'
        FROM events WHERE aggregate_sequence = 3 AND $1 = 'email'";
    for name in ["email", "ledger"] {
        let config = pull::Config {
            durable_name: Some(name.into()),
            ..Default::default()
        };
        outbox
            .jetstream
            .create_consumer_on_stream(config, stream)
            .await
            .unwrap();
        sqlx::query(insert)
            .bind(name)
            .bind(json!(messages[1].headers))
            .bind(json!(messages[2].headers))
            .execute(&outbox.db)
            .await
            .unwrap();
    }
    (outbox, ctl, messages[0].headers["ce-subject"].clone())
}

#[tokio::test]
async fn each_subscription_is_named_filtered_and_retried_separately() {
    let (outbox, ctl, key) = two_subscriptions().await;
    let ui = UiServer::start(&ctl, &WITH_CHANGES).await;
    let status = ctl.run(&["status"]).await.out;
    assert_eq!(
        status
            .lines()
            .filter(|line| line.starts_with("ledger  ") && line.contains(&outbox.name.name))
            .count(),
        1
    );
    assert_contains(
        &status,
        &["1 dead letter in email", "1 dead letter in ledger"],
    );
    assert_contains(
        &ctl.run(&["show", &key]).await.out,
        &["subscription email", "subscription ledger"],
    );
    assert_contains(
        &load_page(&ui, &format!("/timeline?of={key}")).await,
        &[
            "email, inbox</b><span>applied",
            "ledger, inbox</b><span>applied",
            "email, inbox</b><span>parked",
        ],
    );
    let flow = load_page(&ui, "/flow").await;
    assert_contains(
        &flow,
        &[
            "/dead-letters?service=things&amp;subscription=ledger\">1 dead letter in",
            "email\">1 parked",
            "ledger\"><b>1</b> dead letter</a></p><p>3 behind</p>",
        ],
    );
    assert_eq!(flow.matches(">1 parked").count(), 1);

    for (queue, name, value, count) in [
        ("dead-letters", "subscription", "email", 1),
        ("dead-letters", "error", "LEDGER", 1),
        ("dead-letters", "aggregate", &key, 2),
        ("dead-letters", "type", "Other", 0),
        ("parked", "subscription", "ledger", 0),
        ("parked", "error", "gap", 1),
        ("parked", "since", "1h", 1),
        ("parked", "since", "1ms", 0),
    ] {
        let rows = ctl
            .json(&[queue, "list", &format!("--{name}={value}")])
            .await
            .as_array()
            .unwrap()
            .len();
        let links = load_page(&ui, &format!("/{queue}?{name}={value}"))
            .await
            .matches(&format!("href=\"/{queue}/"))
            .count();
        assert_eq!((rows, links), (count, count), "{queue} {name} {value}");
    }

    for filter in ["since=soon", "of=7"] {
        let preview = format!("/change?service=things&repair=retry&{filter}");
        let page = load_page(&ui, &preview).await;
        assert!(
            page.contains("invalid") && !page.contains("Retry 1"),
            "{page}"
        );
    }
    let page = load_page(&ui, "/dead-letters?since=30M").await;
    assert!(page.contains("write 30m for minutes"), "{page}");
    let job = ui
        .preview("service=things&repair=retry&subscription=ledger")
        .await;
    UiServer::status(ui.confirm(&job, "eve").bearer_auth(TOKEN)).await;
    ui.await_text(&job, "Retried 1 of 1").await;
    let remaining = ctl.json(&["dead-letters", "list"]).await;
    assert_eq!(remaining.as_array().unwrap().len(), 1);
    let (_, retried) = ctl
        .dry_run_then_apply(&["parked", "retry", "--subscription", "ledger"])
        .await;
    assert_eq!(
        retried["result"]["resolved"][0]["reason"],
        "retry: ledger is down"
    );
    assert_eq!(ctl.last_action().await.2, 1);
}

#[tokio::test]
async fn status_mentions_events_that_were_just_parked() {
    let (outbox, ctl, _) = two_subscriptions().await;
    run(
        &outbox.db,
        "UPDATE parked_events SET next_attempt_at = 'infinity'; DELETE FROM dead_letters",
    )
    .await;
    for name in ["email", "ledger"] {
        outbox
            .jetstream
            .delete_consumer_from_stream(name, &outbox.name.name)
            .await
            .unwrap();
    }
    run(&outbox.db, "DELETE FROM inbox_subscriptions").await;
    assert_contains(
        &ctl.run(&["status"]).await.out,
        &["no action needed yet: 1 event parked"],
    );
}

#[tokio::test]
async fn payloads_are_shown_as_stored() {
    let outbox = TestOutbox::new().await;
    let ctl = Ctl::of(&outbox).await;
    let ui = UiServer::start(&ctl, &[]).await;
    let stored = r#"{"z": 123456789012345678901234567890.10, "aa": "two  spaces"}"#;
    run_with(
        &outbox.db,
        "SELECT outbox_append('thing', 'k'::text, 1, 'Big', $1::jsonb)",
        stored,
    )
    .await;
    drain(&outbox.relay()).await;
    assert_contains(&ctl.run(&["show", "k"]).await.out, &[stored]);
    assert_contains(&ctl.run(&["show", "k", "--json"]).await.out, &[stored]);
    assert_contains(
        &load_page(&ui, "/timeline?of=k")
            .await
            .replace("&quot;", "\""),
        &[stored],
    );

    let id = Uuid::nil().to_string();
    let odd = "\n{\"b\":1e2,\t\"a\": 1, \"a\": \"ö\"} ";
    let long = "x".repeat(30_000);
    for (payload, in_cli, in_ui, field, in_json) in [
        (odd.as_bytes(), odd, odd, "payload", odd),
        (
            b"\xff\x1b\xe2\x80\xae",
            r"\xff\u{1b}\u{202e}",
            r"\xff\u{1b}\u{202e}",
            "payload_base64",
            "/xvigK4=",
        ),
        (
            long.as_bytes(),
            &long,
            "x… (truncated: the CLI shows all 30000 bytes)",
            "payload",
            &long,
        ),
    ] {
        let insert =
            "INSERT INTO dead_letters (dead_letter_id, consumer, subject, headers, payload, reason)
                      VALUES ($1::uuid, 'email', 'x', '{}', $2, 'malformed')";
        sqlx::query(insert)
            .bind(&id)
            .bind(payload)
            .execute(&outbox.db)
            .await
            .unwrap();
        assert_contains(
            &ctl.run(&["dead-letters", "show", &id]).await.out,
            &[in_cli],
        );
        assert_eq!(
            ctl.json(&["dead-letters", "show", &id]).await[0][1][field],
            in_json
        );
        assert_contains(
            &load_page(&ui, &format!("/dead-letters/{id}"))
                .await
                .replace("&quot;", "\""),
            &[in_ui],
        );
        run(&outbox.db, "DELETE FROM dead_letters").await;
    }
}

#[tokio::test]
#[ignore = "needs Chromium"]
async fn a_problem_leads_to_its_list_and_a_bulk_retry_on_any_screen() {
    let browser = Browser::start().await;
    let (_outbox, ctl, key) = two_subscriptions().await;
    let ui = UiServer::start(&ctl, &WITH_CHANGES).await;
    let parked = ctl.json(&["parked", "list"]).await[0]["event_id"]
        .as_str()
        .unwrap()
        .to_owned();
    browser.open(ui.login_url()).await;
    for (width, subscription) in [(1280, "ledger"), (360, "email")] {
        browser.emulate(width, "light").await;
        for path in [
            "dead-letters",
            &format!("parked/{parked}"),
            &format!("timeline?of={key}"),
            "flow",
        ] {
            browser.open(ui.url(&format!("/{path}"))).await;
            assert!(
                !browser.is_too_wide().await,
                "{path} is wider than {width} pixels"
            );
            browser
                .save_screenshot(&format!("subscriptions-{}-{width}", &path[..4]))
                .await;
        }
        // After ten seconds, the idle consumers become problems too. A live update would then move
        // another link to the place that the browser is about to click.
        browser.run_script("changes?.close()").await;
        for target in [
            &format!("1 dead letter in {subscription}"),
            "Retry all",
            "Retry 1",
        ] {
            browser.click(target).await;
        }
        browser.shows("Done").await;
    }
    assert_eq!(ctl.json(&["dead-letters", "list"]).await, json!([]));
    browser.close().await;
}

#[tokio::test]
async fn status_shows_an_unfinished_rebuild_and_an_overdue_timeout() {
    let (outbox, ctl, _) = two_subscriptions().await;
    assert_contains(
        &ctl.run(&["rebuild", "ledger", "--yes"]).await.err,
        &["is not a projection"],
    );
    let setup = "
        CREATE TABLE totals AS SELECT 1;
        UPDATE inbox_subscriptions SET projection_tables = '{totals}', has_external_calls = true WHERE consumer = 'ledger';
        INSERT INTO inbox_timeouts VALUES ('Expired', 'key', gen_random_uuid(), now() - interval '1 minute', '{}', '')";
    test_support::things::run(&outbox.db, setup).await;
    assert_contains(
        &ctl.run(&["rebuild", "ledger"]).await.out,
        &["would empty totals", "3 events", "calls another system"],
    );
    ctl.dry_run_then_apply(&["rebuild", "ledger"]).await;
    let expected = [
        "ledger is incomplete",
        "1 timeout of type Expired overdue",
        "1 dead letter in email",
    ];
    assert_contains(&ctl.run(&["status"]).await.out, &expected);
}

#[tokio::test]
async fn a_rebuild_includes_every_subscription_that_fills_one_of_its_tables() {
    let (outbox, ctl, _) = two_subscriptions().await;
    let separate = "
        CREATE TABLE ledger AS SELECT 1;
        CREATE TABLE email AS SELECT 1;
        UPDATE inbox_subscriptions SET projection_tables = ARRAY[consumer]";
    run(&outbox.db, separate).await;
    let out = ctl.run(&["rebuild", "ledger"]).await.out;
    assert!(
        out.contains("would empty ledger") && !out.contains("email"),
        "{out}"
    );

    // `search` shares a table only with `email`. The stream lacks its event 4.
    let shared = "
        UPDATE inbox_subscriptions SET projection_tables = '{email, public.ledger}' WHERE consumer = 'email';
        INSERT INTO inbox_subscriptions (consumer, stream, projection_tables) SELECT 'search', stream, '{email}' FROM outbox_source;
        INSERT INTO inbox_sequences SELECT DISTINCT 'search', '/things', aggregate_type, aggregate_id, 4 FROM outbox_events";
    run(&outbox.db, shared).await;
    let refused = ctl.run(&["rebuild", "ledger", "--yes"]).await;
    assert_contains(&refused.err, &["lacks event 4", "search cannot fill"]);
    await_rows(&outbox.db, "SELECT count(*) FROM ledger", &["1"]).await;

    run(&outbox.db, "UPDATE inbox_sequences SET last_sequence = 3").await;
    let (_, applied) = ctl.dry_run_then_apply(&["rebuild", "ledger"]).await;
    assert_eq!(applied["result"]["shared_with"], json!(["email", "search"]));
    let rebuilds = "SELECT consumer FROM inbox_rebuilds ORDER BY 1";
    await_rows(&outbox.db, rebuilds, &["email", "ledger", "search"]).await;
    let left = "SELECT count(*) FROM (TABLE ledger UNION TABLE email UNION SELECT 1 FROM processed_events) rows";
    await_rows(&outbox.db, left, &["0"]).await;
}

#[tokio::test]
async fn a_rebuild_refuses_a_deletion_that_cascades_to_another_table() {
    let (outbox, ctl, _) = two_subscriptions().await;
    let tables = "
        CREATE TABLE accounts (id int PRIMARY KEY);
        CREATE TABLE notes (account int REFERENCES accounts ON DELETE CASCADE);
        UPDATE inbox_subscriptions SET projection_tables = '{accounts}' WHERE consumer = 'ledger'";
    run(&outbox.db, tables).await;
    let refused = ctl.run(&["rebuild", "ledger", "--yes"]).await;
    assert_contains(&refused.err, &["delete rows of notes"]);

    let both = "UPDATE inbox_subscriptions SET projection_tables = '{accounts, notes}' WHERE consumer = 'ledger'";
    run(&outbox.db, both).await;
    ctl.json(&["rebuild", "ledger", "--yes"]).await;
}

#[tokio::test]
async fn a_rebuild_follows_partitions_and_empties_a_parent_together_with_its_children() {
    let (outbox, ctl, _) = two_subscriptions().await;
    let tables = "
        CREATE TABLE totals (id int PRIMARY KEY) PARTITION BY LIST (id);
        CREATE TABLE totals_1 PARTITION OF totals FOR VALUES IN (1);
        CREATE TABLE lines (total int REFERENCES totals ON DELETE RESTRICT);
        INSERT INTO totals VALUES (1);
        INSERT INTO lines VALUES (1);
        UPDATE inbox_subscriptions SET projection_tables = '{totals}' WHERE consumer = 'ledger';
        UPDATE inbox_subscriptions SET projection_tables = '{lines, totals_1}' WHERE consumer = 'email'";
    run(&outbox.db, tables).await;

    let applied = ctl.json(&["rebuild", "ledger", "--yes"]).await;
    assert_eq!(applied["result"]["shared_with"], json!(["email"]));
    await_rows(&outbox.db, "TABLE totals UNION TABLE lines", &[]).await;
}

#[tokio::test]
async fn a_rebuild_leaves_no_row_that_a_trigger_has_written() {
    for trigger in [
        "TRIGGER keep_sum AFTER DELETE ON entries",
        "CONSTRAINT TRIGGER keep_sum AFTER DELETE ON entries INITIALLY DEFERRED",
    ] {
        let (outbox, ctl, _) = two_subscriptions().await;
        let tables = format!(
            "CREATE TABLE entries AS SELECT 120 AS amount;
             CREATE TABLE balances AS TABLE entries;
             CREATE FUNCTION keep_sum() RETURNS trigger LANGUAGE plpgsql AS
                 'BEGIN INSERT INTO balances VALUES (-OLD.amount); RETURN NULL; END';
             CREATE {trigger} FOR EACH ROW EXECUTE FUNCTION keep_sum();
             UPDATE inbox_subscriptions SET projection_tables = '{{entries, balances}}' WHERE consumer = 'ledger'"
        );
        run(&outbox.db, &tables).await;
        ctl.json(&["rebuild", "ledger", "--yes"]).await;
        await_rows(&outbox.db, "TABLE entries UNION TABLE balances", &[]).await;

        let endless = "INSERT INTO entries VALUES (1);
                       CREATE TRIGGER endless AFTER DELETE ON balances FOR EACH ROW EXECUTE FUNCTION keep_sum()";
        run(&outbox.db, endless).await;
        let refused = ctl.run(&["rebuild", "ledger", "--yes"]).await;
        assert_contains(&refused.err, &["a trigger keeps rows"]);
        await_rows(&outbox.db, "TABLE entries", &["1"]).await;
    }
}

#[tokio::test]
async fn a_retry_shows_its_progress() {
    let (_outbox, ctl, _) = two_subscriptions().await;

    let shown = run_at_a_terminal(&ctl, &["dead-letters", "retry", "--all", "--yes"]).await;

    assert_contains(&shown, &["\rworked through 1 of 2\rworked through 2 of 2"]);
}
