//! Dead letters and parked events.

use axum::Router;
use axum::extract::{Path, Query, State};
use axum::routing::get;
use futures::future::join_all;
use maud::{Markup, html};
use outbox_core::admin::{
    self, InboxEvent, InboxFilter, InboxMessage, InboxTable, Operator, OperatorError,
};
use uuid::Uuid;

use super::change::repair_button;
use super::components::{
    aggregate_link, ago, alerts, error, event_link, fields, id_link, table, text, verbatim,
};
use super::filter::{Filter, input};
use super::repair::{Repair, TIMEOUTS_ARE_KEPT};
use super::{LiveRequest, Ui, ask};

const LIMIT: i64 = 100;

pub(super) fn routes(inbox_table: InboxTable) -> Router<Ui> {
    let list = move |State(ui), Query(filter): Query<Filter>, request: LiveRequest| {
        request.live(ui, title(inbox_table), move |ui| {
            list(ui, inbox_table, filter.clone())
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

async fn list(ui: Ui, inbox_table: InboxTable, filter: Filter) -> Result<Markup, OperatorError> {
    let (reachable, errors) = ui.reachable().await;
    let [retry, _] = repairs(inbox_table);
    let chosen: Vec<_> = reachable
        .iter()
        .filter(|(_, service)| filter.includes(service))
        .collect();
    let queries = chosen
        .iter()
        .map(|(operator, _)| ask(operator, load_events(operator, inbox_table, &filter)));
    let lists = join_all(queries).await;
    Ok(html! {
        h1 { (title(inbox_table)) }
        (alerts(&errors))
        (filter.form(&reachable, &input("subscription", "Subscription", &filter.subscription, "any")))
        @for ((_, service), events) in std::iter::zip(chosen, lists) { section id={ "of-" (service) } {
            h2 { (service) }
            @match events {
                Err(error) => (alerts(&[error])),
                Ok(events) if events.is_empty() => p.quiet { "No event matches." },
                Ok(events) => {
                    (repair_button(&ui, retry, &Filter { service: service.clone(), ..filter.clone() }))
                    (event_table(inbox_table, &events))
                    @if events.len() == LIMIT as usize { p.quiet { "These are the first " (LIMIT) "." } }
                }
            }
        } }
    })
}

async fn load_events(
    operator: &Operator,
    inbox_table: InboxTable,
    filter: &Filter,
) -> Result<Vec<InboxEvent>, OperatorError> {
    let filter = InboxFilter {
        limit: Some(LIMIT),
        ..filter.resolve(operator).await?
    };
    admin::inbox_events(operator, inbox_table, &filter).await
}

fn event_table(inbox_table: InboxTable, events: &[InboxEvent]) -> Markup {
    let rows = events.iter().map(|event| {
        [
            id_link(
                &format!("/{inbox_table}/{}", event.id),
                &event.event_id.unwrap_or(event.id).to_string(),
            ),
            text(&event.consumer),
            text(event.event_type.as_deref().unwrap_or("malformed")),
            event
                .published_aggregate_type
                .as_ref()
                .zip(event.aggregate_id.as_ref())
                .map(|(kind, key)| aggregate_link(kind, key))
                .unwrap_or_default(),
            event.aggregate_sequence.map(text).unwrap_or_default(),
            ago(&event.since),
            error(Some(&event.reason)),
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

async fn show(ui: Ui, inbox_table: InboxTable, id: Uuid) -> Result<Markup, OperatorError> {
    let (reachable, mut errors) = ui.reachable().await;
    let by_id = InboxFilter {
        selection: admin::Selection::of(vec![id]),
        ..InboxFilter::default()
    };
    let queries = reachable.iter().map(|(operator, _)| {
        ask(
            operator,
            admin::inbox_messages(operator, inbox_table, &by_id),
        )
    });
    let mut found: Vec<(Filter, InboxMessage)> = Vec::new();
    for ((_, service), answer) in std::iter::zip(&reachable, join_all(queries).await) {
        match answer {
            Ok(rows) => found.extend(rows.into_iter().map(|row| {
                let filter = Filter {
                    subscription: row.event.consumer.clone(),
                    ..Filter::of(service, id)
                };
                (filter, row)
            })),
            Err(error) => errors.push(error),
        }
    }
    let [retry, discard] = repairs(inbox_table);
    Ok(html! {
        h1 { (title(inbox_table)) }
        (alerts(&errors))
        @if found.is_empty() && errors.is_empty() { p { "Not found. The event may have been retried, applied or discarded." } }
        @for (filter, row) in found {
            h2 { "Subscription " (text(&filter.subscription)) " of " (filter.service) }
            @let is_timeout = filter.subscription == admin::TIMEOUTS;
            (repair_button(&ui, retry, &filter)) " "
            @if !is_timeout { (repair_button(&ui, discard, &filter)) " " }
            @if let Some(id) = row.event.event_id { "Timeline " (event_link(id)) }
            @if is_timeout { p.quiet { (TIMEOUTS_ARE_KEPT) } }
            (fields(&row.event))
            h3 { "Headers" }
            (fields(&row.message.headers))
            h3 { "Payload" }
            (verbatim(&row.message.payload))
        }
    })
}
