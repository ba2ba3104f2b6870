//! The operator's web page: what the commands show, live, in a browser.
//!
//! Each address is a page, and also a stream of its changes for the page's own script. Everything is rendered here,
//! so that the page works without the script, too. It loads nothing from any other place.

mod actions;
mod change;
mod events;
mod flow;
mod guard;
mod held;
mod letters;
mod live;
mod parts;
mod repair;
mod shell;
mod stations;
mod story;

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::http::header::CONTENT_TYPE;
use axum::middleware::from_fn_with_state;
use axum::response::{IntoResponse, Redirect};
use axum::routing::get;
use futures::future::join_all;
use outbox_core::{Broker, timeout_error};
use tokio::time::timeout;

use outbox_core::admin::Operator;
use outbox_core::admin::OperatorError;

use change::Permission;
pub use live::Visit;
pub use parts::{clock, event_link, visible};
pub use stations::{Mood, Station, line};

/// A page that waited for longer would look dead.
const ANSWERS_WITHIN: Duration = Duration::from_secs(2);

/// What the page shows: any number of services that send each other events.
#[derive(Debug, Clone)]
pub struct Page {
    services: Arc<[Operator]>,
    broker: Broker,
    /// Its address and name.
    front: Option<(&'static str, &'static str)>,
    /// Its name in browsers, besides its address.
    name: Option<String>,
    /// `None`: the page only reads.
    permission: Option<Permission>,
}

impl Page {
    /// A page about these services.
    pub fn new(services: impl IntoIterator<Item = Operator>, broker: Broker) -> Self {
        Self { services: services.into_iter().collect(), broker, front: None, name: None, permission: None }
    }

    /// With a page of the caller's own as the first one, at `/`.
    pub fn with_front(self, name: &'static str) -> Self {
        Self { front: Some(("/", name)), ..self }
    }

    /// With a host name, for browsers that reach it through a proxy.
    pub fn with_name(self, name: Option<String>) -> Self {
        Self { name, ..self }
    }

    /// With changes, for people who know the token. Without a token, everyone who reaches the page may change things.
    pub fn with_changes(self, token: Option<String>) -> Self {
        Self { permission: Some(Permission { token }), ..self }
    }

    /// The services.
    pub fn services(&self) -> Vec<&Operator> {
        self.services.iter().collect()
    }

    /// The broker.
    pub fn broker(&self) -> &Broker {
        &self.broker
    }

    /// The services whose databases answer, each with its name, and why the others do not.
    async fn answering(&self) -> (Vec<(&Operator, String)>, Vec<OperatorError>) {
        let asking = self.services.iter().map(async |operator| {
            let source = timeout(ANSWERS_WITHIN, operator.service()).await;
            source.unwrap_or_else(|_elapsed| Err(operator.name(timeout_error())))
        });
        let (mut answering, mut silent) = (Vec::new(), Vec::new());
        for (operator, source) in std::iter::zip(self.services.iter(), join_all(asking).await) {
            match source {
                Ok(service) => answering.push((operator, service)),
                Err(error) => silent.push(error),
            }
        }
        (answering, silent)
    }

    /// All pages.
    pub fn routes(self) -> Router {
        self.routes_with(Router::new().route("/", get(|| async { Redirect::to("/flow") })))
    }

    /// All pages, with `front` for the address `/` and those below it that no page here has. They are behind the
    /// same checks.
    pub fn routes_with(self, front: Router<Self>) -> Router {
        let changes = Router::new().route("/change", get(change::preview).post(change::confirm));
        let changes = if self.permission.is_some() { changes } else { Router::new() };
        front
            .merge(changes)
            .route("/flow", get(flow::page))
            .route("/events", get(events::page))
            .route("/story", get(story::page))
            .route("/letters", get(letters::page))
            .route("/letters/{id}", get(letters::one))
            .route("/actions", get(actions::page))
            .route("/style.css", get(|| file("text/css", include_str!("style.css"))))
            .route("/script.js", get(|| file("text/javascript", include_str!("script.js"))))
            .route("/icon.svg", get(|| file("image/svg+xml", include_str!("icon.svg"))))
            .layer(from_fn_with_state(self.name.clone(), guard::guard))
            .with_state(self)
    }
}

async fn file(kind: &'static str, text: &'static str) -> impl IntoResponse {
    ([(CONTENT_TYPE, kind)], text)
}
