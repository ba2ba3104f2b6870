//! Changes from the operator's page.

use reqwest::StatusCode;
use test_support::http_client;
use uuid::Uuid;

use crate::support::browser::Browser;
use crate::support::outboxctl::{Ctl, everything, fail};
use crate::support::page_server::PageServer;
use test_support::things::Outbox;

const WITH_TOKEN: [&str; 3] = ["--allow-changes", "--page-token", "open sesame"];

async fn failed_event() -> (Outbox, Ctl) {
    let outbox = Outbox::new().await;
    let ctl = Ctl::of(&outbox).await;
    let aggregate = Uuid::now_v7();
    outbox.append(aggregate, 1).await;
    outbox.append(aggregate, 2).await;
    fail(&outbox, aggregate, 1).await;
    (outbox, ctl)
}

#[tokio::test]
#[ignore = "needs Chromium"]
async fn a_change_is_shown_first_then_needs_the_token_and_is_on_record() {
    let browser = Browser::start().await;
    let (_outbox, ctl) = failed_event().await;
    let page = PageServer::start(&ctl, &WITH_TOKEN).await;
    let before = everything(&ctl.db).await;

    browser.open(page.url("/flow")).await;
    browser.click("Requeue…").await;
    browser.shows("Requeue in things?").await;
    browser.shows("1 events wait behind them").await;
    browser.write("who", "bob").await;
    browser.write("token", "a guess").await;
    browser.click("Requeue 1").await;
    browser.shows("the token is wrong").await;
    assert_eq!(everything(&ctl.db).await, before, "nothing has changed yet");

    browser.write("token", "open sesame").await;
    browser.click("Requeue 1").await;
    browser.shows("Done").await;
    assert_eq!(ctl.last_action().await, ("bob".to_owned(), "requeue".to_owned(), 1, true));
    browser.click("It is on record.").await;
    browser.shows("bob").await;
    browser.close().await;
}

#[tokio::test]
async fn the_page_refuses_other_sites_and_changes_nothing_unless_allowed() {
    let (_outbox, ctl) = failed_event().await;
    let (closed, open) = (PageServer::start(&ctl, &[]).await, PageServer::start(&ctl, &WITH_TOKEN).await);
    let before = everything(&ctl.db).await;
    let form = "service=things&repair=requeue&of=&shown=1&who=eve&token=open+sesame";
    let post = |page: &PageServer| {
        let request = http_client().post(page.url("/change")).body(form);
        request.header("content-type", "application/x-www-form-urlencoded")
    };
    assert_eq!(PageServer::status(post(&closed)).await, StatusCode::NOT_FOUND);
    let foreign = post(&open).header("origin", "https://attacker.example");
    assert_eq!(PageServer::status(foreign).await, StatusCode::FORBIDDEN);
    let rebound = http_client().get(open.url("/flow")).header("host", "attacker.example");
    assert_eq!(PageServer::status(rebound).await, StatusCode::MISDIRECTED_REQUEST);
    // A variable that is set to nothing is no token.
    let unnamed = PageServer::start(&ctl, &["--allow-changes", "--page-token", ""]).await;
    let without_token = post(&unnamed).body(form.replace("open+sesame", ""));
    assert_eq!(PageServer::status(without_token).await, StatusCode::FORBIDDEN);
    assert_eq!(everything(&ctl.db).await, before);

    let page = http_client().get(open.url("/flow")).send().await.unwrap();
    let policy = page.headers()["content-security-policy"].to_str().unwrap().to_owned();
    assert!(policy.starts_with("default-src 'none'; script-src 'self';") && !policy.contains("unsafe"), "{policy}");
    assert!(!page.text().await.unwrap().contains("open sesame"));
    assert_eq!(PageServer::status(post(&open)).await, StatusCode::OK, "the same form from the page itself works");
    assert_eq!(ctl.last_action().await.0, "eve");
}

#[tokio::test]
async fn a_database_without_a_reply_hides_no_other_service() {
    let (_outbox, ctl) = failed_event().await;
    let ctl = ctl.with_peer("postgres://stranger:secret@127.0.0.1:1/nothing");
    let page = PageServer::start(&ctl, &WITH_TOKEN).await;
    for (path, expected) in [("/flow", "From things"), ("/events", "ThingHappened"), ("/actions", "No operator")] {
        let text = http_client().get(page.url(path)).send().await.unwrap().text().await.unwrap();
        assert!(text.contains(expected) && text.contains("DATABASE_URL_PEER"), "{path}: {text}");
    }
    let requeue = http_client().get(page.url("/change?service=things&repair=requeue"));
    assert!(requeue.send().await.unwrap().text().await.unwrap().contains("Requeue in things?"));
}

#[tokio::test]
async fn a_database_that_refuses_to_answer_hides_no_other_service() {
    let ((_outbox, ctl), (other, others_ctl)) = (failed_event().await, failed_event().await);
    sqlx::query("ALTER TABLE outbox_deliveries RENAME TO gone").execute(&other.db).await.unwrap();
    let page = PageServer::start(&ctl.with_peer(&others_ctl.url()), &WITH_TOKEN).await;
    for (path, expected) in [("/flow", "From things"), ("/events", "ThingHappened")] {
        let text = http_client().get(page.url(path)).send().await.unwrap().text().await.unwrap();
        assert!(text.contains(expected) && text.contains("DATABASE_URL_PEER"), "{path}: {text}");
    }
}

#[tokio::test]
async fn resolve_shows_the_incidents_that_it_closes() {
    let (outbox, ctl) = failed_event().await;
    let loss = "INSERT INTO data_loss_incidents (incident_id, kind, stream, first_sequence, last_sequence, events)
                VALUES (gen_random_uuid(), 'messages_missed', 'OTHERS', 3, 7, 5)";
    sqlx::query(loss).execute(&outbox.db).await.unwrap();
    let page = PageServer::start(&ctl, &WITH_TOKEN).await;
    let question =
        http_client().get(page.url("/change?service=things&repair=resolve&of=messages_missed")).send().await.unwrap();
    let question = question.text().await.unwrap();
    assert!(question.contains("messages_missed") && question.contains("OTHERS"), "{question}");
}
