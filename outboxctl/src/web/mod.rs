//! The operator's web UI.
//!
//! Pages are rendered on the server and work without JavaScript. Server-sent events keep them
//! current. A repair changes only the events that its preview has shown, and continues if the
//! operator leaves its page. A request carries `UI_TOKEN` as its password or as a bearer token, and
//! failed logins are logged.
//!
//! A proxy in front of the UI must:
//!
//! - Pass the browser's `Host` header on, with its port. Otherwise each repair seems to come from
//!   another site, and gets 403. In nginx, write `proxy_set_header Host $http_host;`.
//! - Not buffer responses, or the pages do not update. The UI tells nginx so by itself.
//! - Serve the UI at the root of the host name, because its links begin with `/`.
//! - Send all requests of a browser to the same instance, because previews live in its memory.

mod actions;
mod backlog;
mod blocked;
mod change;
mod components;
mod events;
mod filter;
mod flow;
mod guard;
mod inbox;
mod jobs;
mod layout;
mod live;
mod pipeline;
mod problems;
mod repair;
mod report;
mod timeline;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use crate::admin::{InboxTable, Operator, OperatorError};
use axum::Router;
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::middleware::{from_fn_with_state, map_response_with_state};
use axum::response::{IntoResponse, Redirect};
use axum::routing::get;
pub use backlog::sample_backlog;
pub use components::event_link;
use futures::future::join_all;
pub use live::LiveRequest;
use outbox_core::Broker;
use outbox_core::db::with_timeout;
pub use pipeline::{Stage, StageState, pipeline};

use crate::status::ServiceStatus;

/// How long a database may take to say its name.
const DATABASE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a database may take for the queries of one page.
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);
const BROKER_TIMEOUT: Duration = Duration::from_secs(1);

/// The web UI for any number of services.
#[derive(Clone)]
pub struct Ui {
    services: Arc<[Operator]>,
    broker: Broker,
    /// Path and title.
    home: Option<(&'static str, &'static str)>,
    access: guard::Access,
    allow_changes: bool,
    /// Tells the visitor of an empty system how to cause the first event.
    hint: Option<String>,
    backlog: backlog::BacklogHistory,
    jobs: jobs::Jobs,
}

impl fmt::Debug for Ui {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Ui")
            .field("allow_changes", &self.allow_changes)
            .finish_non_exhaustive()
    }
}

impl Ui {
    /// A read-only UI without authentication.
    pub fn new(services: impl IntoIterator<Item = Operator>, broker: Broker) -> Self {
        Self {
            services: services.into_iter().collect(),
            broker,
            home: None,
            access: guard::Access::default(),
            allow_changes: false,
            hint: None,
            backlog: backlog::BacklogHistory::default(),
            jobs: jobs::Jobs::default(),
        }
    }

    /// Adds a navigation tab for `/`.
    pub fn with_home(self, name: &'static str) -> Self {
        Self {
            home: Some(("/", name)),
            ..self
        }
    }

    /// Accepts this host name, for use behind a proxy.
    pub fn with_name(mut self, name: Option<String>) -> Self {
        self.access.host_name = name;
        self
    }

    /// Requires this token with every request, as a Basic password or a Bearer token.
    pub fn with_token(mut self, token: Option<String>) -> Self {
        self.access.token = token;
        self
    }

    /// Shows this text, such as a command, until the first event exists.
    pub fn with_hint(self, hint: Option<String>) -> Self {
        Self { hint, ..self }
    }

    /// Enables repairs.
    pub fn allow_changes(self, allow_changes: bool) -> Self {
        Self {
            allow_changes,
            ..self
        }
    }

    /// Returns the reachable services with their names, and the errors of the others.
    async fn reachable(&self) -> (Vec<(&Operator, String)>, Vec<OperatorError>) {
        let queries = self.services.iter().map(async |operator| {
            let source = with_timeout(DATABASE_TIMEOUT, operator.service()).await;
            source.map_err(|error| operator.context(error))
        });
        let mut reachable = Vec::new();
        let mut errors = Vec::new();
        for (operator, source) in std::iter::zip(self.services.iter(), join_all(queries).await) {
            match source {
                Ok(service) => reachable.push((operator, service)),
                Err(error) => errors.push(error),
            }
        }
        (reachable, errors)
    }

    /// Returns the status of each service that responds, and the errors of the others.
    async fn statuses(&self) -> (Vec<ServiceStatus>, Vec<OperatorError>) {
        let (reachable, mut errors) = self.reachable().await;
        let queries = reachable.iter().map(|(service, _)| {
            ask(
                service,
                ServiceStatus::load(service, &self.broker, BROKER_TIMEOUT),
            )
        });
        let mut statuses = Vec::new();
        for result in join_all(queries).await {
            match result {
                Ok(status) => statuses.push(status),
                Err(error) => errors.push(error),
            }
        }
        (statuses, errors)
    }

    /// All pages.
    pub fn routes(self) -> Router {
        self.routes_with(Router::new().route("/", get(|| async { Redirect::to("/flow") })))
    }

    /// Adds the caller's routes, behind the same access checks.
    pub fn routes_with(self, home: Router<Self>) -> Router {
        let pages = change::routes(&self)
            .route("/flow", get(flow::page))
            .route("/problems", get(problems::page))
            .route("/events", get(events::page))
            .route("/timeline", get(timeline::page))
            .merge(inbox::routes(InboxTable::DeadLetters))
            .merge(inbox::routes(InboxTable::Parked))
            .route("/actions", get(actions::page))
            .route("/actions/{id}", get(actions::details))
            .fallback(async || StatusCode::NOT_FOUND)
            .layer(map_response_with_state(self.clone(), layout::error_page));
        home.merge(pages)
            .route(
                "/style.css",
                get(|| file("text/css", include_str!("style.css"))),
            )
            .route(
                "/script.js",
                get(|| file("text/javascript", include_str!("script.js"))),
            )
            .route(
                "/icon.svg",
                get(|| file("image/svg+xml", include_str!("icon.svg"))),
            )
            .layer(guard::same_origin_only())
            .layer(from_fn_with_state(self.access.clone(), guard::guard))
            .with_state(self)
    }
}

/// Waits for a page's query of one database. Without the limit, a query that waits for a lock would
/// keep the page at its last state, which may well be "No problems".
async fn ask<T>(
    operator: &Operator,
    query: impl Future<Output = Result<T, OperatorError>>,
) -> Result<T, OperatorError> {
    let answer = with_timeout(QUERY_TIMEOUT, query).await;
    answer.map_err(|error| operator.context(error))
}

async fn file(kind: &'static str, text: &'static str) -> impl IntoResponse {
    ([(CONTENT_TYPE, kind)], text)
}
