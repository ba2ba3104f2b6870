//! The timeline of an event, an aggregate or a request, through both services.

use axum::extract::{Query, State};
use axum::response::Response;
use maud::{Html, html};
use serde::Deserialize;

use super::change::repair_button;
use super::components::{
    aggregate_link, alerts, clock, escape, event_link, fields, state, table, text, verbatim,
};
use super::filter::Filter;
use super::repair::Repair;
use super::{LiveRequest, Ui};
use crate::admin::{EventRow, Operator, OperatorError};
use crate::format::{elapsed, time};
use crate::timeline::{Remedy, Timeline, Wait, event_fields};

/// An aggregate can have thousands of events, and the page is sent again whenever it changes. An event
/// has about four steps.
const MAX_EVENTS: usize = 100;
const MAX_STEPS: usize = 4 * MAX_EVENTS;

#[derive(Debug, Clone, Deserialize)]
pub(super) struct Params {
    /// An event_id, an aggregate id or a correlation id.
    of: String,
}

pub(super) async fn page(
    State(ui): State<Ui>,
    Query(params): Query<Params>,
    request: LiveRequest,
) -> Response {
    // A key may end in a space.
    let subject = if params.of.contains('/') {
        params.of
    } else {
        params.of.trim().to_owned()
    };
    request
        .live(ui, "Timeline", move |ui| render(ui, subject.clone()))
        .await
}

async fn render(ui: Ui, subject: String) -> Result<Html, OperatorError> {
    let (reachable, errors) = ui.reachable().await;
    let operators: Vec<&Operator> = reachable
        .into_iter()
        .map(|(operator, _)| operator)
        .collect();
    let timeline = Timeline::correlated(&operators, &ui.broker, &subject).await?;
    let has_timeouts = timeline.databases.iter().any(|it| !it.timeouts.is_empty());
    let mut events: Vec<(&str, &EventRow)> = timeline
        .databases
        .iter()
        .flat_map(|history| {
            history
                .outbox
                .iter()
                .map(|event| (&*history.service, event))
        })
        .collect();
    // RFC 3339 in one time zone sorts as text.
    events.sort_by_key(|(_, event)| &event.created_at);
    // The first event that waits holds up the others.
    let waits = &timeline.waits[..timeline.waits.len().min(MAX_EVENTS)];
    Ok(html! {
        h1 { "Timeline" }
        (alerts(&errors))
        p.subject { code { (escape(&subject)) } }
        @if timeline.steps.is_empty() && !has_timeouts {
            @if errors.is_empty() {
                p { "No service knows this id. The id may be mistyped, or retention may have deleted its events." }
            } @else {
                p { "The history of this id is unknown, because a database cannot be read." }
            }
        }
        @if !timeline.steps.is_empty() { (steps(&timeline)) }
        @if !timeline.waits.is_empty() {
            h2 { "Waiting" }
            (table(["Event", "Why", "Next attempt", "Repair"], waits.iter().map(|wait| wait_row(&ui, wait))))
            (excerpt_note("first", MAX_EVENTS, timeline.waits.len()))
        }
        @if has_timeouts {
            h2 { "Scheduled timeouts" }
            (timeouts_table(&timeline))
        }
        @if !events.is_empty() {
            h2 { "Events" }
            (excerpt_note("last", MAX_EVENTS, events.len()))
            @for (service, event) in last(&events, MAX_EVENTS) { (payload(&ui, service, event)) }
        }
    })
}

fn last<T>(items: &[T], count: usize) -> &[T] {
    &items[items.len().saturating_sub(count)..]
}

fn excerpt_note(which: &str, shown: usize, total: usize) -> Html {
    html! {
        @if total > shown {
            p.quiet { "These are the " (which) " " (shown) " of " (total) ". " code { "outboxctl show" } " lists all of one aggregate." }
        }
    }
}

fn wait_row(ui: &Ui, wait: &Wait) -> [Html; 4] {
    let repair = match &wait.remedy {
        Some(Remedy::Requeue(id)) => {
            repair_button(ui, Repair::Requeue, &Filter::of(&wait.service, id))
        }
        Some(Remedy::Replay(id)) => {
            repair_button(ui, Repair::Replay, &Filter::of(&wait.service, id))
        }
        Some(Remedy::Retry { table, id, .. }) => {
            html! { a href={ "/" (table) "/" (id) } { "Inspect" @if ui.allow_changes { " and retry" } } }
        }
        Some(Remedy::Advice(advice)) => text(advice),
        None => Html::default(),
    };
    [
        text(&wait.event_type),
        text(format!("It {}.", wait.reason)),
        html! { @if let Some(at) = &wait.next_attempt_at { time datetime=(at) { (time(at)) } } @else { "when that wait ends" } },
        repair,
    ]
}

fn timeouts_table(timeline: &Timeline) -> Html {
    let timeouts = timeline.databases.iter().flat_map(|history| {
        let timeouts = history.timeouts.iter();
        timeouts.map(|scheduled| (&history.service, scheduled))
    });
    let rows = timeouts.map(|(service, scheduled)| {
        let aggregate_type = scheduled.aggregate_type.as_deref().unwrap_or_default();
        [
            html! { time datetime=(scheduled.due_at) { (time(&scheduled.due_at)) } },
            text(&scheduled.event_type),
            aggregate_link(aggregate_type, &scheduled.aggregate_id),
            text(service),
        ]
    });
    table(["Due", "Timeout", "Aggregate", "Service"], rows)
}

/// The steps, each with the time since the first.
fn steps(timeline: &Timeline) -> Html {
    let started_at = timeline.steps.iter().find_map(|step| step.at);
    html! {
        (excerpt_note("last", MAX_STEPS, timeline.steps.len()))
        ol.steps {
            @for step in last(&timeline.steps, MAX_STEPS) {
                li.stuck[step.needs_operator].pending[step.at.is_none()] {
                    @if let (Some(at), Some(started_at)) = (step.at, started_at) {
                        time title=(at) { (clock(at)) }
                        span.after { "+" (elapsed((at - started_at).as_seconds_f64())) }
                    } @else {
                        span { "next" }
                        span.after {}
                    }
                    b { (escape(&step.owner)) ", " (step.component) }
                    span { (escape(&step.description)) }
                    @if let Some(id) = step.event_id { (event_link(id)) }
                }
            }
        }
        @if let Some(reason) = &timeline.broker_error { p.quiet { "The steps in the broker cannot be shown: " (reason) "." } }
        p.quiet { "The times come from different clocks, so steps that are close together may appear in the wrong order." }
    }
}

fn payload(ui: &Ui, service: &str, event: &EventRow) -> Html {
    let repair_button = match event.state.as_str() {
        "failed" => repair_button(ui, Repair::Requeue, &Filter::of(service, event.event_id)),
        "published" => repair_button(ui, Repair::Replay, &Filter::of(service, event.event_id)),
        _ => Html::default(),
    };
    html! {
        details id=(event.event_id) {
            summary {
                b { (escape(&event.event_type)) } " " (state(&event.state)) " "
                span.quiet { (escape(&event.aggregate_type)) " " (escape(&event.aggregate_id)) ", sequence " (event.aggregate_sequence) }
            }
            (fields(&event_fields(event)))
            (repair_button)
            @for (name, json) in [("Headers", &event.headers), ("Payload", &event.payload)] {
                @if let Some(json) = json { h3 { (name) } (verbatim(json.get().as_bytes())) }
            }
        }
    }
}
