//! A page that stays up to date: the same address answers with the page, or with a stream of its changes.

use std::convert::Infallible;
use std::error::Error;
use std::time::{Duration, Instant};

use axum::extract::FromRequestParts;
use axum::http::header::ACCEPT;
use axum::http::request::Parts;
use axum::response::sse::{Event, KeepAlive, Sse};
use axum::response::{IntoResponse, Response};
use futures::{Stream, stream};
use maud::{Markup, html};
use outbox_core::error_chain;
use tokio::time::sleep;

use super::{Page, shell};

/// The pause between two looks at databases and broker.
const PAUSE: Duration = Duration::from_millis(500);

/// A viewer costs a database at most one part in this many of its time.
const REST: u32 = 10;

/// How a browser asks for a page.
#[derive(Debug, Clone)]
pub struct Visit {
    pub(super) path: String,
    wants_changes: bool,
}

impl<S: Sync> FromRequestParts<S> for Visit {
    type Rejection = Infallible;

    async fn from_request_parts(parts: &mut Parts, _state: &S) -> Result<Self, Infallible> {
        let wants_changes = parts.headers.get(ACCEPT).is_some_and(|accept| accept == "text/event-stream");
        Ok(Self { path: parts.uri.path().to_owned(), wants_changes })
    }
}

impl Visit {
    /// Answers with what `render` makes, now and, if the script asks for it, whenever it has changed.
    pub async fn live<R, E>(
        self,
        page: Page,
        title: &str,
        render: impl Fn(Page) -> R + Send + Sync + 'static,
    ) -> Response
    where
        R: Future<Output = Result<Markup, E>> + Send + 'static,
        E: Into<Box<dyn Error + Send + Sync>> + 'static,
    {
        if self.wants_changes {
            return Sse::new(changes(page, render)).keep_alive(KeepAlive::default()).into_response();
        }
        let content = content(render(page.clone()).await);
        shell::page(&page, &self.path, title, true, &content).into_response()
    }
}

fn changes<R, E>(
    page: Page,
    render: impl Fn(Page) -> R + Send + Sync + 'static,
) -> impl Stream<Item = Result<Event, Infallible>> + Send
where
    R: Future<Output = Result<Markup, E>> + Send + 'static,
    E: Into<Box<dyn Error + Send + Sync>> + 'static,
{
    stream::unfold((page, render, String::new(), PAUSE), |(page, render, shown, mut pause)| async move {
        loop {
            sleep(pause).await;
            let begun = Instant::now();
            let fresh = content(render(page.clone()).await).into_string();
            pause = PAUSE.max(begun.elapsed() * REST);
            if fresh != shown {
                // As JSON, because a line break would end the event. A string always becomes JSON.
                let event = Event::default().json_data(&fresh).unwrap_or_default();
                return Some((Ok(event), (page, render, fresh, pause)));
            }
        }
    })
}

/// The content, or why there is none.
fn content(rendered: Result<Markup, impl Into<Box<dyn Error + Send + Sync>>>) -> Markup {
    rendered.unwrap_or_else(|error| {
        let error = error.into();
        html! {
            section.notice.stuck {
                h1 { "No answer" }
                p { (error_chain(&*error)) }
                p.quiet { "This page tries again by itself." }
            }
        }
    })
}
