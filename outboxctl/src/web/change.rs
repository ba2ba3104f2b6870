//! Previews a repair, runs it after confirmation, and shows how far it has come.
//!
//! `GET /change` keeps its preview under a new id. `POST /change/{id}` starts the repair of just
//! that preview, and `GET /change/{id}` follows it. The repair runs in a task of its own, because
//! the server drops a request's future as soon as the browser leaves the page.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::{Path, Query, Request, State};
use axum::http::StatusCode;
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::get;
use maud::{Html, html};
use outbox_core::db::with_timeout;
use outbox_core::telemetry::error_chain;
use serde::Deserialize;
use service_kit::http::RawBody;
use uuid::Uuid;

use super::components::escape;
use super::filter::Filter;
use super::jobs::{Job, JobState};
use super::repair::{Preview, Repair};
use super::{LiveRequest, Ui, actions, layout};
use crate::admin::{Operator, OperatorError};

/// A preview reads every selected message, so it may take longer than a page.
const PREVIEW_TIMEOUT: Duration = Duration::from_secs(30);

const MAX_NAME_LENGTH: usize = 100;

#[derive(Deserialize)]
struct Change {
    repair: Repair,
    #[serde(flatten)]
    filter: Filter,
}

#[derive(Default, Deserialize)]
struct Confirmation {
    name: String,
}

pub(super) fn routes(ui: &Ui) -> Router<Ui> {
    Router::new()
        .route("/change", get(preview))
        .route("/change/{id}", get(follow).post(confirm))
        .route_layer(from_fn_with_state(ui.clone(), refuse_if_read_only))
}

async fn refuse_if_read_only(State(ui): State<Ui>, request: Request, next: Next) -> Response {
    if ui.allow_changes {
        return next.run(request).await;
    }
    // The layout says why.
    respond(
        &ui,
        StatusCode::FORBIDDEN,
        &html! { h1 { "No repairs here" } },
    )
}

/// Opens the preview of a repair, if changes are allowed.
pub(super) fn repair_button(ui: &Ui, repair: Repair, filter: &Filter) -> Html {
    html! {
        @if ui.allow_changes {
            form.repair action="/change" {
                @for (name, value) in crate::format::fields(filter) { input type="hidden" name=(name) value=(value); }
                button name="repair" value=(repair) { (repair.verb()) @if filter.of.is_empty() { " all" } "…" }
            }
        }
    }
}

fn respond(ui: &Ui, status: StatusCode, content: &Html) -> Response {
    (
        status,
        layout::page(ui, "/change", "Change", false, content),
    )
        .into_response()
}

async fn find_service(ui: &Ui, name: &str) -> Result<Operator, OperatorError> {
    let (reachable, errors) = ui.reachable().await;
    let unknown = || OperatorError::Refused(format!("there is no service {name:?}"));
    match reachable.into_iter().find(|(_, service)| service == name) {
        Some((operator, _)) => Ok(operator.clone()),
        None => Err(errors.into_iter().next().unwrap_or_else(unknown)),
    }
}

async fn preview(State(ui): State<Ui>, Query(change): Query<Change>) -> Response {
    let content = async {
        let operator = find_service(&ui, &change.filter.service).await?;
        let preview = Preview::load(&ui, operator.clone(), change.repair, change.filter);
        let preview = with_timeout(PREVIEW_TIMEOUT, preview).await;
        let preview = preview.map_err(|error| operator.context(error))?;
        if preview.count == 0 {
            return Ok(
                html! { (question(&preview)) p { "There is nothing to do." } (preview.summary) },
            );
        }
        let job = ui.jobs.add(preview)?;
        Ok(confirmation(&job, None))
    };
    match content.await {
        Ok(content) => respond(&ui, StatusCode::OK, &content),
        Err(error) => {
            let (status, heading) = match error {
                OperatorError::Refused(_) | OperatorError::NoSubscription { .. } => {
                    (StatusCode::BAD_REQUEST, "Refused")
                }
                _ => (
                    StatusCode::BAD_GATEWAY,
                    "The effect of this repair is unknown",
                ),
            };
            let reason = escape(&error_chain(&error));
            let content = html! {
                h1 { (heading) }
                p.error { (reason) }
                p { "Nothing was changed." }
                @if status == StatusCode::BAD_GATEWAY {
                    p { "If the repair is too large to preview here, run it with outboxctl, which waits longer." }
                }
            };
            respond(&ui, status, &content)
        }
    }
}

fn question(preview: &Preview) -> Html {
    html! {
        h1 { (preview.repair.verb()) " in " (escape(&preview.filter.service)) "?" }
        (selection(preview))
        p.quiet { (preview.repair.description()) }
        @for warning in &preview.warnings { p.error { (escape(warning)) } }
    }
}

fn selection(preview: &Preview) -> Html {
    html! { p.subject { b { (preview.repair.counted(preview.count)) } ". Filter: " (escape(&preview.filter.describe())) } }
}

fn confirmation(job: &Job, warning: Option<&str>) -> Html {
    let preview = &job.preview;
    html! {
        (question(preview))
        @if let Some(warning) = warning { p.error role="alert" { (warning) } }
        form.confirm method="post" action={ "/change/" (job.id) } {
            label {
                "Your name, for the audit log"
                input name="name" value=(preview.operator.name()) required pattern=".*\\S.*" maxlength=(MAX_NAME_LENGTH) data-remember;
            }
            button.danger { (preview.repair.verb()) " " (preview.count) }
        }
        (preview.summary)
    }
}

/// Starts the repair. A second confirmation of the same preview starts nothing.
async fn confirm(State(ui): State<Ui>, Path(id): Path<Uuid>, RawBody(form): RawBody) -> Response {
    let Some(job) = ui.jobs.get(id) else {
        let content = html! {
            h1 { "This preview has expired" }
            p { "This confirmation has changed nothing. Open the repair again, to see what it would do now." }
        };
        return respond(&ui, StatusCode::GONE, &content);
    };
    let Confirmation { name } = serde_urlencoded::from_bytes(&form).unwrap_or_default();
    let name = name.trim();
    if !(1..=MAX_NAME_LENGTH).contains(&name.chars().count()) || name.contains(char::is_control) {
        let content = confirmation(&job, Some("Nothing was changed: enter your name."));
        return respond(&ui, StatusCode::UNPROCESSABLE_ENTITY, &content);
    }
    if job.start() {
        tokio::spawn(run(ui, job, name.to_owned()));
    }
    Redirect::to(&format!("/change/{id}")).into_response()
}

/// Supervises the repair. Otherwise its page would say "Running" for ever after a panic.
async fn run(ui: Ui, job: Arc<Job>, name: String) {
    let running = Arc::clone(&job);
    let repair = tokio::spawn(async move {
        let Job { preview, .. } = &*running;
        let report = preview.run(&ui, &name, |done| running.advance(done)).await;
        report.map_err(|error| error_chain(&preview.operator.context(error)))
    });
    job.end(repair.await.unwrap_or_else(|error| Err(error.to_string())));
}

async fn follow(State(ui): State<Ui>, Path(id): Path<Uuid>, request: LiveRequest) -> Response {
    request.live(ui, "Change", move |ui| progress(ui, id)).await
}

async fn progress(ui: Ui, id: Uuid) -> Result<Html, OperatorError> {
    let Some(job) = ui.jobs.get(id) else {
        return Ok(html! {
            h1 { "This repair is not running here" }
            p { "The web UI has restarted, or the repair is too old. The audit log shows how far it got." }
            (actions::log(&ui, &actions::Cursor::default()).await)
        });
    };
    let preview = &job.preview;
    let JobState {
        has_started,
        done,
        result,
    } = job.progress();
    if !has_started {
        return Ok(confirmation(&job, None));
    }
    let of_all = format!("{done} of {}", preview.repair.counted(preview.count));
    Ok(html! {
        @match result {
            None => {
                h1 { "Running" }
                p role="status" { "The repair has worked through " (of_all) ". It continues if you leave this page." }
                progress value=(done) max=(preview.count) {}
            }
            Some(Ok(report)) => {
                h1 {
                    @if report.count == 0 { "Nothing was changed" }
                    @else if report.count < preview.count { "Partly done" }
                    @else if preview.must_wait() { "Retried, but a handler is paused" }
                    @else { "Done" }
                }
                @if preview.must_wait() { @for warning in &preview.warnings { p.error { (escape(warning)) } } }
                p { (preview.repair.past_tense()) " " (report.count) " of " (preview.repair.counted(preview.count)) " in " (escape(&preview.filter.service)) "." }
                (report.summary)
            }
            Some(Err(reason)) => {
                h1 { "Stopped" }
                p.error role="alert" { (escape(&reason)) }
                p { "The repair stopped after " (of_all) ". What it has changed stays changed, and is in the audit log." }
            }
        }
        p.subject.quiet { "Filter: " (escape(&preview.filter.describe())) }
        @if let Some(list) = preview.list() { p { a href=(list) { "Back to the list" } } }
        p { a href="/actions" { "Audit log" } }
        @if let Some(event_id) = preview.event_id() { p { a href={ "/timeline?of=" (event_id) } { "Timeline" } } }
    })
}
