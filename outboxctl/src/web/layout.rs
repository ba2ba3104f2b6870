//! Page layout: head, navigation and search.

use axum::extract::State;
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use maud::{DOCTYPE, Html, html};

use super::Ui;

const READ_ONLY: &str =
    "This web UI only reads. For repairs, use outboxctl, or start the UI with --allow-changes.";

const TABS: [(&str, &str); 5] = [
    ("/flow", "Flow"),
    ("/events", "Events"),
    ("/dead-letters", "Dead letters"),
    ("/parked", "Parked"),
    ("/actions", "Actions"),
];

/// Replaces the empty response to an unknown path, and a parser's complaint about a malformed one,
/// with a page from which the visitor can go on.
pub(super) async fn error_page(State(ui): State<Ui>, response: Response) -> Response {
    let content_type = response.headers().get(CONTENT_TYPE);
    if content_type.is_some_and(|kind| kind.as_bytes().starts_with(b"text/html")) {
        return response;
    }
    let (title, advice) = match response.status() {
        StatusCode::NOT_FOUND => ("No such page", "Choose a page above, or search for an id."),
        StatusCode::BAD_REQUEST => (
            "This address is malformed",
            "An id or another part of it is missing or mistyped. Choose a page above, or search for an id.",
        ),
        _ => return response,
    };
    let content = html! { h1 { (title) } p { (advice) } };
    (response.status(), page(&ui, "", title, false, &content)).into_response()
}

pub(super) fn page(ui: &Ui, path: &str, title: &str, is_live: bool, content: &Html) -> Html {
    html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                meta name="color-scheme" content="light dark";
                title { (title) " · outboxctl" }
                link rel="icon" href="/icon.svg";
                link rel="stylesheet" href="/style.css";
                script src="/script.js" defer {}
            }
            body {
                a.skip href="#content" { "Skip to the content" }
                header {
                    nav aria-label="Pages" {
                        @for (address, name) in ui.home.iter().chain(&TABS) {
                            a href=(address) aria-current=[(*address == path).then_some("page")] { (name) }
                        }
                    }
                    form.search action="/timeline" role="search" {
                        label for="of" { "Find" }
                        input #of name="of" type="search" required placeholder="event, aggregate or request id"
                            autocomplete="off" spellcheck="false";
                    }
                    @if !ui.allow_changes { p.read-only { (READ_ONLY) } }
                }
                main #content data-live[is_live] tabindex="-1" { (content) }
                p #paused role="status" hidden { "Updates are paused while you select text or point at a table." }
                p #connection role="status" hidden { "This page has lost contact with outboxctl, so the present state is unknown." }
            }
        }
    }
}
