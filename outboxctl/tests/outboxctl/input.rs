//! Input as people type it, and output as they paste it.

use std::path::Path;

use serde_json::json;
use test_support::outboxctl::{Ctl, capture, fail, published_outbox};
use test_support::sql::run_with;
use test_support::things::{drain, run};
use uuid::Uuid;

async fn listed(ctl: &Ctl, arguments: &[&str]) -> usize {
    ctl.json(arguments).await.as_array().unwrap().len()
}

/// Gives the aggregate a parked event, a dead letter and a timeout.
async fn add_unfinished_work(ctl: &Ctl, key: Uuid) {
    let insert = format!(
        "INSERT INTO parked_events (consumer, event_id, source, aggregate_type, aggregate_id, aggregate_sequence, event_type,
                                    subject, headers, payload, reason)
         VALUES ('ledger', gen_random_uuid(), '/things', 'thing', '{key}', 2, 'Made', 'x', '{{}}', '', 'gap');
         INSERT INTO dead_letters (dead_letter_id, consumer, aggregate_type, aggregate_id, subject, headers, payload, reason)
         VALUES (gen_random_uuid(), 'ledger', 'thing', '{key}', 'x', '{{}}', '', 'bad');
         INSERT INTO inbox_timeouts
         VALUES ('Expired', '{key}', gen_random_uuid(), now() + '1 day', '{{\"ce-aggregatetype\": \"thing\"}}', '')"
    );
    run(&ctl.db, &insert).await;
}

#[tokio::test]
async fn a_key_is_found_in_upper_case_and_by_the_digits_that_the_web_ui_shows() {
    let (outbox, ctl) = published_outbox(1).await;
    let key = Uuid::from_u128(0xabc_dead_beef);
    let event = outbox.append(key, 1).await;
    add_unfinished_work(&ctl, key).await;
    let upper = key.to_string().to_uppercase();

    let pasted = format!(" {key}\r");
    for name in [
        &upper,
        &format!("thing/{upper}"),
        &pasted,
        "…deadbeef",
        "deadbeef",
    ] {
        for list in ["list", "parked list", "dead-letters list", "timeouts list"] {
            let mut arguments = Vec::from_iter(list.split(' '));
            arguments.extend(["--aggregate", name]);
            assert_eq!(listed(&ctl, &arguments).await, 1, "{arguments:?}");
        }
    }
    for name in [&upper, &pasted, "…deadbeef", &event.to_string()[28..]] {
        let shown = &ctl.json(&["show", name]).await["databases"][0];
        assert_eq!(shown["outbox"][0]["event_id"], json!(event), "{name}");
    }

    let twin = Uuid::from_u128(0x123_dead_beef);
    outbox.append(twin, 1).await;
    let output = ctl.run(&["show", "…deadbeef"]).await;
    output.assert_err(1, &format!("{twin}, {key}"));
}

#[tokio::test]
async fn each_list_says_how_to_find_another_kind_of_id() {
    let (outbox, ctl) = published_outbox(0).await;
    let key = Uuid::now_v7();
    let event = outbox.append(key, 1).await;
    add_unfinished_work(&ctl, key).await;

    for list in ["list", "parked list", "dead-letters list", "timeouts list"] {
        for (wrong, advice) in [
            (key.to_string(), "write --aggregate before it".to_owned()),
            (format!("thing/{key}"), "with --aggregate".to_owned()),
            (
                format!("--aggregate={event}"),
                format!("outboxctl show {event}"),
            ),
        ] {
            let output = ctl
                .run(&Vec::from_iter(list.split(' ').chain([&*wrong])))
                .await;
            let printed = format!("{}{}", output.out, output.err).replace('\n', " ");
            assert!(printed.contains(&advice), "{list} {wrong}: {printed}");
        }
    }
}

#[tokio::test]
async fn a_name_that_exists_as_typed_finds_only_its_own_aggregate() {
    let (_outbox, ctl) = published_outbox(0).await;
    let lower = Uuid::from_u128(0xdead_beef).to_string();
    let upper = lower.to_uppercase();
    let aggregates = [
        ("a", &*lower),
        ("a", &upper),
        ("a", "deadbeef"),
        ("a", "b/c"),
        ("a", "z "),
        ("x/y", "z"),
    ];
    for (kind, key) in aggregates {
        let append = format!("SELECT outbox_append('{kind}', '{key}'::text, 1, 'Made', '{{}}')");
        run(&ctl.db, &append).await;
    }
    for (kind, key) in aggregates {
        for name in [key, &format!("{kind}/{key}")] {
            let events = ctl.json(&["list", "--aggregate", name]).await;
            assert_eq!(events.as_array().unwrap().len(), 1, "{name}");
            assert_eq!(events[0]["aggregate_id"], key);
        }
    }
}

#[tokio::test]
async fn erase_takes_a_key_in_upper_case_and_fails_for_an_unknown_one() {
    let (outbox, ctl) = published_outbox(0).await;
    let key = Uuid::from_u128(0xabc);
    outbox.append(key, 1).await;
    drain(&outbox.relay()).await;
    let upper = key.to_string().to_uppercase();

    for (kind, key) in [("things", &*upper), ("thing", "42")] {
        let output = ctl.run(&["erase", kind, key, "--yes"]).await;
        output.assert_out(1, "no database knows");
    }
    for events in [1, 0] {
        let erased = ctl.json(&["erase", "thing", &upper, "--yes"]).await;
        assert_eq!(erased["result"]["outbox_events"], events);
    }
}

#[tokio::test]
async fn a_repair_of_a_mistyped_aggregate_fails_and_records_nothing() {
    let (outbox, ctl) = published_outbox(0).await;
    let key = Uuid::now_v7();
    let event = outbox.append(key, 1).await;
    // Release 0.8.0 has recorded such replays.
    let replayed = r#"INSERT INTO operator_actions (action_id, operator, command, details)
                      VALUES (gen_random_uuid(), 'bob', 'replay', '{"request": {"aggregate": "typo"}}')"#;
    run(&ctl.db, replayed).await;

    for repair in [
        "replay",
        "requeue",
        "parked retry",
        "parked discard",
        "dead-letters retry",
        "dead-letters discard",
        "timeouts cancel",
    ] {
        for (name, code) in [("typo", 1), (&event.to_string(), 1), (&key.to_string(), 0)] {
            let arguments = repair.split(' ').chain(["--aggregate", name, "--yes"]);
            let output = ctl.run(&Vec::from_iter(arguments)).await;
            assert_eq!(output.code, code, "{repair} {name}: {output:?}");
        }
    }
    let erase = ctl.run(&["erase", "thing", "typo", "--yes"]).await;
    assert!(
        erase.code == 1 && !erase.out.contains("erased"),
        "{erase:?}"
    );
    let consumed = "INSERT INTO inbox_sequences (consumer, source, aggregate_type, aggregate_id, last_sequence)
                    VALUES ('ledger', '/others', 'other', '7', 1)";
    run(&ctl.db, consumed).await;
    let replay = ctl.run(&["replay", "--aggregate", "7", "--yes"]).await;
    replay.assert_err(1, "the database of its producer");
    let has_outlived_its_events = "CREATE TABLE things AS SELECT 8 AS id;
        CREATE FUNCTION outboxctl_aggregates()
        RETURNS TABLE (table_name text, aggregate_type text, each_event_once boolean, unique_column text)
        LANGUAGE sql AS $$ VALUES ('things', 'thing', false, NULL) $$";
    run(&ctl.db, has_outlived_its_events).await;
    ctl.json(&["replay", "--aggregate", "8", "--yes"]).await;
    assert_eq!(ctl.actions().await.len(), 1);
}

#[tokio::test]
async fn erase_refuses_the_aggregate_of_another_producer() {
    let (outbox, producer) = published_outbox(0).await;
    let key = Uuid::now_v7();
    outbox.append(key, 1).await;
    let (_other_outbox, other) = published_outbox(0).await;
    run(&other.db, "UPDATE outbox_source SET source = '/others'").await;

    let mixed_up = other.with_peer(&producer.url());
    let reason = "events come from /things, so DATABASE_URL must name";
    mixed_up.await_erase_refusal("thing", key, reason).await;
}

#[tokio::test]
async fn a_capital_m_in_an_age_is_refused() {
    let (_outbox, ctl) = published_outbox(0).await;
    for arguments in [
        &["list", "--since", "30M"][..],
        &["parked", "list", "--until", "30M"],
        &["purge", "--older-than", "30M"],
    ] {
        let output = ctl.run(arguments).await;
        output.assert_err(2, "30m");
    }
}

#[tokio::test]
async fn the_command_that_status_prints_runs_in_a_shell() {
    let (outbox, ctl) = published_outbox(0).await;
    let key = format!("it's a $long key\u{200b} {}", "with spaces ".repeat(6));
    run_with(
        &ctl.db,
        "SELECT outbox_append('thing', $1::text, 1, 'Made', '{}')",
        &key,
    )
    .await;
    drain(&outbox.relay()).await;
    let park = "
        INSERT INTO parked_events (consumer, event_id, source, aggregate_type, aggregate_id, aggregate_sequence, event_type,
                                   subject, headers, payload, reason, parked_at, is_predecessor_missing)
        SELECT 'ledger', gen_random_uuid(), '/things', 'thing', aggregate_id, 2, 'Made', 'x', '{}', '', 'gap', now() - interval '1 hour', true
        FROM outbox_events";
    run(&ctl.db, park).await;

    let status = ctl.run(&["status"]).await.out;
    let line = &status[status.find("outboxctl replay").expect(&status)..];
    let pasted = line.lines().next().unwrap();
    let outboxctl = ctl.command(&[]).await;
    let outboxctl = outboxctl.as_std();
    let folder = Path::new(outboxctl.get_program()).parent().unwrap();
    let settings = outboxctl.get_envs();
    let shell = tokio::process::Command::new("bash")
        .args(["-c", &format!("PATH=$0; {pasted}")])
        .arg(folder)
        .envs(settings.filter_map(|(name, value)| Some((name, value?))))
        .output();

    let output = capture(shell.await.unwrap());
    assert!(output.out.contains("would publish 1 event"), "{output:?}");
}

#[tokio::test]
async fn failed_events_are_requeued_by_their_error() {
    let (outbox, ctl) = published_outbox(0).await;
    let keys = [Uuid::now_v7(), Uuid::now_v7()];
    for key in keys {
        outbox.append(key, 1).await;
        fail(&outbox, key, 1).await;
    }
    let other_error = format!(
        "UPDATE outbox_deliveries SET last_error = 'too large' WHERE aggregate_id = '{}'",
        keys[1]
    );
    run(&ctl.db, &other_error).await;

    ctl.dry_run_then_apply(&["requeue", "--error", "broker"])
        .await;

    let failed = ctl.json(&["list", "--state", "failed"]).await;
    assert_eq!(failed.as_array().unwrap().len(), 1);
    assert_eq!(failed[0]["aggregate_id"], json!(keys[1]));
    assert_eq!(ctl.actions().await[0].4["request"]["error"], "broker");
}

#[tokio::test]
async fn a_blank_name_gives_way_to_the_user_name() {
    let (_outbox, ctl) = published_outbox(1).await;
    let ctl = ctl.with_setting("USER", "bob");
    for (typed, recorded) in [("   ", "bob"), (" carol ", "carol")] {
        ctl.json(&["purge", "--older-than=14d", "--yes", "--operator", typed])
            .await;
        assert_eq!(ctl.last_action().await.0, recorded);
    }
}
