//! outboxctl error messages.

use std::time::{Duration, Instant};

use serde_json::json;
use test_support::outboxctl::{Ctl, CtlOutput, capture, fits_80_columns, published_outbox};
use test_support::sql::run;
use test_support::things::TestOutbox;
use test_support::{assert_contains, new_database, program};
use tokio::process::Command;
use uuid::Uuid;

/// Runs it on a database that no server has.
async fn run_without_servers(arguments: &[&str]) -> CtlOutput {
    let mut command = Command::new(program("outboxctl").await.unwrap());
    command.args(arguments).env_clear().env(
        "DATABASE_URL",
        "postgres://stranger:secret@127.0.0.1:1/nothing",
    );
    capture(command.output().await.unwrap())
}

#[tokio::test]
async fn a_mistyped_argument_gets_a_hint() {
    for (arguments, hint) in [
        (&["statsu"][..], "'status'"),
        (&["dead-letter", "list"], "'dead-letters'"),
        (&["list", "--aggregte", "7"], "'--aggregate'"),
        (&["list", "--state", "publishd"], "'published'"),
        (&["requeue", "7"], "not a UUID"),
        (
            &["replay", "--type", "OrderPaid", "--after", "x"],
            "not a UUID",
        ),
        (&["dead-letters", "show", "first"], "not a UUID"),
    ] {
        let output = run_without_servers(arguments).await;
        assert!(
            output.code == 2 && output.err.lines().count() == 1 && output.err.contains(hint),
            "{arguments:?}: {output:?}"
        );
    }
}

#[tokio::test]
async fn an_unreachable_server_is_named_with_its_setting() {
    program("outboxctl").await.unwrap(); // may build it
    let started_at = Instant::now();
    for command in [&["status"][..], &["list"], &["purge", "--older-than=14d"]] {
        let output = run_without_servers(command).await;
        let line = "outboxctl: DATABASE_URL: database nothing at 127.0.0.1:1: ";
        assert!(
            output.code == 1 && output.err.starts_with(line) && output.err.contains("refused"),
            "{output:?}"
        );
    }
    assert!(
        started_at.elapsed() < Duration::from_secs(5),
        "a server that refuses needs no wait"
    );

    let ctl = Ctl::of(&TestOutbox::new().await).await;
    let peer = "postgres://127.0.0.1:1/other";
    let audit = ctl.run(&["audit", "--peer-database-url", peer]).await;
    let line = "outboxctl: PEER_DATABASE_URL: database other at 127.0.0.1:1: ";
    assert!(audit.code == 1 && audit.err.starts_with(line), "{audit:?}");
    let replay = ctl
        .run(&[
            "replay",
            "--since",
            "1h",
            "--yes",
            "--nats-url",
            "nats://user:secret@127.0.0.1:1",
        ])
        .await;
    let line = "outboxctl: NATS_URL: no connection to 127.0.0.1:1: ";
    assert!(
        replay.code == 1 && replay.err.starts_with(line) && !replay.err.contains("secret"),
        "{replay:?}"
    );
}

#[tokio::test]
async fn a_database_without_an_outbox_gets_a_specific_error() {
    let url = new_database("empty").await.unwrap();
    let id = Uuid::now_v7().to_string();
    for command in [
        &["status"][..],
        &["list"],
        &["show", &id],
        &["requeue", "--all-failed"],
        &["release", "worker"],
        &["purge", "--older-than=14d", "--yes"],
        &["dead-letters", "list"],
        &["republish"],
    ] {
        let output = run_without_servers(&[command, &["--database-url", &url]].concat()).await;
        let is_one_line = output.err.lines().count() == 1;
        assert!(
            output.code == 1 && is_one_line && output.err.ends_with("has no outbox\n"),
            "{command:?}: {output:?}"
        );
    }
}

#[tokio::test]
async fn a_refused_statement_is_shown_without_postgres_source_lines() {
    let outbox = TestOutbox::new().await;
    let ctl = Ctl::of(&outbox).await;
    run(&outbox.db, "ALTER TABLE outbox_events RENAME TO renamed").await;
    let output = ctl.run(&["list"]).await;
    assert!(
        output
            .err
            .starts_with("outboxctl: DATABASE_URL: database things_"),
        "{output:?}"
    );
    assert_contains(
        &output.err,
        &[": relation \"outbox_events\" does not exist (an older release"],
    );
}

#[tokio::test]
async fn release_of_an_unknown_worker_says_so() {
    let ctl = Ctl::of(&TestOutbox::new().await).await;
    for arguments in [
        &["release", "unknown"][..],
        &["release", "unknown", "--yes"],
    ] {
        let output = ctl.run(arguments).await;
        assert!(
            output.out.starts_with("No worker unknown holds a lease."),
            "{output:?}"
        );
    }
}

#[tokio::test]
async fn an_audit_refuses_two_addresses_of_one_service() {
    let outbox = TestOutbox::new().await;
    let ctl = Ctl::of(&outbox).await;
    let url = ctl.url();
    for same in [url.clone(), url.replace("127.0.0.1", "localhost")] {
        for command in [&["audit"][..], &["show", "x"]] {
            let output = ctl
                .run(&[command, &["--peer-database-url", &same]].concat())
                .await;
            assert_eq!((output.code, output.out.as_str()), (2, ""), "{output:?}");
            assert_contains(
                &output.err,
                &["DATABASE_URL and PEER_DATABASE_URL both lead to things"],
            );
        }
    }
}

#[tokio::test]
async fn an_audit_claims_only_what_it_compared() {
    let empty = TestOutbox::new().await;
    let other = TestOutbox::new().await;
    let peer = Ctl::of(&other).await.url();
    let output = Ctl::of(&empty).await.with_peer(&peer).run(&["audit"]).await;
    output.assert_out(0, "Nothing was compared");

    let (_outbox, ctl) = published_outbox(1).await;
    let output = ctl.with_peer(&peer).run(&["audit"]).await;
    output.assert_out(0, "its rows are not compared");
    assert!(
        output.out.contains("could not compare everything")
            && !output.out.contains("no event is lost"),
        "{output:?}"
    );
}

#[tokio::test]
async fn attempts_include_the_successful_one_and_long_names_fit() {
    let (outbox, ctl) = published_outbox(1).await;
    let refused = Uuid::now_v7();
    outbox.insert(refused, 1..=1, &"LongName".repeat(12)).await;
    test_support::outboxctl::fail(&outbox, refused, 1).await;
    let events = ctl.json(&["list"]).await;
    let attempts: Vec<_> = events
        .as_array()
        .unwrap()
        .iter()
        .map(|event| event["attempts"].clone())
        .collect();
    assert_eq!(attempts, [json!(10), json!(1), json!(1), json!(1)]);
    // Only the long name itself, which has no place to break, is longer than a line.
    let text = ctl.run(&["list"]).await.out;
    fits_80_columns(&text.replace(&"LongName".repeat(12), ""));
}
