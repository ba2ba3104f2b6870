//! Events by state, with filters.

use axum::extract::{Query, State};
use axum::response::Response;
use maud::{Markup, html};
use outbox_core::admin::{self, EventRow, OperatorError};
use strum::VariantNames;

use super::components::{aggregate_link, ago, alerts, error, event_link, state, table, text};
use super::filter::{Filter, choice};
use super::{LiveRequest, Ui};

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

async fn render(ui: Ui, filter: Filter) -> Result<Markup, OperatorError> {
    let (reachable, mut errors) = ui.reachable().await;
    let mut found = Vec::new();
    for (operator, _) in reachable
        .iter()
        .filter(|(_, service)| filter.includes(service))
    {
        let events = async {
            let admin::InboxFilter {
                selection, error, ..
            } = filter.resolve(operator).await?;
            admin::list(
                operator,
                &admin::Filter {
                    selection,
                    error,
                    state: filter.state.parse().ok(),
                    limit: LIMIT,
                },
            )
            .await
        };
        found.extend(
            events
                .await
                .map_err(|error| errors.push(operator.context(error)))
                .unwrap_or_default(),
        );
    }
    // RFC 3339 in one time zone sorts as text.
    found.sort_by(|a, b| b.created_at.cmp(&a.created_at));
    found.truncate(LIMIT as usize);
    Ok(html! {
        h1 { "Events" }
        (alerts(&errors))
        (filter.form(&reachable, &choice("state", "State", &filter.state, admin::State::VARIANTS.to_vec())))
        @if found.is_empty() {
            p.quiet { "No event matches." }
        } @else {
            (list(&found))
            @if found.len() == LIMIT as usize { p.quiet { "These are the newest " (LIMIT) "." } }
        }
    })
}

fn list(events: &[EventRow]) -> Markup {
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
