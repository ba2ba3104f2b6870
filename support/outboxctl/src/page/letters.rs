//! Events that wait in an inbox: dead letters, and parked events.

use axum::extract::{Path, State};
use axum::response::Response;
use maud::{Markup, html};
use outbox_core::admin;
use outbox_core::admin::{DeadLetter, DeadLetterContents, OperatorError, ParkedEvent, Selection};
use uuid::Uuid;

use super::change::offer;
use super::parts::{aggregate_link, ago, error, event_link, missing, table, visible};
use super::repair::Repair;
use super::{Page, Visit};

const LIMIT: i64 = 100;

pub(super) async fn page(State(page): State<Page>, visit: Visit) -> Response {
    visit.live(page, "Dead letters", render).await
}

async fn render(page: Page) -> Result<Markup, OperatorError> {
    let (answering, mut silent) = page.answering().await;
    let (mut letters, mut parked, everything) = (Vec::new(), Vec::new(), Selection::default());
    for (operator, service) in answering {
        let of_service = tokio::try_join!(admin::dead_letters(operator, &everything), admin::parked(operator, LIMIT));
        let (dead, waiting) = of_service.map_err(|error| silent.push(operator.name(error))).unwrap_or_default();
        letters.extend(dead);
        parked.extend(waiting.into_iter().map(|event| (service.clone(), event)));
    }
    Ok(html! {
        h1 { "Dead letters" }
        (missing(&silent))
        p.quiet { "A consumer gave up on these events. Later events of the same aggregate wait behind them." }
        @if letters.is_empty() { p { "No dead letters." } } @else { (dead(&letters)) }
        @if letters.len() > LIMIT as usize { p.quiet { "These are " (LIMIT) " of " (letters.len()) ". outboxctl dead-letters list shows all." } }
        h2 { "Parked events" }
        p.quiet { "These wait for an earlier event or for their next attempt, and go on by themselves." }
        @if parked.is_empty() { p { "No parked events." } } @else { (waiting(&page, &parked)) }
    })
}

fn dead(letters: &[DeadLetter]) -> Markup {
    table(
        ["Letter", "Type", "Aggregate", "Consumer", "Since", "Reason"],
        letters.iter().take(LIMIT as usize).map(|letter| {
            let id = letter.dead_letter_id.to_string();
            [
                html! { a.id href={ "/letters/" (id) } title=(id) { "…" (id[id.len() - 8..]) } },
                html! { (visible(letter.event_type.as_deref().unwrap_or("unreadable"))) },
                html! { @if let (Some(kind), Some(key)) = (&letter.aggregate_type, &letter.aggregate_id) { (aggregate_link(kind, key)) } },
                html! { (visible(&letter.consumer)) },
                ago(&letter.dead_at),
                error(Some(&letter.reason)),
            ]
        }),
    )
}

fn waiting(page: &Page, parked: &[(String, ParkedEvent)]) -> Markup {
    table(
        ["Event", "Type", "Aggregate", "Waits for", "Since", "Last error", ""],
        parked.iter().map(|(service, parked)| {
            let waits_for = match parked.reason.as_str() {
                "gap" => format!("sequence {}", parked.aggregate_sequence - 1),
                _ => format!("attempt {}", parked.attempts + 1),
            };
            [
                event_link(parked.event_id),
                html! { (visible(&parked.event_type)) },
                aggregate_link(&parked.aggregate_type, &parked.aggregate_id),
                html! { (waits_for) },
                ago(&parked.parked_at),
                error(parked.last_error.as_deref()),
html! { @for repair in [Repair::RetryParked, Repair::DiscardParked] { (offer(page, service, repair, parked.event_id)) " " } },
            ]
        }),
    )
}

pub(super) async fn one(State(page): State<Page>, Path(id): Path<Uuid>, visit: Visit) -> Response {
    visit.live(page, "Dead letter", move |page| render_one(page, id)).await
}

async fn render_one(page: Page, id: Uuid) -> Result<Markup, OperatorError> {
    let (answering, mut silent) = page.answering().await;
    for (operator, service) in answering {
        let found = admin::open_dead_letters(operator, &Selection::of(vec![id])).await;
        let found = found.map_err(|error| silent.push(operator.name(error)));
        if let Some((letter, contents)) = found.unwrap_or_default().first() {
            let offer = |repair| offer(&page, &service, repair, letter.dead_letter_id);
            return Ok(html! { (letter_page(letter, contents)) (offer(Repair::Retry)) " " (offer(Repair::Discard)) });
        }
    }
    Ok(html! {
        h1 { "Dead letter" }
        (missing(&silent))
        p { "No such dead letter. Someone may have settled it." }
    })
}

fn letter_page(letter: &DeadLetter, contents: &DeadLetterContents) -> Markup {
    html! {
        h1 { "Dead letter" }
        p.error { (visible(&letter.reason)) }
        dl {
            dt { "consumer" } dd { (visible(&letter.consumer)) ", after " (letter.attempts) " attempts, " (ago(&letter.dead_at)) }
            dt { "subject" } dd { (visible(&letter.subject)) }
            @if let Some(id) = letter.event_id { dt { "event" } dd { (event_link(id)) } }
            @if let Some(reason) = &contents.illegible { dt { "unreadable" } dd { (visible(reason)) } }
        }
        h2 { "Headers" }
        dl { @for (name, value) in &contents.headers { dt { (visible(name)) } dd { (visible(value)) } } }
        h2 { "Payload" }
        pre tabindex="0" { (visible(&contents.payload)) }
    }
}
