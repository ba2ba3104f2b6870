//! outboxctl arguments, list and status.

use std::collections::BTreeSet;
use std::process::Stdio;

use serde_json::json;
use test_support::outboxctl::{Ctl, capture, fail, fits_80_columns, run_at_a_terminal, uuid};
use test_support::sql::run_with;
use test_support::things::{TestOutbox, drain};
use test_support::{assert_contains, program};
use tokio::process::Command;
use uuid::Uuid;

#[tokio::test]
async fn bad_arguments_are_one_line_and_exit_code_2() {
    let id = "0197a5c0-0000-7000-8000-000000000001";
    let database = [
        "--database-url",
        "postgres://user:secret@127.0.0.1:1/nothing",
    ];
    for arguments in [
        &[][..],
        &["frobnicate"],
        &["--nonsense", "status"],
        &["list", "--state", "lost"],
        &["list", "--since", "yesterday"],
        &["list", "--until", "2026-13-01T00:00:00Z"],
        &["list", "--limit", "0"],
        &["show"],
        &["requeue"],
        &["requeue", "7"],
        &["requeue", id, "--all-failed"],
        &["requeue", id, "--aggregate", id],
        &["release"],
        &["replay"],
        &["replay", "--rate", "10"],
        &["replay", id, "--rate", "0"],
        &["replay", id, "--type", "ThingHappened"],
        &["purge", "--older-than", "7"],
        &["purge", "--yes"],
        &["dead-letters"],
        &["dead-letters", "retry"],
        &["dead-letters", "discard", "--yes"],
        &["dead-letters", "show", "first"],
        &["incidents", "resolve"],
        &["serve", "--ui-addr", "0.0.0.0:0"],
        &["serve", "--ui-addr", "[::]:0", "--ui-token", ""],
        &["parked", "retry", "--yes"],
        &["parked", "discard", "--error", "", "--yes"],
        &["completions", "fishy"],
        &["status", "--database-url", "mysql://127.0.0.1/orders"],
        &[
            "status",
            "--database-url",
            "postgres://user:secret@127.0.0.1:port/orders",
        ],
        &["status", "--nats-url", "nats://127.0.0.1:port"],
        &["audit", "--peer-database-url", "orders"],
    ] {
        let has_database = arguments.contains(&"--database-url");
        let arguments = if has_database {
            arguments.to_vec()
        } else {
            [arguments, &database].concat()
        };
        let mut command = Command::new(program("outboxctl").await.unwrap());
        let output = capture(command.args(&arguments).env_clear().output().await.unwrap());
        assert_eq!(
            (output.code, output.out.as_str(), output.err.lines().count()),
            (2, "", 1),
            "{arguments:?}: {output:?}"
        );
        assert!(
            output.err.starts_with("outboxctl: ") && !output.err.contains("secret"),
            "{arguments:?}: {output:?}"
        );
    }
    let mut command = Command::new(program("outboxctl").await.unwrap());
    let output = capture(command.arg("status").env_clear().output().await.unwrap());
    assert_eq!(
        (output.code, output.err.lines().count()),
        (2, 1),
        "{output:?}"
    );
    assert!(output.err.contains("DATABASE_URL"), "{output:?}");
}

#[tokio::test]
async fn completions_and_help_need_no_database() {
    for shell in ["bash", "zsh", "fish"] {
        let mut command = Command::new(program("outboxctl").await.unwrap());
        let output = capture(
            command
                .args(["completions", shell])
                .env_clear()
                .output()
                .await
                .unwrap(),
        );
        assert_eq!((output.code, output.err.as_str()), (0, ""));
        assert!(
            output.out.contains("dead-letters") && output.out.contains("older-than"),
            "{shell}: {}",
            output.out
        );
    }
    let mut command = Command::new(program("outboxctl").await.unwrap());
    let output = capture(command.arg("--help").env_clear().output().await.unwrap());
    assert_eq!(output.code, 0);
    for word in [
        "Exit codes",
        "status",
        "list",
        "show",
        "requeue",
        "release",
        "replay",
        "purge",
        "audit",
        "republish",
        "incidents",
        "parked",
    ] {
        assert!(
            output.out.contains(word),
            "{word} is not in\n{}",
            output.out
        );
    }
}

#[tokio::test]
async fn a_reader_that_closes_the_pipe_ends_the_program_quietly() {
    let outbox = TestOutbox::new().await;
    let ctl = Ctl::of(&outbox).await;
    for arguments in [
        &["completions", "bash"][..],
        &["list"],
        &["list", "--json"],
        &["--help"],
    ] {
        let (reader, writer) = std::io::pipe().unwrap();
        drop(reader);
        let mut command = ctl.command(arguments).await;
        let output = capture(
            command
                .stdout(writer)
                .stderr(Stdio::piped())
                .spawn()
                .unwrap()
                .wait_with_output()
                .await
                .unwrap(),
        );
        assert_eq!((output.code, output.err.as_str()), (0, ""), "{arguments:?}");
    }
}

#[tokio::test]
#[ignore = "long drill"]
async fn an_unreachable_database_or_broker_is_one_line_and_exit_code_1() {
    let outbox = TestOutbox::new().await;
    let ctl = Ctl::of(&outbox).await;
    let away = ctl
        .run(&[
            "list",
            "--database-url",
            "postgres://stranger:secret@127.0.0.1:1/nothing",
        ])
        .await;
    assert_eq!(
        (away.code, away.out.as_str(), away.err.lines().count()),
        (1, "", 1),
        "{away:?}"
    );
    assert!(!away.err.contains("secret"), "{away:?}");

    outbox.append(Uuid::now_v7(), 1).await;
    let nowhere = ["--nats-url", "nats://127.0.0.1:1"];
    // What the database knows is shown all the same.
    let status = ctl
        .run(&[&["status", "--json"][..], &nowhere].concat())
        .await;
    assert_eq!(
        (status.code, &status.json()["states"]["ready"]),
        (1, &json!(1)),
        "{status:?}"
    );
    let replay = ctl
        .run(&[&["replay", "--since", "1h", "--yes"][..], &nowhere].concat())
        .await;
    assert_eq!(
        (replay.code, replay.err.lines().count()),
        (1, 1),
        "{replay:?}"
    );
}

#[tokio::test]
async fn events_are_listed_by_state_type_aggregate_time_and_error() {
    let outbox = TestOutbox::new().await;
    let ctl = Ctl::of(&outbox).await;
    let [published, failed, backoff, leased, ready] = std::array::from_fn(|_| Uuid::now_v7());
    outbox.append(published, 1).await;
    drain(&outbox.relay()).await;
    for aggregate in [failed, backoff, leased] {
        outbox.append(aggregate, 1).await;
        outbox.append(aggregate, 2).await;
    }
    outbox.insert(ready, 1..=1, "Other").await;
    fail(&outbox, failed, 1).await;
    let waits =
        "UPDATE outbox_deliveries SET next_attempt_at = now() + interval '1 hour', attempts = 1
                 WHERE aggregate_id = $1::text AND aggregate_sequence = 1";
    run_with(&outbox.db, waits, backoff).await;
    outbox.lease_to_a_frozen_relay(leased, 1, "1h").await;

    let list = async |filter: &[&str]| -> BTreeSet<(Uuid, i64)> {
        let rows = ctl.json(&[&["list"], filter].concat()).await;
        let rows = rows.as_array().unwrap().clone();
        rows.iter()
            .map(|row| {
                (
                    uuid(&row["aggregate_id"]),
                    row["aggregate_sequence"].as_i64().unwrap(),
                )
            })
            .collect()
    };
    assert_eq!(
        list(&["--state", "published"]).await,
        [(published, 1)].into()
    );
    assert_eq!(list(&["--state", "failed"]).await, [(failed, 1)].into());
    assert_eq!(list(&["--state", "blocked"]).await, [(failed, 2)].into());
    assert_eq!(
        list(&["--state", "scheduled"]).await,
        [(backoff, 1), (backoff, 2)].into()
    );
    assert_eq!(list(&["--state", "leased"]).await, [(leased, 1)].into());
    assert_eq!(
        list(&["--state", "ready"]).await,
        [(leased, 2), (ready, 1)].into()
    );
    assert_eq!(list(&[]).await.len(), 8);
    assert_eq!(list(&["--limit", "3"]).await.len(), 3);
    assert_eq!(list(&["--type", "Other"]).await, [(ready, 1)].into());
    assert_eq!(
        list(&["--aggregate", &leased.to_string()]).await,
        [(leased, 1), (leased, 2)].into()
    );
    assert_eq!(list(&["--error", "REFUSED by"]).await, [(failed, 1)].into());
    assert_eq!(list(&["--error", "nothing"]).await, [].into());
    assert_eq!(list(&["--since", "1h", "--state", "failed"]).await.len(), 1);
    assert_eq!(list(&["--until", "1h"]).await, [].into());
    assert_eq!(list(&["--since", "2100-01-01T00:00:00Z"]).await, [].into());
    let states = ctl.run(&["status", "--json"]).await.json()["states"].clone();
    assert_eq!(
        states,
        json!({"failed": 1, "blocked": 1, "scheduled": 2, "leased": 1, "ready": 2})
    );

    let text = ctl.run(&["list", "--state", "failed"]).await.out;
    assert!(
        text.starts_with("EVENT") && text.contains("refused by the Broker"),
        "{text}"
    );
}

#[tokio::test]
async fn colours_are_for_people_at_a_terminal_only() {
    let outbox = TestOutbox::new().await;
    let ctl = Ctl::of(&outbox).await;
    let aggregate = Uuid::now_v7();
    outbox.append(aggregate, 1).await;
    fail(&outbox, aggregate, 1).await;
    let list = ["list", "--state", "failed"];
    let json = ["list", "--json"];
    let colored = run_at_a_terminal(&ctl, &list).await;
    assert!(
        colored
            .lines()
            .any(|line| line.starts_with("\u{1b}[31m") && line.contains("failed")),
        "{colored:?}"
    );
    for plain in [
        run_at_a_terminal(&ctl, &json).await,
        ctl.run(&list).await.out,
        ctl.run(&json).await.out,
    ] {
        assert!(
            plain.contains("failed") && !plain.contains('\u{1b}'),
            "{plain}"
        );
    }
}

#[tokio::test]
async fn status_names_failed_events_and_the_events_they_block() {
    let outbox = TestOutbox::new().await;
    let ctl = Ctl::of(&outbox).await;
    let aggregate = Uuid::now_v7();
    for sequence in 1..=3 {
        outbox.append(aggregate, sequence).await;
    }
    fail(&outbox, aggregate, 1).await;
    let output = ctl.run(&["status", "--json"]).await;
    let blocked = &output.json()["blocked"][0];
    assert_eq!(
        (
            output.code,
            uuid(&blocked["aggregate_id"]),
            &blocked["successors"]
        ),
        (1, aggregate, &json!(2))
    );
    let text = ctl.run(&["status"]).await.out;
    assert_contains(&text, &["1 event failed: outboxctl list --state failed"]);
    assert!(text.contains("2 events blocked"), "{text}");
    for arguments in [
        &["status"][..],
        &["list"],
        &["show", &aggregate.to_string()],
        &["requeue", "--all-failed"],
    ] {
        fits_80_columns(&ctl.run(arguments).await.out);
    }
}
