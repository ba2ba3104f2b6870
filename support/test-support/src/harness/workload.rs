//! Sends requests and events while things break, and checks what became of each.

use std::time::Duration;

use anyhow::{Context, ensure};
use futures::future::try_join_all;
use outbox_core::{AppendError, EventContext, Subscription, Transaction};
use reqwest::RequestBuilder;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use super::{Stack, WAIT_TIMEOUT};
use crate::{Service, wait_until};

/// The pause between two requests, or two events, of one kind.
const INTERVAL: Duration = Duration::from_millis(40);

const COUNT_PUBLISHED: &str = "
SELECT count(*)
FROM outbox_events event
JOIN outbox_deliveries delivery USING (event_id)
WHERE delivery.published_at IS NOT NULL
  AND (event.aggregate_id = $1::text OR strpos(event.payload::text, $1::text) > 0)";

pub(super) type Request = Box<dyn Fn(&Service, Uuid) -> RequestBuilder>;
type Append = Box<dyn Fn(&mut Transaction, Uuid) -> Result<Uuid, AppendError>>;

#[derive(Clone, Copy)]
pub(super) struct Workload<'a> {
    pub requests: &'a [Request],
    pub events: &'a [ConsumedEvent],
}

pub(super) struct ConsumedEvent {
    pub subscription: Subscription,
    pub event_type: &'static str,
    pub append: Append,
    pub count_effects: &'static str,
}

impl Workload<'_> {
    /// Keeps the service busy until `disruption` has ended, and then runs the checks.
    pub async fn run_and_check(
        self,
        stack: &Stack,
        disruption: impl Future<Output = anyhow::Result<()>>,
    ) -> anyhow::Result<()> {
        ensure!(
            !self.requests.is_empty() || !self.events.is_empty(),
            "the harness has no work for the service: call with_request or with_event"
        );
        // One write of each kind meets no fault, and shows how many events such a write publishes.
        let mut references = Vec::new();
        for request in self.requests {
            let id = Uuid::now_v7();
            write(stack, request, id).await?;
            references.push(id);
        }

        let stop = CancellationToken::new();
        let requests = self.requests.iter();
        let writers = requests.map(|request| repeat(&stop, move |id| write(stack, request, id)));
        let events = self.events.iter();
        let feeders = events.map(|event| repeat(&stop, move |id| feed(stack, event, id)));
        let disruption = async {
            disruption.await?;
            stop.cancel();
            anyhow::Ok(())
        };
        let (written, fed, ()) =
            tokio::try_join!(try_join_all(writers), try_join_all(feeders), disruption)?;

        stack.service.wait_until_ready(WAIT_TIMEOUT).await?;
        stack.wait_until_idle().await?;
        stack.audit().await?;
        for (reference, ids) in references.into_iter().zip(written) {
            check_published(stack, reference, &ids).await?;
        }
        for (event, ids) in self.events.iter().zip(fed) {
            check_effects(stack, event, &ids).await?;
        }
        Ok(())
    }
}

/// Runs `step` with one new id after the other until `stop`, and returns the ids.
async fn repeat<F: Future<Output = anyhow::Result<()>>>(
    stop: &CancellationToken,
    step: impl Fn(Uuid) -> F,
) -> anyhow::Result<Vec<Uuid>> {
    let mut ids = Vec::new();
    while !stop.is_cancelled() {
        let id = Uuid::now_v7();
        step(id).await?;
        ids.push(id);
        sleep(INTERVAL).await;
    }
    Ok(ids)
}

/// Repeats the request after a 5xx response or none. A 4xx response fails the test.
async fn write(stack: &Stack, request: &Request, id: Uuid) -> anyhow::Result<()> {
    let response = wait_until(WAIT_TIMEOUT, "the request gets a response", async || {
        let response = request(&stack.service, id).send().await?;
        let status = response.status();
        ensure!(!status.is_server_error(), "{status}");
        Ok(response)
    })
    .await?;
    let status = response.status();
    ensure!(
        status.is_success(),
        "the request with the id {id} got {status}: {}",
        response.text().await?
    );
    Ok(())
}

async fn feed(stack: &Stack, event: &ConsumedEvent, id: Uuid) -> anyhow::Result<()> {
    let outbox = &stack.producers[&event.subscription.stream.name].outbox;
    let context = EventContext::new("harness");
    // A new outbox refuses writes until it has compared itself with its stream.
    let mut tx = wait_until(WAIT_TIMEOUT, "the producer can write", async || {
        outbox.begin(&context).await
    })
    .await?;
    (event.append)(&mut tx, id)?;
    Ok(tx.commit().await?)
}

/// Fails unless each write has published as many events as the write `reference`.
async fn check_published(stack: &Stack, reference: Uuid, ids: &[Uuid]) -> anyhow::Result<()> {
    let expected = count(stack, COUNT_PUBLISHED, reference).await?;
    ensure!(
        expected > 0,
        "the request with the id {reference} published no event that has this id as its key or in its payload"
    );
    for &id in ids {
        let published = count(stack, COUNT_PUBLISHED, id).await?;
        ensure!(
            published == expected,
            "the request with the id {id} succeeded, and published {published} events instead of {expected}"
        );
    }
    println!("{} writes have published their events", ids.len());
    Ok(())
}

async fn check_effects(stack: &Stack, event: &ConsumedEvent, ids: &[Uuid]) -> anyhow::Result<()> {
    let event_type = event.event_type;
    for &id in ids {
        let effects = count(stack, event.count_effects, id).await?;
        ensure!(
            effects == 1,
            "{event_type} of the aggregate {id} took effect {effects} times"
        );
    }
    println!("{} events {event_type} took effect once", ids.len());
    Ok(())
}

/// No row counts as 0.
async fn count(stack: &Stack, sql: &'static str, id: Uuid) -> anyhow::Result<i64> {
    let count = sqlx::query_scalar(sql)
        .bind(id)
        .fetch_optional(&stack.db)
        .await;
    Ok(count.context(sql)?.unwrap_or(0))
}
