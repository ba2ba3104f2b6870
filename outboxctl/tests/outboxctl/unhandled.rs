//! Events that wait for a handler or for an earlier event, in the CLI and in the web UI.

use test_support::assert_contains;
use test_support::outboxctl::{Ctl, snapshot};
use test_support::things::{TestOutbox, run};
use test_support::ui_server::{UiServer, WITH_CHANGES};

use crate::support::load_page;
use crate::ui_support::{insert_dead_letters, insert_parked, ledger};

const REASON: &str = "no running release handles GiftWrapped in version 1";
const ADVICE: &str = "outboxctl ignore GiftWrapped --subscription ledger";

/// Three aggregates begin with a `GiftWrapped`, and two of them have a later event.
async fn three_hold_up_two() -> (TestOutbox, Ctl) {
    let (outbox, ctl) = ledger().await;
    for (key, last) in [("a", 2), ("b", 2), ("c", 1)] {
        insert_parked(&outbox.db, key, 1, last).await;
    }
    let unhandled = "
        UPDATE parked_events SET parked_at = now() - interval '1 hour';
        UPDATE parked_events SET event_type = 'GiftWrapped', reason = 'ready', next_attempt_at = parked_at
        WHERE aggregate_sequence = 1";
    run(&outbox.db, unhandled).await;
    (outbox, ctl)
}

#[tokio::test]
async fn the_status_counts_the_events_behind_those_without_a_handler() {
    let (outbox, ctl) = three_hold_up_two().await;
    // This one waits for an event that has not arrived.
    insert_parked(&outbox.db, "d", 2, 2).await;

    let status = ctl.run(&["status", "--json"]).await.json();
    let problems = status["problems"].to_string();
    assert_contains(&problems, &["which holds up 5 events", ADVICE]);
    assert!(!problems.contains("parked"), "{problems}");
    let counts = status["parked"].as_array().unwrap().iter();
    let counts = Vec::from_iter(counts.map(|row| format!("{} {}", row["events"], row["reason"])));
    assert_eq!(counts, [r#"1 "gap""#, r#"5 "no handler""#]);
}

#[tokio::test]
async fn messages_of_another_releases_filter_ask_for_that_filter_and_not_for_a_handler() {
    let (outbox, ctl) = three_hold_up_two().await;
    let wider = "UPDATE parked_events SET event_type = 'subject crm.>' WHERE reason = 'ready'";
    run(&outbox.db, wider).await;

    let advice = "deploy a release with this subject filter, or retire the filter with the database of things: outboxctl ignore 'subject crm.>'";
    ctl.await_problem(advice).await;
}

#[tokio::test]
async fn no_handler_counts_as_missing_until_an_instance_has_seen_the_event() {
    let (outbox, ctl) = three_hold_up_two().await;
    let stopped = "UPDATE inbox_subscriptions SET heartbeat_at = now() - interval '2 hours'";
    run(&outbox.db, stopped).await;

    // The code may well ignore the type.
    let status = ctl.run(&["status"]).await.out;
    assert!(!status.contains(ADVICE), "{status}");
    let retry = ctl.run(&["parked", "retry", "--type", "GiftWrapped"]).await;
    assert_contains(&retry.out, &["would retry 0", "its first attempt is due"]);

    run(
        &outbox.db,
        "UPDATE inbox_subscriptions SET heartbeat_at = now()",
    )
    .await;
    assert_contains(&ctl.run(&["status"]).await.out, &[ADVICE]);
}

#[tokio::test]
async fn the_cli_gives_the_true_reason_and_refuses_a_retry() {
    let (outbox, ctl) = three_hold_up_two().await;

    let listed = ctl.json(&["parked", "list", "--aggregate", "a"]).await;
    assert_eq!(listed[0]["reason"], REASON);
    assert_eq!(
        listed[1]["reason"],
        format!("behind an earlier event, because {REASON}")
    );
    let behind = listed[1]["event_id"].as_str().unwrap();
    for command in [&["parked", "list"][..], &["parked", "show", behind]] {
        assert_contains(&ctl.run(command).await.out, &[ADVICE]);
    }
    let history = ctl.json(&["show", "thing/c"]).await;
    assert_eq!(history["databases"][0]["inbox"][0]["reason"], REASON);

    let before = snapshot(&outbox.db).await;
    let retry = ctl.run(&["parked", "retry", "--all", "--yes"]).await;
    assert_eq!(retry.code, 1);
    assert_contains(&retry.out, &["retrying 0", ADVICE]);
    assert_eq!(snapshot(&outbox.db).await, before);

    // The service is now about to skip them.
    ctl.json(&Vec::from_iter(ADVICE.split(' ').skip(1).chain(["--yes"])))
        .await;
    let history = ctl.json(&["show", "thing/c"]).await;
    assert_eq!(history["databases"][0]["inbox"][0]["reason"], "ready");
    let actions = load_page(&UiServer::start(&ctl, &[]).await, "/actions").await;
    assert_contains(&actions, &["type: GiftWrapped", "subscription: ledger"]);
}

#[tokio::test]
async fn the_web_ui_gives_the_advice_in_place_of_a_retry() {
    let (outbox, ctl) = three_hold_up_two().await;
    let ui = UiServer::start(&ctl, &WITH_CHANGES).await;
    let list = "/parked?service=things&subscription=ledger&error=handles+GiftWrapped+in+version+1";
    assert_contains(
        &load_page(&ui, "/flow").await,
        &[&list.replace('&', "&amp;")],
    );

    let id = &ctl.json(&["parked", "list"]).await[1]["event_id"];
    for (path, events) in [(list, 5), (&format!("/parked/{}", id.as_str().unwrap()), 1)] {
        let page = load_page(&ui, path).await;
        assert_eq!(page.matches(REASON).count(), events, "{page}");
        assert!(page.contains(ADVICE) && !page.contains("Retry"), "{page}");
    }

    let advice = "with the database of things: outboxctl ignore GiftWrapped";
    assert_contains(&load_page(&ui, "/timeline?of=thing/a").await, &[advice]);
    assert_contains(&ctl.run(&["show", "thing/a"]).await.out, &[ADVICE]);

    insert_parked(&outbox.db, "d", 1, 1).await;
    let failed = "UPDATE parked_events SET reason = 'retry', next_attempt_at = 'tomorrow' WHERE aggregate_id = 'd'";
    run(&outbox.db, failed).await;
    assert_contains(&load_page(&ui, "/parked").await, &["Retry all"]);
    let preview = load_page(&ui, "/change?service=things&repair=retry-parked").await;
    assert_contains(&preview, &["Retry 1<", "Refused: 5"]);
}

#[tokio::test]
async fn a_retry_behind_a_dead_letter_is_refused_and_leads_to_that_dead_letter() {
    let (outbox, ctl) = ledger().await;
    insert_dead_letters(&outbox.db, 42, 42).await;
    insert_parked(&outbox.db, "0042", 2, 3).await;
    let earlier = &ctl.json(&["dead-letters", "list"]).await[0]["dead_letter_id"];
    let earlier = earlier.as_str().unwrap();
    let later = &ctl.json(&["parked", "list"]).await[1]["event_id"];
    let later = later.as_str().unwrap();

    let before = snapshot(&outbox.db).await;
    let retry = ctl.run(&["parked", "retry", later, "--yes"]).await;
    assert_eq!((retry.code, snapshot(&outbox.db).await), (1, before));
    let all = ctl.json(&["parked", "retry", "--all", "--yes"]).await;
    assert_eq!(all["result"]["refused"].as_array().unwrap().len(), 2);
    let command = format!("outboxctl dead-letters show {earlier}");
    assert_contains(&retry.out, &["retrying 0", &command]);

    let ui = UiServer::start(&ctl, &WITH_CHANGES).await;
    let preview = format!("/change?service=things&repair=retry-parked&of={later}");
    for path in [preview, format!("/parked/{later}")] {
        let page = load_page(&ui, &path).await;
        assert_contains(&page, &[&format!("href=\"/dead-letters/{earlier}\"")]);
        assert!(
            !page.contains("Retry…") && !page.contains("Retry 1"),
            "{page}"
        );
    }
    assert_contains(&load_page(&ui, "/parked").await, &["waits for an earlier"]);
}

#[tokio::test]
async fn a_command_for_another_service_says_which_database_it_needs() {
    let (_outbox, ledger) = three_hold_up_two().await;
    let other = TestOutbox::new().await;
    let alone = Ctl::of(&other).await;
    let with_peer = Ctl::of(&other).await.with_peer(&ledger.url());

    for command in [
        "ignore GiftWrapped --subscription ledger --yes",
        "parked list --subscription ledger",
        "rebuild ledger",
    ] {
        let command = Vec::from_iter(command.split(' '));
        for (ctl, advice) in [
            (&alone, "set DATABASE_URL to that service's database"),
            (
                &with_peer,
                "It belongs to things, so run the command with that service's database, which is in PEER_DATABASE_URL",
            ),
        ] {
            let output = ctl.run(&command).await;
            output.assert_err(1, advice);
        }
    }
    let url = ledger.url();
    let repeated = [
        "ignore",
        "GiftWrapped",
        "--subscription",
        "ledger",
        "--database-url",
        &url,
    ];
    assert_eq!(with_peer.json(&repeated).await["result"]["events"], 3);
}
