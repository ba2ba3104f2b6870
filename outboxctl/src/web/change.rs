//! Previews a repair, and runs it after confirmation.

use std::time::Duration;

use axum::extract::{Form, FromRequest, Query, Request, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use maud::{Markup, html};
use outbox_core::admin::{DryRun, Operator, OperatorError};
use outbox_core::telemetry::error_chain;
use serde::Deserialize;
use tokio::time::timeout;
use uuid::Uuid;

use super::filter::Filter;
use super::repair::{Repair, RepairReport};
use super::{Ui, layout};

const FORM_TIMEOUT: Duration = Duration::from_secs(10);

/// The query string of both the preview and its confirmation.
#[derive(Deserialize)]
pub(super) struct Change {
    repair: Repair,
    #[serde(flatten)]
    filter: Filter,
}

#[derive(Deserialize)]
struct Confirmation {
    /// The count in the preview.
    shown: i64,
    name: String,
}

/// Opens the preview of a repair, if changes are allowed.
pub(super) fn repair_button(ui: &Ui, repair: Repair, filter: &Filter) -> Markup {
    html! {
        @if ui.allow_changes {
            form.repair action="/change" {
                @for (name, value) in crate::format::fields(filter) { input type="hidden" name=(name) value=(value); }
                button name="repair" value=(repair) { (repair.verb()) @if filter.of.is_empty() { " all" } "…" }
            }
        }
    }
}

async fn find_service(ui: &Ui, name: &str) -> Result<Operator, OperatorError> {
    let (reachable, errors) = ui.reachable().await;
    match reachable.into_iter().find(|(_, service)| service == name) {
        Some((operator, _)) => Ok(operator.clone()),
        None => Err(errors.into_iter().next().unwrap_or(OperatorError::NoSource)),
    }
}

pub(super) async fn preview(State(ui): State<Ui>, Query(change): Query<Change>) -> Response {
    respond(&ui, confirmation(&ui, &change, None).await)
}

/// Runs the repair, unless it affects more than the preview showed.
pub(super) async fn confirm(
    State(ui): State<Ui>,
    Query(change): Query<Change>,
    request: Request,
) -> Response {
    // Not the change itself, which may take minutes.
    let Confirmation { shown, name } =
        match timeout(FORM_TIMEOUT, Form::from_request(request, &())).await {
            Ok(Ok(Form(confirmed))) => confirmed,
            Ok(Err(rejection)) => return rejection.into_response(),
            Err(_elapsed) => return StatusCode::REQUEST_TIMEOUT.into_response(),
        };
    let content = async {
        let operator = find_service(&ui, &change.filter.service)
            .await?
            .with_name(name.trim());
        if change
            .repair
            .run(
                &operator,
                &ui.services,
                &ui.broker,
                &change.filter,
                DryRun::Yes,
            )
            .await?
            .count
            > shown
        {
            let reason =
                "Nothing was changed: the data has changed since you saw it. Reload the page.";
            return confirmation(&ui, &change, Some(reason)).await;
        }
        let report = change
            .repair
            .run(
                &operator,
                &ui.services,
                &ui.broker,
                &change.filter,
                DryRun::No,
            )
            .await?;
        Ok(done(&change, &report))
    };
    respond(&ui, content.await)
}

fn respond(ui: &Ui, content: Result<Markup, OperatorError>) -> Response {
    let (status, content) = match content {
        Ok(content) => (StatusCode::OK, content),
        Err(error) => {
            let content = html! { h1 { "Failed" } p.error { (error_chain(&error)) } };
            (StatusCode::BAD_GATEWAY, content)
        }
    };
    (
        status,
        layout::page(ui, "/change", "Change", false, &content),
    )
        .into_response()
}

async fn confirmation(
    ui: &Ui,
    change: &Change,
    warning: Option<&str>,
) -> Result<Markup, OperatorError> {
    let operator = find_service(ui, &change.filter.service).await?;
    let RepairReport { count, summary } = change
        .repair
        .run(
            &operator,
            &ui.services,
            &ui.broker,
            &change.filter,
            DryRun::Yes,
        )
        .await?;
    Ok(html! {
        h1 { (change.repair.verb()) " in " (change.filter.service) "?" }
        p.quiet { (change.repair.description()) }
        @if let Some(warning) = warning { p.error role="alert" { (warning) } }
        (summary)
        @if count == 0 {
            p { "There is nothing to do." }
        } @else {
            form.confirm method="post" {
                input type="hidden" name="shown" value=(count);
                label { "Your name, for the audit log" input name="name" value=(operator.name()) required maxlength="100" data-remember; }
                button.danger { (change.repair.verb()) " " (count) }
            }
        }
    })
}

fn done(change: &Change, report: &RepairReport) -> Markup {
    html! {
        h1 { "Done" }
        (report.summary)
        p { a href="/actions" { "Audit log" } }
        @if change.filter.of.parse::<Uuid>().is_ok() { p { a href={ "/timeline?of=" (change.filter.of) } { "Timeline" } } }
    }
}
