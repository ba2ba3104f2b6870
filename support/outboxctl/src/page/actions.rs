//! What operators did.

use axum::extract::State;
use axum::response::Response;
use maud::{Markup, html};
use outbox_core::admin;
use outbox_core::admin::{OperatorError, RecordedAction};

use super::parts::{ago, missing, table, visible};
use super::{Page, Visit};

const LIMIT: i64 = 100;

pub(super) async fn page(State(page): State<Page>, visit: Visit) -> Response {
    visit.live(page, "Actions", render).await
}

async fn render(page: Page) -> Result<Markup, OperatorError> {
    let (answering, mut silent) = page.answering().await;
    let mut actions = Vec::new();
    for (operator, service) in answering {
        let of_service = admin::actions(operator, LIMIT).await.map_err(|error| silent.push(operator.name(error)));
        actions.extend(of_service.unwrap_or_default().into_iter().map(|action| (service.clone(), action)));
    }
    actions.sort_by(|(_, a), (_, b)| b.begun_at.cmp(&a.begun_at));
    Ok(html! {
        h1 { "Actions" }
        (missing(&silent))
        p.quiet { "Every change that an operator made with outboxctl or with this page." }
        @if actions.is_empty() { p { "No operator has changed anything." } } @else { (list(&actions)) }
    })
}

fn list(actions: &[(String, RecordedAction)]) -> Markup {
    table(["When", "Who", "What", "Service", "How many", "Details"], actions.iter().map(|(service, action)| {
        [
            ago(&action.begun_at),
            html! { (visible(&action.who)) },
            html! { (visible(&action.what)) @if action.ended_at.is_none() { " (not finished)" } },
            html! { (service) },
            html! { (action.how_many) },
            html! { details { summary { "show" } pre tabindex="0" { (visible(&format!("{:#}", action.details))) } } },
        ]
    }))
}
