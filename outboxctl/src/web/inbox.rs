//! Dead letters and parked events.

use axum::Router;
use axum::extract::{Path, Query, State};
use axum::routing::get;
use futures::future::join_all;
use maud::{Html, html};
use serde::Deserialize;
use uuid::Uuid;

use super::change::repair_button;
use super::components::{
    aggregate_of, ago, alerts, earlier_link, error, escape, event_link, fields, id_link, table,
    text, verbatim,
};
use super::filter::{Filter, input};
use super::repair::Repair;
use super::{LiveRequest, Ui, ask};
use crate::admin::{
    self, InboxEvent, InboxFilter, InboxMessage, InboxTable, Operator, OperatorError,
};
use crate::advice::{earlier_event, missing_handlers, reason};

const PAGE_SIZE: u32 = 100;

#[derive(Clone, Copy, Deserialize)]
struct Page {
    #[serde(default)]
    offset: u32,
}

pub(super) fn routes(inbox_table: InboxTable) -> Router<Ui> {
    let list = move |State(ui),
                     Query(filter): Query<Filter>,
                     Query(page): Query<Page>,
                     request: LiveRequest| {
        request.live(ui, title(inbox_table), move |ui| {
            list(ui, inbox_table, filter.clone(), page)
        })
    };
    let show = move |State(ui), Path(id), request: LiveRequest| {
        request.live(ui, title(inbox_table), move |ui| show(ui, inbox_table, id))
    };
    Router::new()
        .route(&format!("/{inbox_table}"), get(list))
        .route(&format!("/{inbox_table}/{{id}}"), get(show))
}

fn title(inbox_table: InboxTable) -> &'static str {
    if inbox_table == InboxTable::Parked {
        "Parked events"
    } else {
        "Dead letters"
    }
}

fn repairs(inbox_table: InboxTable) -> [Repair; 2] {
    match inbox_table {
        InboxTable::DeadLetters => [Repair::Retry, Repair::Discard],
        InboxTable::Parked => [Repair::RetryParked, Repair::DiscardParked],
    }
}

async fn list(
    ui: Ui,
    inbox_table: InboxTable,
    filter: Filter,
    page: Page,
) -> Result<Html, OperatorError> {
    let (reachable, mut errors) = ui.reachable().await;
    let chosen = filter.choose(&reachable, &mut errors);
    let queries = chosen.iter().map(|(operator, service)| {
        let filter = Filter {
            service: service.clone(),
            ..filter.clone()
        };
        ask(
            operator,
            list_of_service(&ui, operator, inbox_table, filter, page),
        )
    });
    let lists = join_all(queries).await;
    Ok(html! {
        h1 { (title(inbox_table)) }
        (alerts(&errors))
        (filter.form(&reachable, &input("subscription", "Subscription", &filter.subscription, "any")))
        @for ((_, service), list) in std::iter::zip(chosen, lists) { section id={ "of-" (service) } {
            h2 { (service) }
            (list.unwrap_or_else(|error| alerts(&[error])))
        } }
    })
}

async fn list_of_service(
    ui: &Ui,
    operator: &Operator,
    inbox_table: InboxTable,
    filter: Filter,
    page: Page,
) -> Result<Html, OperatorError> {
    let mut wanted = filter.resolve(operator).await?;
    let count = admin::count_inbox_events(operator, inbox_table, &wanted).await?;
    if count.events == 0 {
        return Ok(filter.no_match());
    }
    // A repair may have emptied the page that the operator is on.
    let total = u32::try_from(count.events).unwrap_or(u32::MAX);
    let offset = page.offset.min((total - 1) / PAGE_SIZE * PAGE_SIZE);
    let end = offset.saturating_add(PAGE_SIZE).min(total);
    wanted.offset = offset;
    wanted.limit = Some(PAGE_SIZE.into());
    let events = admin::inbox_events(operator, inbox_table, &wanted).await?;
    let [retry, _] = repairs(inbox_table);
    let page_at = |offset: u32| {
        filter.url(
            &format!("/{inbox_table}"),
            &[("offset", &offset.to_string())],
        )
    };
    Ok(html! {
        (advice(&missing_handlers(operator, &events).await?))
        @if count.retryable > 0 { (repair_button(ui, retry, &filter)) }
        (event_table(inbox_table, &events))
        @if total > PAGE_SIZE {
            p.quiet { "These are " (offset + 1) " to " (end) " of " (total) "." }
            nav aria-label={ "More events of " (filter.service) } {
                @if offset > 0 { a href=(page_at(offset.saturating_sub(PAGE_SIZE))) { "Previous" } }
                @if end < total { a href=(page_at(end)) { "Next" } }
            }
        }
    })
}

fn advice(lines: &[String]) -> Html {
    html! { @if !lines.is_empty() { ul.advice { @for line in lines { li { (escape(line)) } } } } }
}

fn event_table(inbox_table: InboxTable, events: &[InboxEvent]) -> Html {
    let rows = events.iter().map(|event| {
        [
            id_link(
                &format!("/{inbox_table}/{}", event.id),
                &event.event_id.unwrap_or(event.id).to_string(),
            ),
            text(&event.consumer),
            text(event.event_type.as_deref().unwrap_or("malformed")),
            aggregate_of(event),
            event.aggregate_sequence.map(text).unwrap_or_default(),
            ago(&event.since),
            error(Some(reason(event))),
        ]
    });
    table(
        [
            "Event",
            "Subscription",
            "Type",
            "Aggregate",
            "Sequence",
            "Since",
            "Reason",
        ],
        rows,
    )
}

async fn show(ui: Ui, inbox_table: InboxTable, id: Uuid) -> Result<Html, OperatorError> {
    let (reachable, mut errors) = ui.reachable().await;
    let queries = reachable.iter().map(|(operator, service)| {
        ask(
            operator,
            show_in_service(&ui, operator, service, inbox_table, id),
        )
    });
    let mut found = Vec::new();
    for answer in join_all(queries).await {
        match answer {
            Ok(messages) => found.extend(messages),
            Err(error) => errors.push(error),
        }
    }
    Ok(html! {
        h1 { (title(inbox_table)) }
        (alerts(&errors))
        @if found.is_empty() && errors.is_empty() { p { "Not found. The event may have been retried, applied or discarded." } }
        @for message in found { (message) }
    })
}

/// Shows the event once for each of the service's subscriptions that has it.
async fn show_in_service(
    ui: &Ui,
    operator: &Operator,
    service: &str,
    inbox_table: InboxTable,
    id: Uuid,
) -> Result<Vec<Html>, OperatorError> {
    let by_id = InboxFilter {
        selection: admin::Selection::of(vec![id]),
        ..InboxFilter::default()
    };
    let [retry, discard] = repairs(inbox_table);
    let required = admin::required_timeouts(operator).await?;
    let mut shown = Vec::new();
    for InboxMessage { event, message } in
        admin::inbox_messages(operator, inbox_table, &by_id).await?
    {
        let filter = Filter {
            subscription: event.consumer.clone(),
            ..Filter::of(service, id)
        };
        shown.push(html! {
            h2 { "Subscription " (text(&event.consumer)) " of " (service) }
            (advice(&missing_handlers(operator, [&event]).await?))
            (earlier_link(earlier_event(operator, [&event]).await?))
            @if event.can_retry { (repair_button(ui, retry, &filter)) " " }
            @if !event.is_timeout_of(&required) { (repair_button(ui, discard, &filter)) " " }
            @if let Some(id) = event.event_id { "Timeline " (event_link(id)) }
            (fields(&event))
            h3 { "Headers" }
            (fields(&message.headers))
            h3 { "Payload" }
            (verbatim(&message.payload))
        });
    }
    Ok(shown)
}
