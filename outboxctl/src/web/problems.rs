//! What needs an operator: the first few problems of each kind on Flow, and the others on a page of
//! their own.

use std::collections::HashSet;

use axum::extract::State;
use axum::response::Response;
use maud::{Html, html};

use super::components::{alerts, escape};
use super::{LiveRequest, Ui};
use crate::admin::{MAX_LISTED, OperatorError};
use crate::problems::{Problem, causes};
use crate::status::ServiceStatus;

/// How many problems of one kind a page shows.
#[derive(Clone, Copy, PartialEq)]
enum Length {
    Overview = 3,
    Full = 1_000,
}

pub(super) async fn page(State(ui): State<Ui>, request: LiveRequest) -> Response {
    let render = async |ui: Ui| {
        let (services, errors) = ui.statuses().await;
        Ok::<_, OperatorError>(notice(&services, &errors, Length::Full))
    };
    request.live(ui, "Problems", render).await
}

pub(super) fn overview(services: &[ServiceStatus], errors: &[OperatorError]) -> Html {
    notice(services, errors, Length::Overview)
}

fn notice(services: &[ServiceStatus], errors: &[OperatorError], length: Length) -> Html {
    let is_healthy =
        errors.is_empty() && services.iter().all(|service| service.problems.is_empty());
    // A problem that several services can see has no heading, and is listed once.
    let mut subjects = HashSet::new();
    let shared: Vec<&Problem> = services
        .iter()
        .flat_map(|service| &service.problems)
        .filter(|problem| {
            let subject = problem.shared_subject.as_ref();
            subject.is_some_and(|subject| subjects.insert(subject))
        })
        .collect();
    let causes = Vec::from_iter(services.iter().flat_map(|it| causes(&it.database)));
    html! {
        section.notice.stuck[!is_healthy] {
            @if is_healthy && !causes.is_empty() {
                h1 { "Events are waiting" }
            } @else if is_healthy {
                h1 { "No problems" }
                p.quiet { "Nothing needs an operator." }
            } @else {
                h1 { "Action required" }
                (alerts(errors))
                @if !shared.is_empty() { ul { (items(&shared)) } }
                @for service in services { (own_problems(service, length)) }
            }
            @if !causes.is_empty() { ul { @for cause in &causes { li { a href="/parked" { (escape(cause)) } } } } }
        }
    }
}

fn own_problems(service: &ServiceStatus, length: Length) -> Html {
    let is_own = |problem: &&Problem| problem.shared_subject.is_none();
    let own: Vec<&Problem> = service.problems.iter().filter(is_own).collect();
    let name = &service.database.service;
    html! {
        @if !own.is_empty() {
            h2 id={ "problems-" (name) } { (name) }
            ul { @for alike in own.chunk_by(|a, b| a.kind == b.kind) { (of_one_kind(alike, name, length)) } }
        }
    }
}

fn of_one_kind(problems: &[&Problem], service: &str, length: Length) -> Html {
    let shown = problems.len().min(length as usize);
    let may_be_more = problems.len() == MAX_LISTED;
    let is_cut = problems.len() > shown || may_be_more;
    let Some(kind) = problems[0].kind.filter(|_| is_cut) else {
        return items(problems);
    };
    html! {
        li {
            b { (problems.len()) @if may_be_more { " or more" } " " (kind) } ". These are the first " (shown) ". "
            @match length {
                Length::Overview => a href={ "/problems#problems-" (service) } { "Show more" },
                Length::Full if may_be_more => {}
                Length::Full => { code { "outboxctl status" } " lists all." }
            }
            ul { (items(&problems[..shown])) }
        }
    }
}

fn items(problems: &[&Problem]) -> Html {
    html! { @for problem in problems { li { a href=[&problem.link] { (escape(&problem.text)) } } } }
}
