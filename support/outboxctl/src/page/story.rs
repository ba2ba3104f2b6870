//! The story of an event, an aggregate or a request, through both services.

use axum::extract::{Query, State};
use axum::response::Response;
use maud::{Markup, html};
use outbox_core::admin::{EventRow, Operator, OperatorError};
use serde::Deserialize;

use super::change::offer;
use super::parts::{clock, event_link, missing, state, visible};
use super::repair::Repair;
use super::{Page, Visit};
use crate::story::{Place, Step, Story};

#[derive(Debug, Clone, Deserialize)]
pub(super) struct Wanted {
    /// An event_id, an aggregate id or a correlation id.
    of: String,
}

pub(super) async fn page(State(page): State<Page>, Query(wanted): Query<Wanted>, visit: Visit) -> Response {
    visit.live(page, "Story", move |page| render(page, wanted.of.trim().to_owned())).await
}

async fn render(page: Page, subject: String) -> Result<Markup, OperatorError> {
    let (answering, silent) = page.answering().await;
    let operators: Vec<&Operator> = answering.into_iter().map(|(operator, _)| operator).collect();
    let story = Story::of(&operators, &page.broker, &subject).await?;
    Ok(html! {
        h1 { "Story" }
        (missing(&silent))
        p.subject { code { (visible(&subject)) } }
        @if story.steps.is_empty() {
            p { "No service knows this id. It may be mistyped, or older than the retention of events." }
        } @else {
            (timeline(&story))
            h2 { "Events" }
            @for (service, event) in &story.events { (payload(&page, service, event)) }
        }
    })
}

/// The steps, each with the time since the first.
fn timeline(story: &Story) -> Markup {
    let begun = story.steps.iter().find_map(|step| step.at);
    html! {
        ol.steps {
            @for step in &story.steps {
                li.stuck[step.is_stuck].ahead[step.at.is_none()] {
                    @if let (Some(at), Some(begun)) = (step.at, begun) {
                        time title=(at) { (clock(at)) }
                        span.after { "+" (format!("{:.1}", (at - begun).as_seconds_f64() * 1e3)) " ms" }
                    } @else {
                        span { "next" }
                        span.after {}
                    }
                    b { (place(step)) }
                    span { (visible(&step.what)) }
                    @if let Some(id) = step.event_id { (event_link(id)) }
                }
            }
        }
        @if let Some(reason) = &story.unknown { p.quiet { "The steps of the streams are missing: " (reason) "." } }
        p.quiet { "Each place has a clock of its own: the order of two steps within a millisecond may be wrong." }
    }
}

fn place(step: &Step) -> String {
    match step.place {
        Place::Outbox => format!("{}, outbox", step.owner),
        Place::Relay => format!("{}, relay", step.owner),
        Place::Stream => format!("stream {}", step.owner),
        Place::Inbox => format!("{}, inbox", step.owner),
        Place::External => step.owner.clone(),
    }
}

fn payload(page: &Page, service: &str, event: &EventRow) -> Markup {
    let offer = match event.state.as_str() {
        "failed" => offer(page, service, Repair::Requeue, event.event_id),
        "published" => offer(page, service, Repair::Replay, event.event_id),
        _ => Markup::default(),
    };
    html! {
        details {
            summary {
                b { (visible(&event.event_type)) } " " (state(&event.state)) " "
                span.quiet { (visible(&event.aggregate_type)) " " (visible(&event.aggregate_id)) ", sequence " (event.aggregate_sequence) }
            }
            dl {
                dt { "event" } dd { code { (event.event_id) } }
                @if let Some(id) = &event.correlation_id { dt { "request" } dd { code { (visible(id)) } } }
                @if let Some(error) = &event.last_error { dt { "last error" } dd { (visible(error)) } }
            }
            (offer)
            @if let Some(payload) = &event.payload { pre tabindex="0" { (visible(&format!("{payload:#}"))) } }
        }
    }
}
