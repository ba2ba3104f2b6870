//! Dead letters and parked events.

use axum::Router;
use axum::extract::{Path, Query, State};
use axum::routing::get;
use maud::{Markup, html};
use outbox_core::admin::{self, InboxEvent, InboxFilter, InboxTable, OperatorError};
use uuid::Uuid;

use super::change::repair_button;
use super::components::{
    aggregate_link, ago, alerts, error, event_link, fields, id_link, table, text, verbatim,
};
use super::filter::{Filter, input};
use super::repair::Repair;
use super::{LiveRequest, Ui};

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
    let mut lists = Vec::new();
    for (operator, service) in reachable
        .iter()
        .filter(|(_, service)| filter.includes(service))
    {
        let events = async {
            admin::inbox_events(
                operator,
                inbox_table,
                &InboxFilter {
                    limit: Some(LIMIT),
                    ..filter.resolve(operator).await?
                },
            )
            .await
        };
        lists.push((
            service,
            events.await.map_err(|error| operator.context(error)),
        ));
    }
    Ok(html! {
        h1 { (title(inbox_table)) }
        (alerts(&errors))
        (filter.form(&reachable, &input("subscription", "Subscription", &filter.subscription, "any")))
        @for (service, events) in lists {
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
        }
    })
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
    let mut found = Vec::new();
    for (operator, service) in reachable {
        let filter = Filter::of(&service, id);
        match admin::inbox_messages(operator, inbox_table, &filter.resolve(operator).await?).await {
            Ok(rows) => found.extend(rows.into_iter().map(|row| {
                (
                    Filter {
                        subscription: row.event.consumer.clone(),
                        ..filter.clone()
                    },
                    row,
                )
            })),
            Err(error) => errors.push(operator.context(error)),
        }
    }
    Ok(html! {
        h1 { (title(inbox_table)) }
        (alerts(&errors))
        @if found.is_empty() { p { "Not found. The event may have been applied or discarded." } }
        @for (filter, row) in found {
            h2 { "Subscription " (text(&filter.subscription)) " of " (filter.service) }
            @for repair in repairs(inbox_table) { (repair_button(&ui, repair, &filter)) " " }
            @if let Some(id) = row.event.event_id { "Timeline " (event_link(id)) }
            (fields(&row.event))
            h3 { "Headers" }
            (fields(&row.message.headers))
            h3 { "Payload" }
            (verbatim(&row.message.payload))
        }
    })
}
