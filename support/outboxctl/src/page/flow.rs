//! How events flow between the services, and what holds them back.

use std::time::Duration;

use axum::extract::State;
use axum::response::Response;
use futures::future::join_all;
use maud::{Markup, html};
use outbox_core::admin::{ConsumerStatus, OperatorError, Status};

use super::held::{held_up, leases, losses};
use super::parts::{figure, missing, visible};
use super::stations::{Mood, Station, line};
use super::{Page, Visit};
use crate::full_status::FullStatus;
use crate::readable::{duration, size};

/// A page that waited for longer would look dead.
const BROKER_ANSWERS_WITHIN: Duration = Duration::from_secs(1);

pub(super) async fn page(State(page): State<Page>, visit: Visit) -> Response {
    visit.live(page, "Flow", render).await
}

async fn render(page: Page) -> Result<Markup, OperatorError> {
    let (answering, mut silent) = page.answering().await;
    let asking = answering.iter().map(async |(service, _)| {
        crate::full_status(service, &page.broker, BROKER_ANSWERS_WITHIN).await.map_err(|error| service.name(error))
    });
    let statuses = join_all(asking).await.into_iter();
    let services: Vec<FullStatus> =
        statuses.filter_map(|status| status.map_err(|error| silent.push(error)).ok()).collect();
    Ok(html! {
        (problems(&services, &silent))
        @for service in &services {
            section {
                h2 { "From " (service.database.service) }
                (line(&stations(service, &services)))
            }
        }
        @for service in &services { (foreign_streams(service, &services)) }
        @for service in &services { (held_up(&page, &service.database)) (losses(&page, &service.database)) (leases(&page, &service.database)) }
    })
}

fn problems(services: &[FullStatus], silent: &[OperatorError]) -> Markup {
    let is_well = silent.is_empty() && services.iter().all(|service| service.problems.is_empty());
    html! {
        section.notice.stuck[!is_well] {
            @if is_well {
                h1 { "Every event moves" }
                p.quiet { "Nothing needs an operator." }
            } @else {
                h1 { "An operator must look at this" }
                (missing(silent))
                @for FullStatus { database, problems, .. } in services.iter().filter(|service| !service.problems.is_empty()) {
                    h2 { (database.service) }
                    ul { @for problem in problems { li { (visible(problem)) } } }
                }
            }
        }
    }
}

/// From the service's outbox to everyone who reads its stream.
fn stations(of: &FullStatus, services: &[FullStatus]) -> Vec<Station> {
    let Some(name) = &of.database.stream else { return vec![outbox(&of.database)] };
    let mut stations = vec![outbox(&of.database), relay(&of.database)];
    stations.push(match &of.broker.stream {
        Some(stream) => Station {
            name: format!("Stream {}", stream.name),
            figure: figure(stream.messages, "messages"),
            details: vec![html! { (size(stream.bytes)) }],
            mood: Mood::Well,
        },
        None => Station {
            name: format!("Stream {name}"),
            figure: html! { "unreachable" },
            details: vec![],
            mood: Mood::Stuck,
        },
    });
    let consumers = of.broker.stream.iter().flat_map(|stream| &stream.consumers);
    stations.extend(consumers.map(|consumer| inbox(consumer, services)));
    stations
}

fn outbox(status: &Status) -> Station {
    let count = |state: &str| status.states.get(state).copied().unwrap_or_default();
    let (stuck, all) = (count("failed") + count("blocked"), status.states.values().sum::<i64>());
    let mood = match (stuck, all) {
        (1.., _) => Mood::Stuck,
        (_, 1..) => Mood::Waiting,
        _ => Mood::Well,
    };
    let states = status.states.iter().map(|(name, count)| {
        html! { a href={ "/events?state=" (name) "&service=" (status.service) } { (count) " " (name) } }
    });
    let mut details = vec![html! { (rate(status.appended_last_minute)) " committed" }];
    details.extend(states);
    Station { name: "Outbox".to_owned(), figure: figure(all, "wait"), details, mood }
}

fn relay(status: &Status) -> Station {
    let last = status
        .last_publication_seconds
        .map(|last| html! { "last one " (if last < 1.0 { "just now".to_owned() } else { duration(last) + " ago" }) });
    let log = status.log.as_ref().map(|log| match log.unread_bytes {
        Some(unread) => html! { "reads the write-ahead log, " (size(unread.unsigned_abs())) " behind" },
        None => html! { "polls, and does not read the write-ahead log" },
    });
    let is_late = status.oldest_waiting_seconds.is_some_and(|age| age > 10.0);
    Station {
        name: "Relay".to_owned(),
        figure: figure(rate(status.published_last_minute), "published"),
        details: last.into_iter().chain(log).collect(),
        mood: if is_late { Mood::Stuck } else { Mood::Well },
    }
}

fn inbox(consumer: &ConsumerStatus, services: &[FullStatus]) -> Station {
    let behind = consumer.pending + consumer.ack_pending;
    let mut mood = if behind > 0 { Mood::Waiting } else { Mood::Well };
    let mut details = Vec::new();
    if let Some(service) = services.iter().find(|service| service.database.service == consumer.name) {
        let status = &service.database;
        details.push(html! { (rate(status.processed_last_minute)) " took effect" });
        let parked: i64 = status.parked.iter().map(|parked| parked.events).sum();
        if parked > 0 {
            details.push(html! { a href="/letters" { (parked) " parked" } });
        }
        if status.dead_letters > 0 {
            details.push(html! { a href="/letters" { (status.dead_letters) " dead letters" } });
            mood = Mood::Stuck;
        }
    }
    if consumer.redelivered > 0 {
        details.push(html! { (consumer.redelivered) " delivered again" });
    }
    Station { name: format!("Inbox of {}", consumer.name), figure: figure(behind, "behind"), details, mood }
}

/// Streams that the service reads and whose own service this page does not know.
fn foreign_streams(service: &FullStatus, services: &[FullStatus]) -> Markup {
    let is_foreign = |consumer: &&ConsumerStatus| {
        services.iter().all(|other| other.database.stream.as_ref() != Some(&consumer.stream))
    };
    html! {
        @for consumer in service.broker.consumes.iter().filter(is_foreign) {
            section {
                h2 { "To " (service.database.service) }
                (line(&[
                    Station {
                        name: format!("Stream {}", consumer.stream),
                        figure: figure(consumer.delivered_up_to, "delivered"),
                        details: vec![],
                        mood: Mood::Well,
                    },
                    inbox(consumer, services),
                ]))
            }
        }
    }
}

fn rate(events: i64) -> String {
    format!("{:.1}/s", events as f64 / 60.0)
}
