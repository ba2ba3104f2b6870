//! The repairs that the page offers. Each runs the same code as its command, dry or not.

use std::time::Duration;

use maud::{Markup, html};
use outbox_core::{Broker, OutboxStream};
use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use super::parts::{table, visible};
use crate::error::OperatorError;
use crate::losses::Incident;
use crate::operator::{DryRun, Operator};
use crate::repair::Repaired;
use crate::scope::Scope;
use crate::selection::Selection;
use crate::settle::Settled;

/// The maximum wait for the ack of one event, and the maximum number of events a second.
const PUBLISH_TIMEOUT: Duration = Duration::from_secs(5);
const RATE: u32 = 500;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Repair {
    Requeue,
    Release,
    Replay,
    Retry,
    Discard,
    Rebuild,
    Accept,
    Recover,
}

/// What a repair touched, or would touch.
pub(super) struct Effect {
    pub(super) count: i64,
    pub(super) facts: Markup,
}

impl Repair {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Requeue => "requeue",
            Self::Release => "release",
            Self::Replay => "replay",
            Self::Retry => "retry",
            Self::Discard => "discard",
            Self::Rebuild => "rebuild",
            Self::Accept => "accept",
            Self::Recover => "recover",
        }
    }

    pub(super) fn verb(self) -> &'static str {
        match self {
            Self::Requeue => "Requeue",
            Self::Release => "Release",
            Self::Replay => "Publish again",
            Self::Retry => "Retry",
            Self::Discard => "Discard",
            Self::Rebuild => "Rebuild",
            Self::Accept => "Accept",
            Self::Recover => "Recover",
        }
    }

    pub(super) fn meaning(self) -> &'static str {
        match self {
            Self::Requeue => "The relay tries to publish these events again, and then those behind them.",
            Self::Release => "Any relay may publish the events that this worker holds. Do it if the worker is dead.",
            Self::Replay => {
                "Every consumer receives these events once more. Events that took effect have no second one."
            }
            Self::Retry => "The consumer tries these events again. Repair the cause first.",
            Self::Discard => "These events never take effect, and their aggregates go on without them.",
            Self::Rebuild => "The relay publishes the events again that the stream has lost.",
            Self::Accept => "The loss is closed without a repair.",
            Self::Recover => "The service takes changes again, without those that its database has forgotten.",
        }
    }

    /// Runs the repair on what `of` names, or only reports what it would touch.
    pub(super) async fn run(
        self,
        operator: &Operator,
        broker: &Broker,
        of: &str,
        dry_run: DryRun,
    ) -> Result<Effect, OperatorError> {
        match self {
            Self::Requeue => Ok(operator.requeue(&selection(of), dry_run).await?.into()),
            Self::Release => Ok(operator.release(of, dry_run).await?.into()),
            Self::Retry => Ok(operator.retry(&selection(of), dry_run).await?.into()),
            Self::Discard => Ok(operator.discard(&selection(of), dry_run).await?.into()),
            Self::Replay => replay(operator, broker, of, dry_run).await,
            Self::Rebuild => {
                let events = match dry_run {
                    DryRun::Yes => operator.missing_in_stream(broker).await?.len() as i64,
                    DryRun::No => operator.rebuild(broker).await? as i64,
                };
                Ok(Effect { count: events, facts: html! { p { (events) " events that the stream lacks." } } })
            }
            Self::Accept => {
                let losses = operator.accept(of, dry_run).await?;
                Ok(Effect { count: losses.len() as i64, facts: lost(&losses) })
            }
            Self::Recover => {
                let recovered = operator.recover(dry_run).await?;
                let rows = recovered
                    .behind
                    .iter()
                    .map(|row| [text(&row.aggregate_type), html! { (row.aggregate_id) }, text(&row.events.join(", "))]);
                let count = (recovered.behind.len() + recovered.losses.len()) as i64;
                let facts = html! { (table(["Aggregate", "Id", "Missing changes"], rows)) (lost(&recovered.losses)) };
                Ok(Effect { count, facts })
            }
        }
    }
}

async fn replay(operator: &Operator, broker: &Broker, of: &str, dry_run: DryRun) -> Result<Effect, OperatorError> {
    let selection = selection(of);
    let scope = operator.published(&selection, None).await?;
    if dry_run == DryRun::No {
        broker.connected().await?;
        let stream = OutboxStream::existing(broker.clone(), operator.source().await?, PUBLISH_TIMEOUT);
        let resent = operator.replay(&stream, &selection, None, RATE, &CancellationToken::new(), |_, _| {}).await?;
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

impl From<Settled> for Effect {
    fn from(settled: Settled) -> Self {
        let rows = settled.settled.iter().map(|letter| {
            [
                text(letter.event_type.as_deref().unwrap_or("unreadable")),
                html! { (letter.dead_letter_id) },
                text(&letter.reason),
            ]
        });
        let facts = html! {
            (table(["Type", "Dead letter", "Reason"], rows))
            @for (letter, reason) in &settled.refused { p.error { (letter.dead_letter_id) " cannot: " (visible(reason)) } }
            @for (aggregate, first, last) in &settled.given_up {
                p.error { "The sequences " (first) " to " (last) " of " (aggregate) " never arrived and are given up, too." }
            }
        };
        Self { count: settled.settled.len() as i64, facts }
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
