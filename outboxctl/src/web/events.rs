//! Events by state, with filters.

use axum::extract::{Query, State};
use axum::response::Response;
use futures::future::join_all;
use maud::{Html, html};
use strum::VariantNames;

use super::change::repair_button;
use super::components::{aggregate_link, ago, alerts, error, event_link, state, table, text};
use super::filter::{Filter, choice};
use super::repair::Repair;
use super::{LiveRequest, Ui, ask};
use crate::admin::{self, EventRow, Operator, OperatorError};

const LIMIT: i64 = 100;

pub(super) async fn page(
    State(ui): State<Ui>,
    Query(filter): Query<Filter>,
    request: LiveRequest,
) -> Response {
    request
        .live(ui, "Events", move |ui| render(ui, filter.clone()))
        .await
}

async fn render(ui: Ui, filter: Filter) -> Result<Html, OperatorError> {
    let (reachable, mut errors) = ui.reachable().await;
    let chosen = filter.choose(&reachable, &mut errors);
    let queries = chosen
        .iter()
        .map(|(operator, _)| ask(operator, load(operator, &filter)));
    let mut found = Vec::new();
    let mut with_failed_events = Vec::new();
    for ((_, service), answer) in std::iter::zip(&chosen, join_all(queries).await) {
        match answer {
            Ok(events) => {
                if events.iter().any(|event| event.state == "failed") {
                    with_failed_events.push(service);
                }
                found.extend(events);
            }
            Err(error) => errors.push(error),
        }
    }
    // RFC 3339 in one time zone sorts as text.
    found.sort_by(|a, b| b.created_at.cmp(&a.created_at));
    found.truncate(LIMIT as usize);
    Ok(html! {
        h1 { "Events" }
        (alerts(&errors))
        (filter.form(&reachable, &choice("state", "State", &filter.state, admin::State::VARIANTS.to_vec())))
        @for service in with_failed_events {
            div {
                "The filter matches failed events of " (text(service)) ". "
                (repair_button(&ui, Repair::Requeue, &Filter { service: service.clone(), ..filter.clone() }))
            }
        }
        @if found.is_empty() {
            @if errors.is_empty() { (filter.no_match()) }
        } @else {
            (list(&found))
            @if found.len() == LIMIT as usize { p.quiet { "These are the newest " (LIMIT) ". For older ones, narrow the filter, or run " code { "outboxctl list --until" } "." } }
        }
    })
}

async fn load(operator: &Operator, filter: &Filter) -> Result<Vec<EventRow>, OperatorError> {
    let admin::InboxFilter {
        selection, error, ..
    } = filter.resolve(operator).await?;
    let filter = admin::Filter {
        selection,
        error,
        state: filter.state.parse().ok(),
        limit: LIMIT,
    };
    admin::list(operator, &filter).await
}

fn list(events: &[EventRow]) -> Html {
    table(
        [
            "Event",
            "Type",
            "Aggregate",
            "Sequence",
            "State",
            "Committed",
            "Last error",
        ],
        events.iter().map(|event| {
            [
                event_link(event.event_id),
                text(&event.event_type),
                aggregate_link(&event.aggregate_type, &event.aggregate_id),
                text(event.aggregate_sequence),
                state(&event.state),
                ago(&event.created_at),
                error(event.last_error.as_deref()),
            ]
        }),
    )
}
