//! A repair in the web UI changes what its preview showed, and says what it has done.

use reqwest::StatusCode;
use serde_json::json;
use sqlx::{PgPool, PgTransaction};
use test_support::browser::Browser;
use test_support::outboxctl::{fail, snapshot};
use test_support::sql::run_with;
use test_support::things::run;
use test_support::ui_server::{TOKEN, UiServer, WITH_CHANGES};
use test_support::{assert_contains, await_count, await_rows};
use uuid::Uuid;

use crate::support::load_page;
use crate::ui_support::{insert_dead_letters, insert_parked, ledger};

const DEAD_LETTERS: &str = "SELECT count(*) FROM dead_letters";

/// Makes a repair wait at this aggregate, as a slow handler does.
async fn lock_aggregate(db: &PgPool, key: &str) -> PgTransaction<'static> {
    let mut tx = db.begin().await.unwrap();
    let lock = "INSERT INTO inbox_sequences (consumer, source, aggregate_type, aggregate_id, last_sequence)
                SELECT 'ledger', source, 'thing', $1, 0 FROM outbox_source";
    run_with(&mut *tx, lock, key).await;
    tx
}

async fn open(browser: &Browser, ui: &UiServer, path: &str) {
    browser.open(ui.login_url()).await;
    browser.open(ui.url(path)).await;
}

#[tokio::test]
#[ignore = "needs Chromium"]
async fn a_bulk_retry_outlives_its_page_and_is_one_row_of_the_log() {
    let browser = Browser::start().await;
    let (outbox, ctl) = ledger().await;
    insert_dead_letters(&outbox.db, 1, 120).await;
    let ui = UiServer::start(&ctl, &WITH_CHANGES).await;
    let lock = lock_aggregate(&outbox.db, "0059").await;

    open(&browser, &ui, "/dead-letters?error=down").await;
    browser.click("Retry all…").await;
    browser
        .shows("120 dead letters. Filter: error contains down")
        .await;
    browser.shows("These are the first 100 of 120.").await;
    // The preview has not shown this one.
    insert_dead_letters(&outbox.db, 121, 121).await;
    browser.click("Retry 120").await;
    browser.shows("worked through 58 of 120 dead letters").await;
    browser.save_screenshot("repair-running").await;
    let progress = browser.run_script("return location.href").await;

    browser.click("Audit log").await;
    browser.shows("58 of 120, not finished").await;
    lock.rollback().await.unwrap();
    browser.finds("td[data-name=Count]:not(:has(.error))").await;
    let rows = "return [...document.querySelectorAll('tbody tr')]
                    .map((row) => [...row.cells].slice(2, 5).map((cell) => cell.innerText))";
    let expected = json!([["dead-letters retry", "things", "120"]]);
    assert_eq!(browser.run_script(rows).await, expected);
    browser.shows("of thing 0001, and 119 more").await;
    browser.shows("error: down").await;
    await_rows(
        &outbox.db,
        "SELECT aggregate_id FROM dead_letters",
        &["0121"],
    )
    .await;
    browser.click("dead-letters retry").await;
    browser.shows("\"aggregate_id\": \"0002\"").await;

    browser.open(progress.as_str().unwrap()).await;
    browser.shows("Retried 120 of 120 dead letters").await;
    browser.click("Back to the list").await;
    browser.shows("thing 0121").await;
    browser.finds("input[name=error][value=down]").await;
    browser.close().await;
}

#[tokio::test]
#[ignore = "needs Chromium"]
async fn a_repair_that_is_cut_off_says_how_far_it_got() {
    let browser = Browser::start().await;
    let (outbox, ctl) = ledger().await;
    insert_dead_letters(&outbox.db, 1, 9).await;
    let ui = UiServer::start(&ctl, &WITH_CHANGES).await;
    let lock = lock_aggregate(&outbox.db, "0004").await;
    open(&browser, &ui, "/change?service=things&repair=retry").await;
    browser.click("Retry 9").await;
    browser.shows("worked through 3 of 9").await;

    let cut_off = "SELECT count(pg_terminate_backend(pid)) FROM pg_stat_activity
                   WHERE datname = current_database() AND wait_event = 'transactionid'";
    await_count(&outbox.db, cut_off, 1).await;
    browser
        .shows("The repair stopped after 3 of 9 dead letters")
        .await;
    browser.save_screenshot("repair-stopped").await;
    lock.rollback().await.unwrap();

    let path = browser.run_script("return location.pathname").await;
    drop(ui);
    let restarted = UiServer::start(&ctl, &WITH_CHANGES).await;
    open(&browser, &restarted, path.as_str().unwrap()).await;
    browser.shows("This repair is not running").await;
    browser.shows("3 of 9, not finished").await;
    browser.save_screenshot("repair-cut-off").await;
    await_count(&outbox.db, DEAD_LETTERS, 6).await;
    browser.close().await;
}

#[tokio::test]
#[ignore = "needs Chromium"]
async fn a_discard_leaves_alone_what_a_colleague_has_retried() {
    let browser = Browser::start().await;
    let (outbox, ctl) = ledger().await;
    insert_dead_letters(&outbox.db, 1, 1).await;
    let ui = UiServer::start(&ctl, &WITH_CHANGES).await;
    let event = ctl.json(&["dead-letters", "list"]).await[0]["event_id"].clone();
    open(&browser, &ui, "/change?service=things&repair=discard").await;
    browser.shows("Discard 1").await;
    browser.save_screenshot("repair-preview").await;

    ctl.json(&["dead-letters", "retry", "--all", "--yes"]).await;
    // The count is the same as in the preview.
    insert_dead_letters(&outbox.db, 2, 2).await;
    let before = snapshot(&outbox.db).await;
    browser.click("Discard 1").await;
    browser.shows("Nothing was changed").await;
    browser.shows("Discarded 0 of 1 dead letter").await;
    browser
        .shows("another operator has dealt with 1 event")
        .await;
    browser.save_screenshot("repair-too-late").await;
    let timeline = format!("a[href='/timeline?of={}']", event.as_str().unwrap());
    browser.finds(&timeline).await;
    assert_eq!(snapshot(&outbox.db).await, before);
    browser.close().await;
}

#[tokio::test]
#[ignore = "needs Chromium"]
async fn the_log_has_pages_and_a_read_only_ui_says_why_it_has_no_buttons() {
    let browser = Browser::start().await;
    let (outbox, ctl) = ledger().await;
    // All have the same time, so the time alone cannot mark the end of a page.
    let insert = "INSERT INTO operator_actions (action_id, operator, command, details, ended_at)
                  SELECT gen_random_uuid(), 'operator ' || n, 'purge', '{}', now() FROM generate_series(1, 70) n";
    run(&outbox.db, insert).await;
    let ui = UiServer::start(&ctl, &[]).await;
    let names = "return [...document.querySelectorAll('td[data-name=Operator]')].map((cell) => cell.innerText)";

    browser.open(ui.url("/actions")).await;
    browser.shows("Older").await;
    let first = browser.run_script(names).await;
    browser.click("Older").await;
    browser.shows("Newest").await;
    browser.finds("tbody tr").await;
    let second = browser.run_script(names).await;
    let [first, second] = [first, second].map(|page| page.as_array().unwrap().clone());
    assert_eq!((first.len(), second.len()), (50, 20));
    assert!(first.iter().all(|name| !second.contains(name)));
    assert!(!browser.text().await.contains("Older"));

    for path in ["/dead-letters", "/change?service=things&repair=retry"] {
        browser.open(ui.url(path)).await;
        browser.shows("start the UI with --allow-changes").await;
    }
    browser.save_screenshot("read-only").await;
    browser.close().await;
}

#[tokio::test]
async fn a_confirmation_needs_a_name_and_counts_once() {
    let (outbox, ctl) = ledger().await;
    insert_parked(&outbox.db, "0001", 1, 1).await;
    let ui = UiServer::start(&ctl, &WITH_CHANGES).await;
    let job = ui.preview("service=things&repair=retry-parked").await;
    let confirm = |name| UiServer::status(ui.confirm(&job, name).bearer_auth(TOKEN));

    for name in ["", "+++", "%00"] {
        assert_eq!(confirm(name).await, StatusCode::UNPROCESSABLE_ENTITY);
    }
    for name in ["+eve+", "bob"] {
        assert_eq!(confirm(name).await, StatusCode::OK);
        ui.await_text(&job, "Retried 1 of 1 parked event").await;
    }
    await_rows(
        &outbox.db,
        "SELECT operator FROM operator_actions",
        &["eve"],
    )
    .await;

    let unknown = ui.confirm(&format!("/change/{}", Uuid::new_v4()), "eve");
    assert_eq!(
        UiServer::status(unknown.bearer_auth(TOKEN)).await,
        StatusCode::GONE
    );
}

#[tokio::test]
async fn failed_events_are_requeued_by_the_filter_of_their_list() {
    let (outbox, ctl) = ledger().await;
    let [matching, other, later] = [(); 3].map(|()| Uuid::now_v7());
    for aggregate in [matching, other, later] {
        outbox.append(aggregate, 1).await;
    }
    fail(&outbox, other, 1).await;
    let rename =
        "UPDATE outbox_deliveries SET last_error = 'too large' WHERE failed_at IS NOT NULL";
    run(&outbox.db, rename).await;
    fail(&outbox, matching, 1).await;
    let ui = UiServer::start(&ctl, &WITH_CHANGES).await;
    let list = load_page(&ui, "/events?error=refused").await;
    assert!(list.contains("Requeue all…"), "{list}");
    assert_contains(&list, &[r#"type="hidden" name="error" value="refused""#]);

    let job = ui
        .preview("service=things&repair=requeue&error=refused")
        .await;
    fail(&outbox, later, 1).await;
    UiServer::status(ui.confirm(&job, "eve").bearer_auth(TOKEN)).await;
    ui.await_text(&job, "Requeued 1 of 1 failed event").await;
    for (aggregate, is_failed) in [(matching, false), (other, true), (later, true)] {
        assert_eq!(outbox.state(aggregate, 1).await.is_failed, is_failed);
    }
    assert_eq!(ctl.actions().await[0].4["request"]["error"], "refused");
    assert_contains(&load_page(&ui, "/actions").await, &["ThingHappened <a"]);
}

#[tokio::test]
async fn a_release_does_not_run_if_the_worker_holds_other_events_than_in_the_preview() {
    let (outbox, ctl) = ledger().await;
    let [first, second] = [(); 2].map(|()| Uuid::now_v7());
    outbox.append(first, 1).await;
    outbox.append(second, 1).await;
    let lease_only = |aggregate| {
        format!(
            "UPDATE outbox_deliveries SET locked_by = NULL, lease_id = NULL, lock_until = NULL;
             UPDATE outbox_deliveries SET locked_by = 'relay', lease_id = gen_random_uuid(), lock_until = now() + interval '1 hour'
             WHERE aggregate_id = '{aggregate}'"
        )
    };
    run(&outbox.db, &lease_only(first)).await;
    let ui = UiServer::start(&ctl, &WITH_CHANGES).await;
    let job = ui.preview("service=things&repair=release&of=relay").await;

    run(&outbox.db, &lease_only(second)).await;
    UiServer::status(ui.confirm(&job, "eve").bearer_auth(TOKEN)).await;
    ui.await_text(&job, "The data has changed since the preview")
        .await;
    assert!(outbox.state(second, 1).await.is_leased);
}

#[tokio::test]
async fn a_discard_names_each_type_and_aggregate_and_says_who_makes_the_effect() {
    let (outbox, ctl) = ledger().await;
    // The table of a preview ends before the cancellation.
    insert_dead_letters(&outbox.db, 1, 101).await;
    let rename =
        "UPDATE dead_letters SET event_type = 'OrderCancelled' WHERE aggregate_id = '0101'";
    run(&outbox.db, rename).await;
    let ui = UiServer::start(&ctl, &WITH_CHANGES).await;

    let preview = load_page(&ui, "/change?service=things&repair=discard").await;
    let dry_run = ctl.run(&["dead-letters", "discard", "--all"]).await.out;
    let dry_run = Vec::from_iter(dry_run.split_whitespace()).join(" ");
    for text in [preview.replace("%2F", "/"), dry_run] {
        let cost = "no handler ever runs for OrderCancelled of thing/0101, OrderCreated of thing/0001 and 99 more";
        assert_contains(&text, &[cost, "is then yours to do, unless", "thing/0042"]);
    }
}

#[tokio::test]
async fn the_log_names_the_event_of_a_retried_dead_letter() {
    let (outbox, ctl) = ledger().await;
    insert_dead_letters(&outbox.db, 1, 1).await;
    let listed = &ctl.json(&["dead-letters", "list"]).await[0];
    let [dead_letter, event] =
        ["dead_letter_id", "event_id"].map(|id| listed[id].as_str().unwrap());
    ctl.json(&["dead-letters", "retry", dead_letter, "--yes"])
        .await;

    let page = load_page(&UiServer::start(&ctl, &[]).await, "/actions").await;
    assert_contains(
        &page,
        &[
            "OrderCreated",
            &format!("/timeline?of={event}"),
            "/timeline?of=thing%2F0001",
        ],
    );
    assert!(!page.contains(dead_letter), "{page}");
}

#[tokio::test]
async fn a_long_list_has_a_total_and_pages() {
    let (outbox, ctl) = ledger().await;
    insert_dead_letters(&outbox.db, 1, 147).await;
    let ui = UiServer::start(&ctl, &[]).await;

    let first = load_page(&ui, "/dead-letters?error=down").await;
    assert_contains(
        &first,
        &[
            "1 to 100 of 147",
            "error=down&amp;service=things&amp;offset=100\">Next",
        ],
    );
    for offset in [100, u32::MAX] {
        let last = load_page(&ui, &format!("/dead-letters?offset={offset}")).await;
        assert_contains(
            &last,
            &["101 to 147 of 147", ">0101<", ">0147<", "Previous"],
        );
        assert!(!last.contains(">0100<") && !last.contains("Next"), "{last}");
    }
}
