//! The audit log.

use axum::extract::{Path, Query, State};
use axum::response::Response;
use futures::future::join_all;
use maud::{Html, html};
use serde::Deserialize;
use serde_json::Value;
use uuid::Uuid;

use super::components::{
    MAX_BYTES, aggregate_link, alerts, escape, event_link, id_link, table, text, verbatim,
};
use super::{LiveRequest, Ui, ask};
use crate::admin::{self, OperatorError, RecordedAction};
use crate::format::{time, url};

const PAGE_SIZE: usize = 50;

/// How many rows of one action its page shows.
const MAX_PARTS: usize = 20;

/// The last action of the previous page.
#[derive(Clone, Default, Deserialize)]
pub(super) struct Cursor {
    before: Option<String>,
    #[serde(default)]
    id: Uuid,
}

pub(super) async fn page(
    State(ui): State<Ui>,
    Query(cursor): Query<Cursor>,
    request: LiveRequest,
) -> Response {
    let render = move |ui: Ui| {
        let cursor = cursor.clone();
        async move {
            Ok::<_, OperatorError>(html! {
                h1 { "Actions" }
                p.quiet { "Every change that an operator made with outboxctl or with the web UI." }
                (log(&ui, &cursor).await)
            })
        }
    };
    request.live(ui, "Actions", render).await
}

/// One page of the actions of all services, newest first.
pub(super) async fn log(ui: &Ui, cursor: &Cursor) -> Html {
    let before = cursor.before.as_deref().map(|time| (time, cursor.id));
    let (reachable, mut errors) = ui.reachable().await;
    // One more than fits tells whether there is a next page.
    let limit = PAGE_SIZE as i64 + 1;
    let queries = reachable
        .iter()
        .map(|(operator, _)| ask(operator, admin::actions(operator, before, limit)));
    let mut actions = Vec::new();
    for ((_, service), answer) in std::iter::zip(&reachable, join_all(queries).await) {
        match answer {
            Ok(found) => actions.extend(found.into_iter().map(|action| (service, action))),
            Err(error) => errors.push(error),
        }
    }
    // RFC 3339 in one time zone sorts as text.
    actions
        .sort_by(|(_, a), (_, b)| (&b.started_at, b.action_id).cmp(&(&a.started_at, a.action_id)));
    let older = (actions.len() > PAGE_SIZE).then(|| {
        actions.truncate(PAGE_SIZE);
        let (_, last) = &actions[PAGE_SIZE - 1];
        let id = last.action_id.to_string();
        url("/actions", &[("before", &last.started_at), ("id", &id)])
    });
    let rows = actions.iter().map(|(service, action)| row(service, action));
    html! {
        (alerts(&errors))
        @if !actions.is_empty() {
            (table(["Time", "Operator", "Command", "Service", "Count", "Events"], rows))
        } @else if errors.is_empty() {
            p { @if before.is_some() { "There is no older action." } @else { "No operator has changed anything." } }
        }
        @if actions.iter().any(|(_, action)| action.ended_at.is_none()) {
            p.quiet { "An action that is not finished is still running, or was cut off. Its count says how far it got." }
        }
        nav aria-label="More actions" {
            @if before.is_some() { a href="/actions" { "Newest" } }
            @if let Some(older) = older { a href=(older) { "Older" } }
        }
    }
}

fn row(service: &str, action: &RecordedAction) -> [Html; 6] {
    let total = action.total.filter(|total| *total != action.count);
    [
        html! { time datetime=(action.started_at) { (time(&action.started_at)) } },
        text(&action.operator),
        html! { a href={ "/actions/" (action.action_id) } { (escape(&action.command)) } },
        text(service),
        html! {
            (action.count)
            @if let Some(total) = total { " of " (total) }
            @if action.ended_at.is_none() { span.error { ", not finished" } }
        },
        html! { (first_event(action)) (filter(action)) },
    ]
}

/// Such as "OrderCreated of order 42, and 119 more".
fn first_event(action: &RecordedAction) -> Html {
    html! {
        @if let Some(event) = &action.first_event {
            @if let Some(event_type) = &event.event_type { (escape(event_type)) " " }
            @if let Some(id) = event.event_id { (event_link(id)) } @else { "a malformed message" }
            @if let (Some(kind), Some(key)) = (&event.aggregate_type, &event.aggregate_id) { " of " (aggregate_link(kind, key)) }
            @if action.count > 1 { ", and " (action.count - 1) " more" }
        }
    }
}

/// The fields of a request that are set, such as `type: OrderCreated`.
fn filter(action: &RecordedAction) -> Html {
    let Some(request) = &action.request else {
        return html! {};
    };
    let fields = request.as_object().into_iter().flatten();
    let lines: Vec<Html> = fields
        .filter_map(|(name, value)| match value {
            Value::Null => None,
            Value::Array(ids) => match &ids[..] {
                [] => None,
                // The id may be that of a dead letter, which Find does not know once it is retried.
                [_] if action.first_event.is_some() => Some(text("chosen by its id")),
                [Value::String(id)] => Some(id_link(&url("/timeline", &[("of", id)]), id)),
                _ => Some(text("a list of ids")),
            },
            Value::String(value) => Some(text(format!("{name}: {value}"))),
            other => Some(text(format!("{name}: {other}"))),
        })
        .collect();
    html! {
        @if lines.is_empty() { div.quiet { "all" } }
        @for line in &lines { div.quiet { (line) } }
    }
}

pub(super) async fn details(
    State(ui): State<Ui>,
    Path(id): Path<Uuid>,
    request: LiveRequest,
) -> Response {
    request
        .live(ui, "Action", move |ui| render_details(ui, id))
        .await
}

async fn render_details(ui: Ui, id: Uuid) -> Result<Html, OperatorError> {
    let (reachable, mut errors) = ui.reachable().await;
    let queries = reachable.iter().map(|(operator, _)| {
        let query = admin::action_details(operator, id, MAX_PARTS as i64, MAX_BYTES as i32);
        ask(operator, query)
    });
    let mut parts = Vec::new();
    for answer in join_all(queries).await {
        match answer {
            Ok(found) => parts.extend(found),
            Err(error) => errors.push(error),
        }
    }
    let is_cut = parts.len() >= MAX_PARTS || parts.iter().any(|part| part.len() >= MAX_BYTES);
    Ok(html! {
        h1 { "Action" }
        p.subject { code { (id) } }
        (alerts(&errors))
        @if parts.is_empty() && errors.is_empty() { p { "No service knows this action." } }
        @if is_cut { p.quiet { "This is the beginning. The table operator_actions has the rest." } }
        @for part in &parts { (verbatim(part.as_bytes())) }
    })
}
