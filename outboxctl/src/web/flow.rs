//! The overview: problems, and each service's pipeline.

use axum::extract::State;
use axum::response::Response;
use maud::{Html, html};

use super::backlog::backlog;
use super::blocked::{blocked_aggregates, incidents, leases};
use super::components::{figure, verbatim};
use super::pipeline::{Stage, StageState, pipeline};
use super::{LiveRequest, Ui, problems};
use crate::admin::{ConsumerStatus, OperatorError, Status};
use crate::format::{duration, rate, size, url};
use crate::problems::STALL_SECONDS;
use crate::status::ServiceStatus;

pub(super) async fn page(State(ui): State<Ui>, request: LiveRequest) -> Response {
    request.live(ui, "Flow", render).await
}

async fn render(ui: Ui) -> Result<Html, OperatorError> {
    let (services, errors) = ui.statuses().await;
    let is_empty = errors.is_empty()
        && services
            .iter()
            .all(|service| has_no_events(&service.database));
    let has_all_services = errors.is_empty();
    Ok(html! {
        (problems::overview(&services, &errors))
        @if is_empty { (first_event(ui.hint.as_deref())) } @else { (ui.backlog.chart(backlog(&services, &errors))) }
        @for service in services.iter().filter(|service| uses_its_outbox(&service.database)) {
            section id={ "from-" (service.database.service) } {
                h2 id=[service.database.stream.as_ref().map(|name| format!("stream-{name}"))] { "From " (service.database.service) }
                (pipeline(&stages(service, &services, has_all_services)))
            }
        }
        @for service in &services { (foreign_streams(service, &services)) }
        @if !services.is_empty() { p.quiet.note { "Each rate is the average of the last minute." } }
        @for service in &services {
            (blocked_aggregates(&ui, &service.database))
            (incidents(&ui, &service.database))
            @if uses_its_outbox(&service.database) { (leases(&ui, &service.database)) }
        }
    })
}

/// A service that only consumes has no stream. If it has appended events all the same, nothing
/// publishes them, so an operator must see its outbox.
fn uses_its_outbox(status: &Status) -> bool {
    status.stream.is_some() || !status.states.is_empty()
}

fn has_no_events(status: &Status) -> bool {
    let has_published = status.last_publication_seconds.is_some();
    let has_received =
        status.processed_last_minute > 0 || status.dead_letters > 0 || !status.parked.is_empty();
    status.states.is_empty() && !has_published && !has_received
}

fn first_event(hint: Option<&str>) -> Html {
    html! {
        section.empty {
            h2 { "No events yet" }
            p.quiet { "As soon as a service commits its first event, this page shows where the event is." }
            @if let Some(hint) = hint {
                p { "To get started:" }
                (verbatim(hint.trim_end().as_bytes()))
            }
        }
    }
}

fn stages(of: &ServiceStatus, services: &[ServiceStatus], has_all_services: bool) -> Vec<Stage> {
    let Some(name) = &of.database.stream else {
        return vec![outbox(&of.database)];
    };
    let mut stages = vec![outbox(&of.database), relay(&of.database)];
    stages.push(match &of.broker.stream {
        Some(stream) => Stage {
            name: format!("Stream {}", stream.name),
            figure: figure(
                stream.messages,
                if stream.messages == 1 {
                    "message"
                } else {
                    "messages"
                },
            ),
            details: vec![html! { (size(stream.bytes)) }],
            state: StageState::Healthy,
        },
        None => Stage {
            name: format!("Stream {name}"),
            figure: html! { "unreachable" },
            details: vec![],
            state: StageState::Stuck,
        },
    });
    let consumers = of.broker.stream.iter().flat_map(|stream| &stream.consumers);
    stages.extend(
        consumers.map(|consumer| match subscriber(consumer, services) {
            None if !has_all_services => unknown_inbox(consumer),
            status => inbox(consumer, status),
        }),
    );
    stages
}

/// Returns the status of the service that `consumer` belongs to.
fn subscriber<'a>(consumer: &ConsumerStatus, services: &'a [ServiceStatus]) -> Option<&'a Status> {
    let subscription = (consumer.name.clone(), consumer.stream.clone());
    services
        .iter()
        .map(|service| &service.database)
        .find(|status| status.subscriptions.contains(&subscription))
}

/// The broker may have delivered everything, while thousands of events are parked or dead letters in
/// the database that does not respond.
fn unknown_inbox(consumer: &ConsumerStatus) -> Stage {
    Stage {
        name: format!("Subscription {}", consumer.name),
        figure: html! { "unknown" },
        details: vec![html! { (consumer.pending + consumer.ack_pending) " waiting in the broker" }],
        state: StageState::Pending,
    }
}

fn outbox(status: &Status) -> Stage {
    let count = |state: &str| status.states.get(state).copied().unwrap_or_default();
    let stuck = count("failed") + count("blocked");
    let all = status.states.values().sum::<i64>();
    let state = match (stuck, all) {
        (1.., _) => StageState::Stuck,
        (_, 1..) => StageState::Waiting,
        _ => StageState::Healthy,
    };
    let states = status.states.iter().map(|(name, count)| {
        html! { a href={ "/events?state=" (name) "&service=" (status.service) } { (count) " " (name) } }
    });
    let mut details = vec![html! { (rate(status.appended_last_minute)) " committed" }];
    details.extend(states);
    Stage {
        name: "Outbox".to_owned(),
        figure: figure(all, "unpublished"),
        details,
        state,
    }
}

fn relay(status: &Status) -> Stage {
    let last = status
        .last_publication_seconds
        .map(|last| html! { "last one " (if last < 1.0 { "just now".to_owned() } else { duration(last) + " ago" }) });
    let cdc = status.cdc.as_ref().map(|cdc| match cdc.lag_bytes {
        Some(lag) => html! { "reads the WAL, " (size(lag.unsigned_abs())) " behind" },
        None => html! { "polling" },
    });
    let is_late = status
        .oldest_waiting_seconds
        .is_some_and(|age| age > STALL_SECONDS);
    Stage {
        name: "Relay".to_owned(),
        figure: figure(rate(status.published_last_minute), "published"),
        details: last.into_iter().chain(cdc).collect(),
        state: if is_late {
            StageState::Stuck
        } else {
            StageState::Healthy
        },
    }
}

fn inbox(consumer: &ConsumerStatus, subscriber: Option<&Status>) -> Stage {
    let behind = consumer.pending + consumer.ack_pending;
    let mut state = if behind > 0 {
        StageState::Waiting
    } else {
        StageState::Healthy
    };
    let mut main_figure = figure(behind, "behind");
    let mut details = Vec::new();
    if let Some(status) = subscriber {
        let list = |path| {
            url(
                path,
                &[
                    ("service", &status.service),
                    ("subscription", &consumer.name),
                ],
            )
        };
        let parked: i64 = status
            .parked
            .iter()
            .filter(|row| row.consumer == consumer.name)
            .map(|row| row.events)
            .sum();
        if parked > 0 {
            details.push(html! { a href=(list("/parked")) { (parked) " parked" } });
        }
        if let Some(inbox) = status
            .inboxes
            .iter()
            .find(|row| row.consumer == consumer.name)
        {
            details.push(html! { (rate(inbox.processed_last_minute)) " processed" });
            if inbox.dead_letters > 0 {
                // The main figure turns red, so it must be the number that needs an operator.
                details.insert(0, html! { (behind) " behind" });
                let noun = if inbox.dead_letters == 1 {
                    "dead letter"
                } else {
                    "dead letters"
                };
                main_figure =
                    html! { a href=(list("/dead-letters")) { (figure(inbox.dead_letters, noun)) } };
                state = StageState::Stuck;
            }
        }
    }
    if consumer.redelivered > 0 {
        details.push(html! { (consumer.redelivered) " redelivered" });
    }
    Stage {
        name: format!("Subscription {}", consumer.name),
        figure: main_figure,
        details,
        state,
    }
}

/// Consumed streams whose producer is not configured.
fn foreign_streams(service: &ServiceStatus, services: &[ServiceStatus]) -> Html {
    let is_foreign = |consumer: &&ConsumerStatus| {
        services
            .iter()
            .all(|other| other.database.stream.as_ref() != Some(&consumer.stream))
    };
    html! {
        @for consumer in service.broker.consumes.iter().filter(is_foreign) {
            section {
                h2 id={ "stream-" (consumer.stream) } { "To " (service.database.service) }
                (pipeline(&[
                    Stage {
                        name: format!("Stream {}", consumer.stream),
                        figure: figure(consumer.delivered_up_to, "delivered"),
                        details: vec![],
                        state: StageState::Healthy,
                    },
                    inbox(consumer, Some(&service.database)),
                ]))
            }
        }
    }
}
