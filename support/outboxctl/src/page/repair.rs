//! The repairs that the page offers. Each runs the same code as its command, dry or not.

use std::time::Duration;

use maud::{Markup, html};
use outbox_core::admin::{
    DryRun, Incident, Operator, OperatorError, Queue, Repaired, Resolution, Resolved, Scope, Selection,
};
use outbox_core::{Broker, OutboxStream, admin};
use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use super::parts::{table, visible};

/// The maximum wait for the ack of one event, and the maximum number of events a second.
const PUBLISH_TIMEOUT: Duration = Duration::from_secs(5);
const RATE: u32 = 500;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize, Serialize, strum::Display)]
#[serde(rename_all = "kebab-case")]
#[strum(serialize_all = "kebab-case")]
pub(super) enum Repair {
    Requeue,
    Release,
    Replay,
    Retry,
    Discard,
    RetryParked,
    DiscardParked,
    Republish,
    Resolve,
}

/// What a repair touched, or would touch.
pub(super) struct Effect {
    pub(super) count: i64,
    pub(super) facts: Markup,
}

impl Repair {
    pub(super) fn verb(self) -> &'static str {
        match self {
            Self::Requeue => "Requeue",
            Self::Release => "Release",
            Self::Replay => "Publish again",
            Self::Retry | Self::RetryParked => "Retry",
            Self::Discard | Self::DiscardParked => "Discard",
            Self::Republish => "Republish",
            Self::Resolve => "Resolve",
        }
    }

    pub(super) fn meaning(self) -> &'static str {
        match self {
            Self::Requeue => "The relay tries to publish these events again, and then those behind them.",
            Self::Release => "Any relay may publish the events that this worker holds. Do it if the worker is dead.",
            Self::Replay => {
                "Every consumer receives these events once more. Events that took effect have no second one."
            }
            Self::Retry | Self::RetryParked => "The consumer tries these events again. Repair the cause first.",
            Self::Discard | Self::DiscardParked => {
                "These events never take effect, and their aggregates go on without them."
            }
            Self::Republish => "The relay publishes the events again that the stream lost or a consumer missed.",
            Self::Resolve => "The incident is closed without a repair. No handler repeats the lost changes.",
        }
    }

    /// Runs the repair on what `of` names, or only reports what it would touch.
    pub(super) async fn run(
        self,
        operator: &Operator,
        services: &[Operator],
        broker: &Broker,
        of: &str,
        dry_run: DryRun,
    ) -> Result<Effect, OperatorError> {
        let resolve = async |queue, resolution| {
            Ok(admin::resolve(operator, queue, resolution, &selection(of), dry_run).await?.into())
        };
        match self {
            Self::Requeue => Ok(admin::requeue(operator, &selection(of), dry_run).await?.into()),
            Self::Release => Ok(admin::release(operator, of, dry_run).await?.into()),
            Self::Retry => resolve(Queue::DeadLetters, Resolution::Retry).await,
            Self::Discard => resolve(Queue::DeadLetters, Resolution::Discard).await,
            Self::RetryParked => resolve(Queue::Parked, Resolution::Retry).await,
            Self::DiscardParked => resolve(Queue::Parked, Resolution::Discard).await,
            Self::Replay => replay(operator, broker, of, dry_run).await,
            Self::Republish => {
                let peers: Vec<_> = services.iter().map(|service| service.clone().named(operator.who())).collect();
                let result = admin::republish(operator, &peers.iter().collect::<Vec<_>>(), broker, dry_run).await?;
                let facts = html! {
                    p { (result.events) " events that the stream lost or a consumer missed." }
                    @for reason in &result.unrepaired { p.error { (visible(reason)) } }
                };
                Ok(Effect { count: result.events as i64, facts })
            }
            Self::Resolve => {
                let report = admin::resolve_incidents(operator, of, dry_run).await?;
                let rows = report
                    .lost_changes
                    .iter()
                    .map(|row| [text(&row.aggregate_type), text(&row.aggregate_id), text(&row.events.join(", "))]);
                let facts = html! { (lost(&report.incidents)) @if rows.len() > 0 { (table(["Aggregate", "Key", "Lost changes"], rows)) } };
                Ok(Effect { count: (report.incidents.len() + report.lost_changes.len()) as i64, facts })
            }
        }
    }
}

async fn replay(operator: &Operator, broker: &Broker, of: &str, dry_run: DryRun) -> Result<Effect, OperatorError> {
    let selection = selection(of);
    let scope = admin::published(operator, &selection, None).await?;
    if dry_run == DryRun::No {
        broker.connected().await?;
        let stream = OutboxStream::existing(broker.clone(), operator.source().await?, PUBLISH_TIMEOUT);
        let resent =
            admin::replay(operator, &stream, &selection, None, RATE, &CancellationToken::new(), |_, _| {}).await?;
        if let Some(reason) = resent.broken_off {
            let facts = html! { p.error { "It stopped after " (resent.sent) " events: " (visible(&reason)) } };
            return Ok(Effect { count: resent.sent as i64, facts });
        }
    }
    Ok(Effect { count: scope.total.events, facts: touched(&scope) })
}

/// The event or dead letter with this id, or everything.
fn selection(of: &str) -> Selection {
    // An id that cannot be read selects nothing, and never everything.
    if of.is_empty() { Selection::default() } else { Selection::of(of.parse::<Uuid>().into_iter().collect()) }
}

impl From<Repaired> for Effect {
    fn from(Repaired { scope, followers, .. }: Repaired) -> Self {
        let facts = html! {
            (touched(&scope))
            @if followers > 0 { p { (followers) " events wait behind them and go on, too." } }
        };
        Self { count: scope.total.events, facts }
    }
}

impl From<Resolved> for Effect {
    fn from(result: Resolved) -> Self {
        let rows = result.resolved.iter().map(|letter| {
            [
                text(letter.event_type.as_deref().unwrap_or("unreadable")),
                html! { (letter.dead_letter_id) },
                text(&letter.reason),
            ]
        });
        let facts = html! {
            (table(["Type", "Id", "Reason"], rows))
            @for (letter, reason) in &result.refused { p.error { (letter.dead_letter_id) " cannot: " (visible(reason)) } }
            @for (aggregate, first, last) in &result.given_up {
                p.error { "The sequences " (first) " to " (last) " of " (visible(aggregate)) " never arrived and are given up, too." }
            }
        };
        Self { count: result.resolved.len() as i64, facts }
    }
}

fn lost(losses: &[Incident]) -> Markup {
    let rows = losses.iter().map(|loss| [text(&loss.kind), text(&loss.stream), html! { (loss.events) }]);
    table(["Loss", "Stream", "Events"], rows)
}

fn touched(scope: &Scope) -> Markup {
    let time = |time: &Option<String>| html! { @if let Some(time) = time { (crate::readable::time(time)) } };
    table(
        ["Type", "Events", "Aggregates", "Oldest", "Newest"],
        scope.types.iter().map(|part| {
            let name = part.event_type.as_deref().unwrap_or_default();
            [text(name), html! { (part.events) }, html! { (part.aggregates) }, time(&part.oldest), time(&part.newest)]
        }),
    )
}

fn text(text: &str) -> Markup {
    html! { (visible(text)) }
}
