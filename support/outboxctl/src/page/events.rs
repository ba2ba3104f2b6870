//! Events by state, with filters.

use std::time::Duration;

use axum::extract::{Query, State};
use axum::response::Response;
use maud::{Markup, html};
use outbox_core::admin;
use outbox_core::admin::{EventRow, Filter, Moment, OperatorError, Selection, State as EventState};
use serde::Deserialize;
use strum::VariantNames;

use super::parts::{aggregate_link, ago, error, event_link, missing, state, table, visible};
use super::{Page, Visit};

const LIMIT: i64 = 100;

/// What the form asks for; an empty field asks for nothing.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(super) struct Wanted {
    service: String,
    state: String,
    r#type: String,
    aggregate: String,
    since: String,
    error: String,
}

pub(super) async fn page(State(page): State<Page>, Query(wanted): Query<Wanted>, visit: Visit) -> Response {
    visit.live(page, "Events", move |page| render(page, wanted.clone())).await
}

async fn render(page: Page, wanted: Wanted) -> Result<Markup, OperatorError> {
    let (answering, mut silent) = page.answering().await;
    let (mut services, mut found) = (Vec::new(), Vec::new());
    let mistake = wanted.mistake();
    for (operator, service) in answering {
        if mistake.is_none() && (wanted.service.is_empty() || wanted.service == service) {
            let since = match wanted.since() {
                Some(age) => Some(operator.at(Moment::Ago(age)).await?),
                None => None,
            };
            let filter = wanted.filter(since);
            let of_service = admin::list(operator, &filter).await.map_err(|error| silent.push(operator.name(error)));
            found.extend(of_service.unwrap_or_default());
        }
        services.push(service);
    }
    // RFC 3339 in one time zone sorts as text.
    found.sort_by(|a, b| b.created_at.cmp(&a.created_at));
    found.truncate(LIMIT as usize);
    Ok(html! {
        h1 { "Events" }
        (missing(&silent))
        (form(&wanted, &services))
        @if let Some(mistake) = mistake {
            p.error role="alert" { (mistake) }
        } @else if found.is_empty() {
            p.quiet { "No event matches." }
        } @else {
            (list(&found))
            @if found.len() == LIMIT as usize { p.quiet { "These are the newest " (LIMIT) "." } }
        }
    })
}

fn list(events: &[EventRow]) -> Markup {
    table(
        ["Event", "Type", "Aggregate", "Sequence", "State", "Committed", "Last error"],
        events.iter().map(|event| {
            [
                event_link(event.event_id),
                html! { (visible(&event.event_type)) },
                aggregate_link(&event.aggregate_type, &event.aggregate_id),
                html! { (event.aggregate_sequence) },
                state(&event.state),
                ago(&event.created_at),
                error(event.last_error.as_deref()),
            ]
        }),
    )
}

fn form(wanted: &Wanted, services: &[String]) -> Markup {
    let states: Vec<&str> = EventState::VARIANTS.to_vec();
    let field = |name: &str, label: &str, value: &str, hint: &str| {
        html! { label { (label) input name=(name) value=(value) placeholder=(hint) autocomplete="off" spellcheck="false"; } }
    };
    html! {
        form.filter {
            @if services.len() > 1 { (choice("service", "Service", &wanted.service, services.iter().map(String::as_str))) }
            (choice("state", "State", &wanted.state, states))
            (field("type", "Type", &wanted.r#type, "any type"))
            (field("aggregate", "Aggregate", &wanted.aggregate, "key or type/key"))
            (field("since", "Not older than", &wanted.since, "2h"))
            (field("error", "Error contains", &wanted.error, ""))
            button { "Show" }
        }
    }
}

fn choice<'a>(name: &str, label: &str, chosen: &str, values: impl IntoIterator<Item = &'a str>) -> Markup {
    html! {
        label {
            (label)
            select name=(name) {
                option value="" { "any" }
                @for value in values { option selected[value == chosen] { (value) } }
            }
        }
    }
}

impl Wanted {
    /// Why the fields cannot be used.
    fn mistake(&self) -> Option<String> {
        if !self.state.is_empty() && self.state().is_none() {
            return Some(format!("There is no state “{}”.", visible(&self.state)));
        }

        (!self.since.is_empty() && self.since().is_none()).then(|| "Write an age as 30s, 10m, 2h or 7d.".to_owned())
    }

    fn state(&self) -> Option<EventState> {
        self.state.parse().ok()
    }

    fn since(&self) -> Option<Duration> {
        humantime::parse_duration(&self.since).ok()
    }

    fn filter(&self, since: Option<time::OffsetDateTime>) -> Filter {
        let text = |text: &str| (!text.trim().is_empty()).then(|| text.trim().to_owned());
        let aggregate = Some(self.aggregate.clone()).filter(|name| !name.is_empty());
        let selection = Selection { aggregate, event_type: text(&self.r#type), since, ..Selection::default() };
        Filter { selection, state: self.state(), error: text(&self.error), limit: LIMIT }
    }
}
