//! Changes from the web UI.

use reqwest::StatusCode;
use test_support::browser::Browser;
use test_support::outboxctl::{Ctl, fail, snapshot};
use test_support::sql::run;
use test_support::things::TestOutbox;
use test_support::ui_server::{TOKEN, UiServer, WITH_CHANGES};
use test_support::{assert_contains, http_client};
use uuid::Uuid;

use crate::support::load_page;

async fn failed_event() -> (TestOutbox, Ctl) {
    let outbox = TestOutbox::new().await;
    let ctl = Ctl::of(&outbox).await;
    let aggregate = Uuid::now_v7();
    outbox.append(aggregate, 1).await;
    outbox.append(aggregate, 2).await;
    fail(&outbox, aggregate, 1).await;
    (outbox, ctl)
}

#[tokio::test]
#[ignore = "needs Chromium"]
async fn a_change_is_previewed_confirmed_and_recorded() {
    let browser = Browser::start().await;
    let (_outbox, ctl) = failed_event().await;
    let ui = UiServer::start(&ctl, &WITH_CHANGES).await;
    let before = snapshot(&ctl.db).await;

    browser.open(ui.login_url()).await;
    browser.click("Requeue…").await;
    browser.shows("Requeue in things?").await;
    browser.shows("This unblocks 1 event.").await;
    browser.write("name", "bob").await;
    assert_eq!(snapshot(&ctl.db).await, before, "nothing has changed yet");

    browser.click("Requeue 1").await;
    browser.shows("Done").await;
    assert_eq!(
        ctl.last_action().await,
        ("bob".to_owned(), "requeue".to_owned(), 1, true)
    );
    browser.click("Audit log").await;
    browser.shows("bob").await;
    browser.close().await;
}

#[tokio::test]
async fn the_ui_refuses_other_sites_and_changes_nothing_unless_allowed() {
    let (_outbox, ctl) = failed_event().await;
    let closed = UiServer::start(&ctl, &[]).await;
    let open = UiServer::start(&ctl, &WITH_CHANGES).await;
    let before = snapshot(&ctl.db).await;
    let job = open.preview("service=things&repair=requeue").await;
    let post = |ui: &UiServer, token| ui.confirm(&job, "eve").basic_auth("eve", Some(token));
    assert_eq!(
        UiServer::status(post(&closed, TOKEN)).await,
        StatusCode::FORBIDDEN
    );
    let foreign = post(&open, TOKEN).header("origin", "https://attacker.example");
    assert_eq!(UiServer::status(foreign).await, StatusCode::FORBIDDEN);
    let rebound = http_client()
        .get(open.url("/flow"))
        .header("host", "attacker.example");
    assert_eq!(
        UiServer::status(rebound).await,
        StatusCode::MISDIRECTED_REQUEST
    );
    // A variable that is set to nothing is no token.
    let unnamed = UiServer::start(&ctl, &["--allow-changes", "--ui-token", ""]).await;
    assert_eq!(
        UiServer::status(post(&unnamed, "")).await,
        StatusCode::UNAUTHORIZED
    );
    assert_eq!(snapshot(&ctl.db).await, before);

    let ui = http_client()
        .get(open.url("/flow"))
        .bearer_auth(TOKEN)
        .send()
        .await
        .unwrap();
    let policy = ui.headers()["content-security-policy"]
        .to_str()
        .unwrap()
        .to_owned();
    assert!(
        policy.starts_with("default-src 'none'; script-src 'self';") && !policy.contains("unsafe"),
        "{policy}"
    );
    assert!(!ui.text().await.unwrap().contains(TOKEN));
    assert_eq!(
        UiServer::status(post(&open, TOKEN)).await,
        StatusCode::OK,
        "the same form from the page itself works"
    );
    open.await_text(&job, "Requeued 1 of 1").await;
    assert_eq!(ctl.last_action().await.0, "eve");
}

#[tokio::test]
#[ignore = "long drill"]
async fn an_unreachable_database_hides_no_other_service() {
    let (_outbox, ctl) = failed_event().await;
    let ctl = ctl.with_peer("postgres://stranger:secret@127.0.0.1:1/nothing");
    let ui = UiServer::start(&ctl, &WITH_CHANGES).await;
    for (path, expected) in [
        ("/flow", "From things"),
        ("/events", "ThingHappened"),
        ("/actions", "is unknown"),
    ] {
        let text = ui.get(path).await;
        assert!(
            text.contains(expected) && text.contains("DATABASE_URL_PEER"),
            "{path}: {text}"
        );
    }
    assert!(
        ui.get("/change?service=things&repair=requeue")
            .await
            .contains("Requeue in things?")
    );
}

#[tokio::test]
async fn a_database_error_hides_no_other_service() {
    let ((_outbox, ctl), (other, others_ctl)) = (failed_event().await, failed_event().await);
    run(&other.db, "ALTER TABLE outbox_deliveries RENAME TO gone").await;
    let ui = UiServer::start(&ctl.with_peer(&others_ctl.url()), &WITH_CHANGES).await;
    for (path, expected) in [("/flow", "From things"), ("/events", "ThingHappened")] {
        let text = load_page(&ui, path).await;
        assert!(
            text.contains(expected) && text.contains("DATABASE_URL_PEER"),
            "{path}: {text}"
        );
    }
}

#[tokio::test]
async fn resolve_shows_the_incidents_that_it_closes() {
    let (outbox, ctl) = failed_event().await;
    let loss = "INSERT INTO data_loss_incidents (incident_id, kind, stream, first_sequence, last_sequence, events)
                VALUES (gen_random_uuid(), 'messages_missed', 'OTHERS', 3, 7, 5)";
    run(&outbox.db, loss).await;
    let ui = UiServer::start(&ctl, &WITH_CHANGES).await;
    let preview = load_page(
        &ui,
        "/change?service=things&repair=resolve&of=messages_missed",
    )
    .await;
    assert_contains(&preview, &["messages_missed", "OTHERS"]);
}

#[tokio::test]
async fn reading_needs_the_token_and_failed_logins_are_logged() {
    let (_outbox, ctl) = failed_event().await;
    let ui = UiServer::start(&ctl, &["--ui-token", TOKEN]).await;
    for path in [
        "/flow",
        "/events",
        "/timeline?of=x",
        "/dead-letters",
        "/parked",
        "/actions",
    ] {
        let get = || http_client().get(ui.url(path));
        for request in [
            get(),
            get().header("accept", "text/event-stream"),
            get().basic_auth("eve", Some("guess")),
        ] {
            assert_eq!(
                UiServer::status(request).await,
                StatusCode::UNAUTHORIZED,
                "{path}"
            );
        }
        assert_eq!(
            UiServer::status(get().basic_auth("", Some(TOKEN))).await,
            StatusCode::OK,
            "{path}"
        );
    }
    assert_eq!(
        UiServer::status(http_client().get(ui.url("/health/status"))).await,
        StatusCode::OK
    );
    let log = ui.into_log().await;
    assert!(
        log.matches("failed login").count() == 6 && !log.contains("guess") && !log.contains(TOKEN),
        "{log}"
    );

    let public = UiServer::start(&ctl, &["--ui-allow-anonymous"]).await;
    assert_eq!(
        UiServer::status(http_client().get(public.url("/flow"))).await,
        StatusCode::OK
    );
    let changes = http_client().get(public.url("/flow"));
    let changes = changes.header("accept", "text/event-stream").send().await;
    assert_eq!(changes.unwrap().headers()["x-accel-buffering"], "no");
}

#[tokio::test]
async fn a_form_of_another_site_or_port_is_refused() {
    let (_outbox, ctl) = failed_event().await;
    let ui = UiServer::start(&ctl, &WITH_CHANGES).await;
    let job = ui.preview("service=things&repair=requeue").await;
    let post_from = |origin: &str| {
        let form = ui.confirm(&job, "eve");
        UiServer::status(form.bearer_auth(TOKEN).header("origin", origin))
    };
    for origin in ["http://127.0.0.1:1", "https://attacker.example", "null"] {
        assert_eq!(post_from(origin).await, StatusCode::FORBIDDEN, "{origin}");
    }
    assert_eq!(post_from(&ui.url("")).await, StatusCode::OK);
}
