//! Live updates: each URL serves a page, or its changes as server-sent events.

use std::error::Error;
use std::time::{Duration, Instant};

use axum::extract::FromRequestParts;
use axum::http::header::ACCEPT;
use axum::http::request::Parts;
use axum::response::sse::{Event, KeepAlive, Sse};
use axum::response::{IntoResponse, Response};
use futures::{Stream, stream};
use maud::{Html, html};
use outbox_core::telemetry::error_chain;
use tokio::time::{sleep, timeout};

use super::{Ui, layout};

const MIN_REFRESH_INTERVAL: Duration = Duration::from_millis(500);
const MAX_REFRESH_INTERVAL: Duration = Duration::from_secs(5);

/// script.js gives a connection up after ten seconds of silence.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(3);

/// The limit for a whole page. It is above the limits for one database, so that a page which asks
/// each database by itself can still show the others.
const RENDER_TIMEOUT: Duration = Duration::from_secs(8);

/// Limits database load: a viewer waits this many times as long as rendering took.
pub(super) const IDLE_FACTOR: u32 = 10;

/// A request for a page or for its updates.
#[derive(Debug, Clone)]
pub struct LiveRequest {
    pub(super) path: String,
    wants_changes: bool,
}

impl<S: Sync> FromRequestParts<S> for LiveRequest {
    type Rejection = !;

    async fn from_request_parts(parts: &mut Parts, _state: &S) -> Result<Self, !> {
        let wants_changes = parts
            .headers
            .get(ACCEPT)
            .is_some_and(|accept| accept == "text/event-stream");
        Ok(Self {
            path: parts.uri.path().to_owned(),
            wants_changes,
        })
    }
}

impl LiveRequest {
    /// Responds with the rendered page, or with a stream of its changes.
    pub async fn live<R, E>(
        self,
        ui: Ui,
        title: &str,
        render: impl Fn(Ui) -> R + Send + Sync + 'static,
    ) -> Response
    where
        R: Future<Output = Result<Html, E>> + Send + 'static,
        E: Into<Box<dyn Error + Send + Sync>> + 'static,
    {
        if self.wants_changes {
            // An event, because script.js cannot see the usual comment.
            let heartbeat = Event::default().event("alive").data("yes");
            let heartbeat = KeepAlive::new()
                .event(heartbeat)
                .interval(HEARTBEAT_INTERVAL);
            let events = Sse::new(changes(ui, render)).keep_alive(heartbeat);
            // nginx would otherwise hold the changes back until its buffer is full.
            return ([("x-accel-buffering", "no")], events).into_response();
        }
        let content = content(render(ui.clone())).await;
        layout::page(&ui, &self.path, title, true, &content).into_response()
    }
}

fn changes<R, E>(
    ui: Ui,
    render: impl Fn(Ui) -> R + Send + Sync + 'static,
) -> impl Stream<Item = Result<Event, !>> + Send
where
    R: Future<Output = Result<Html, E>> + Send + 'static,
    E: Into<Box<dyn Error + Send + Sync>> + 'static,
{
    stream::unfold(
        (ui, render, String::new(), MIN_REFRESH_INTERVAL),
        |(ui, render, shown, mut pause)| async move {
            loop {
                sleep(pause).await;
                let started_at = Instant::now();
                let fresh = content(render(ui.clone())).await.into_string();
                pause = (started_at.elapsed() * IDLE_FACTOR)
                    .clamp(MIN_REFRESH_INTERVAL, MAX_REFRESH_INTERVAL);
                if fresh != shown {
                    // As JSON, because a line break would end the event. A string always becomes
                    // JSON.
                    let event = Event::default().json_data(&fresh).unwrap_or_default();
                    return Some((Ok(event), (ui, render, fresh, pause)));
                }
            }
        },
    )
}

async fn content<E: Into<Box<dyn Error + Send + Sync>>>(
    render: impl Future<Output = Result<Html, E>>,
) -> Html {
    let reason = match timeout(RENDER_TIMEOUT, render).await {
        Ok(Ok(content)) => return content,
        Ok(Err(error)) => error_chain(&*error.into()),
        Err(_elapsed) => format!("no response within {RENDER_TIMEOUT:?}"),
    };
    html! {
        section.notice.stuck {
            h1 { "Unavailable" }
            p { "The state is unknown: " (reason) }
            p.quiet { "Retrying automatically." }
        }
    }
}
