//! The audit log.

use axum::extract::State;
use axum::response::Response;
use maud::{Markup, html};
use outbox_core::admin;
use outbox_core::admin::{OperatorError, RecordedAction};

use super::components::{ago, alerts, escape, table, text};
use super::{LiveRequest, Ui};

const LIMIT: i64 = 100;

pub(super) async fn page(State(ui): State<Ui>, request: LiveRequest) -> Response {
    request.live(ui, "Actions", render).await
}

async fn render(ui: Ui) -> Result<Markup, OperatorError> {
    let (reachable, mut errors) = ui.reachable().await;
    let mut actions = Vec::new();
    for (operator, service) in reachable {
        let of_service = admin::actions(operator, LIMIT)
            .await
            .map_err(|error| errors.push(operator.context(error)));
        actions.extend(
            of_service
                .unwrap_or_default()
                .into_iter()
                .map(|action| (service.clone(), action)),
        );
    }
    actions.sort_by(|(_, a), (_, b)| b.started_at.cmp(&a.started_at));
    Ok(html! {
        h1 { "Actions" }
        (alerts(&errors))
        p.quiet { "Every change that an operator made with outboxctl or with the web UI." }
        @if actions.is_empty() { p { "No operator has changed anything." } } @else { (list(&actions)) }
    })
}

fn list(actions: &[(String, RecordedAction)]) -> Markup {
    table(["Time", "Operator", "Command", "Service", "Count", "Details"], actions.iter().map(|(service, action)| {
        [
            ago(&action.started_at),
            text(&action.operator),
            html! { (escape(&action.command)) @if action.ended_at.is_none() { " (not finished)" } },
            text(service),
            text(action.count),
            html! { details { summary { "show" } pre tabindex="0" { (escape(&format!("{:#}", action.details))) } } },
        ]
    }))
}
