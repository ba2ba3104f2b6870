//! A change: first the page shows what it would touch, then it asks, and then the change is on record.

use std::time::Duration;

use axum::extract::{Form, FromRequest, Query, Request, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use maud::{Markup, html};
use outbox_core::admin::{DryRun, Operator, OperatorError};
use outbox_core::error_chain;
use serde::{Deserialize, Serialize};
use subtle::ConstantTimeEq;
use tokio::time::timeout;
use uuid::Uuid;

use super::repair::{Effect, Repair};
use super::{Page, shell};

/// How long a client may take to send its form.
const SENT_WITHIN: Duration = Duration::from_secs(10);

/// What to change, as a link or a form names it.
#[derive(Debug, Clone, Deserialize, Serialize)]
pub(super) struct Change {
    /// The service whose database changes.
    pub(super) service: String,
    pub(super) repair: Repair,
    /// An event, an aggregate, a worker or a kind of loss; nothing for a repair of everything.
    #[serde(default)]
    pub(super) of: String,
}

/// A form that a person has confirmed.
#[derive(Debug, Clone, Deserialize)]
pub(super) struct Confirmed {
    service: String,
    repair: Repair,
    #[serde(default)]
    of: String,
    /// How many things the page showed.
    shown: i64,
    who: String,
    #[serde(default)]
    token: String,
}

/// Who may change something.
#[derive(Debug, Clone)]
pub(super) struct Permission {
    /// What a person must know; `None` for a page without secrets.
    pub(super) token: Option<String>,
}

/// A button that leads to a change, if the page has changes. Without `of`, the change is of everything.
pub(super) fn offer(page: &Page, service: &str, repair: Repair, of: impl ToString) -> Markup {
    let of = of.to_string();
    html! {
        @if page.permission.is_some() {
            form.offer action="/change" {
                input type="hidden" name="service" value=(service);
                input type="hidden" name="repair" value=(repair);
                input type="hidden" name="of" value=(of);
                button { (repair.verb()) @if of.is_empty() { " all" } "…" }
            }
        }
    }
}

async fn find_service(page: &Page, name: &str) -> Result<Operator, OperatorError> {
    let (answering, silent) = page.answering().await;
    match answering.into_iter().find(|(_, service)| service == name) {
        Some((operator, _)) => Ok(operator.clone()),
        None => Err(silent.into_iter().next().unwrap_or(OperatorError::NoSource)),
    }
}

/// Shows what the change would touch, and changes nothing.
pub(super) async fn preview(State(page): State<Page>, Query(change): Query<Change>) -> Response {
    let content = ask(&page, &change, None).await;
    answer(&page, StatusCode::OK, content)
}

/// Makes the change, if it touches no more than the person has seen.
pub(super) async fn confirm(State(page): State<Page>, request: Request) -> Response {
    // Not the change itself, which may take minutes.
    let confirmed = match timeout(SENT_WITHIN, Form::<Confirmed>::from_request(request, &())).await {
        Ok(Ok(Form(confirmed))) => confirmed,
        Ok(Err(rejection)) => return rejection.into_response(),
        Err(_elapsed) => return StatusCode::REQUEST_TIMEOUT.into_response(),
    };
    let Confirmed { service, repair, of, shown, who, token } = confirmed;
    let change = Change { service, repair, of };
    let expected = page.permission.as_ref().and_then(|permission| permission.token.as_deref());
    if expected.is_some_and(|expected| !bool::from(expected.as_bytes().ct_eq(token.as_bytes()))) {
        let content = ask(&page, &change, Some("Nothing was changed: the token is wrong.")).await;
        return answer(&page, StatusCode::FORBIDDEN, content);
    }
    let content = async {
        let operator = find_service(&page, &change.service).await?.named(who.trim());
        if change.repair.run(&operator, &page.services, &page.broker, &change.of, DryRun::Yes).await?.count > shown {
            let reason = "Nothing was changed: the data has changed since you saw it. Look again.";
            return ask(&page, &change, Some(reason)).await;
        }
        let effect = change.repair.run(&operator, &page.services, &page.broker, &change.of, DryRun::No).await?;
        Ok(done(&change, &effect))
    };
    answer(&page, StatusCode::OK, content.await)
}

fn answer(page: &Page, status: StatusCode, content: Result<Markup, OperatorError>) -> Response {
    let (status, content) = match content {
        Ok(content) => (status, content),
        Err(error) => {
            let content = html! { h1 { "It did not work" } p.error { (error_chain(&error)) } };
            (StatusCode::BAD_GATEWAY, content)
        }
    };
    (status, shell::page(page, "/change", "Change", false, &content)).into_response()
}

/// The question, with all that the change would touch.
async fn ask(page: &Page, change: &Change, warning: Option<&str>) -> Result<Markup, OperatorError> {
    let operator = find_service(page, &change.service).await?;
    let Effect { count, facts } =
        change.repair.run(&operator, &page.services, &page.broker, &change.of, DryRun::Yes).await?;
    let needs_token = page.permission.as_ref().is_some_and(|permission| permission.token.is_some());
    Ok(html! {
        h1 { (change.repair.verb()) " in " (change.service) "?" }
        p.quiet { (change.repair.meaning()) }
        @if let Some(warning) = warning { p.error role="alert" { (warning) } }
        (facts)
        @if count == 0 {
            p { "There is nothing to do." }
        } @else {
            form.confirm method="post" action="/change" {
                input type="hidden" name="service" value=(change.service);
                input type="hidden" name="repair" value=(change.repair);
                input type="hidden" name="of" value=(change.of);
                input type="hidden" name="shown" value=(count);
                label { "Your name, for the record" input name="who" value=(operator.who()) required maxlength="100" data-remember; }
                @if needs_token {
                    label { "Token" input name="token" type="password" required autocomplete="current-password" data-remember; }
                }
                button.danger { (change.repair.verb()) " " (count) }
            }
        }
    })
}

fn done(change: &Change, effect: &Effect) -> Markup {
    html! {
        h1 { "Done" }
        (effect.facts)
        p { a href="/actions" { "It is on record." } }
        @if change.of.parse::<Uuid>().is_ok() { p { a href={ "/story?of=" (change.of) } { "See what happens next." } } }
    }
}
