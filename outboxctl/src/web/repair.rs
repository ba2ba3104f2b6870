//! The repairs of the web UI.

use maud::{Markup, html};
use outbox_core::admin::{
    DryRun, Impact, InboxEvent, InboxTable, Incident, Operator, OperatorError, Repaired,
    Resolution, Resolved,
};
use outbox_core::{Broker, admin};
use serde::Deserialize;
use tokio_util::sync::CancellationToken;

use super::components::{escape, table, text};
use super::filter::Filter;

const EVENTS_PER_SECOND: u32 = 500;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize, strum::Display)]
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

pub(super) struct RepairReport {
    pub(super) count: i64,
    pub(super) summary: Markup,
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

    pub(super) fn description(self) -> &'static str {
        match self {
            Self::Requeue => {
                "The relay tries to publish these events again, and then the events that are blocked behind them."
            }
            Self::Release => {
                "Any relay may publish the events that this worker holds. Release the events only if the worker is dead."
            }
            Self::Replay => {
                "Every consumer receives these events once more. A consumer that has already applied an event ignores the duplicate."
            }
            Self::Retry | Self::RetryParked => {
                "The consumer tries these events again. Fix the cause of the failure first, or the events will fail again."
            }
            Self::Discard | Self::DiscardParked => {
                "These events never take effect, and their aggregates continue without them. Nothing undoes a discard, not even a replay."
            }
            Self::Republish => {
                "The relay republishes the events that the stream lost or a consumer missed."
            }
            Self::Resolve => {
                "The incident is closed without a repair. No handler repeats the lost changes, so make those changes by hand first."
            }
        }
    }

    pub(super) async fn run(
        self,
        operator: &Operator,
        services: &[Operator],
        broker: &Broker,
        filter: &Filter,
        dry_run: DryRun,
    ) -> Result<RepairReport, OperatorError> {
        let resolve = async |inbox_table, resolution| {
            Ok(admin::resolve(
                operator,
                inbox_table,
                resolution,
                &filter.resolve(operator).await?,
                dry_run,
                |_, _| {},
            )
            .await?
            .into())
        };
        match self {
            Self::Requeue => Ok(admin::requeue(
                operator,
                &filter.resolve(operator).await?.selection,
                Some(&*filter.error).filter(|text| !text.is_empty()),
                dry_run,
            )
            .await?
            .into()),
            Self::Release => Ok(admin::release(operator, &filter.of, dry_run).await?.into()),
            Self::Retry => resolve(InboxTable::DeadLetters, Resolution::Retry).await,
            Self::Discard => resolve(InboxTable::DeadLetters, Resolution::Discard).await,
            Self::RetryParked => resolve(InboxTable::Parked, Resolution::Retry).await,
            Self::DiscardParked => resolve(InboxTable::Parked, Resolution::Discard).await,
            Self::Replay => replay(operator, broker, filter, dry_run).await,
            Self::Republish => {
                let peers: Vec<_> = services
                    .iter()
                    .map(|service| service.clone().with_name(operator.name()))
                    .collect();
                let result =
                    admin::republish(operator, &peers.iter().collect::<Vec<_>>(), broker, dry_run)
                        .await?;
                let summary = html! {
                    p { (result.events) " events that the stream lost or a consumer missed." }
                    @for reason in &result.unrepaired { p.error { (escape(reason)) } }
                };
                Ok(RepairReport {
                    count: result.events as i64,
                    summary,
                })
            }
            Self::Resolve => {
                let report = admin::resolve_incidents(operator, &filter.of, dry_run).await?;
                let rows = report.lost_changes.iter().map(|row| {
                    [
                        text(&row.aggregate_type),
                        text(&row.aggregate_id),
                        text(row.events.join(", ")),
                    ]
                });
                let summary = html! { (incident_table(&report.incidents)) @if rows.len() > 0 { (table(["Aggregate", "Key", "Lost changes"], rows)) } };
                Ok(RepairReport {
                    count: (report.incidents.len() + report.lost_changes.len()) as i64,
                    summary,
                })
            }
        }
    }
}

async fn replay(
    operator: &Operator,
    broker: &Broker,
    filter: &Filter,
    dry_run: DryRun,
) -> Result<RepairReport, OperatorError> {
    let selection = filter.resolve(operator).await?.selection;
    let impact = admin::published(operator, &selection, None).await?;
    if dry_run == DryRun::No {
        let replayed = admin::replay(
            operator,
            broker,
            &selection,
            None,
            EVENTS_PER_SECOND,
            &CancellationToken::new(),
            |_, _| {},
        )
        .await?;
        if let Some(reason) = replayed.interrupted {
            let summary = html! { p.error { "It stopped after " (replayed.sent) " events: " (escape(&reason)) } };
            return Ok(RepairReport {
                count: replayed.sent as i64,
                summary,
            });
        }
    }
    Ok(RepairReport {
        count: impact.total.events,
        summary: impact_table(&impact),
    })
}

impl From<Repaired> for RepairReport {
    fn from(
        Repaired {
            impact, successors, ..
        }: Repaired,
    ) -> Self {
        let summary = html! {
            (impact_table(&impact))
            @if successors > 0 { p { "This unblocks " (crate::format::events(successors as i64)) "." } }
        };
        Self {
            count: impact.total.events,
            summary,
        }
    }
}

impl From<Resolved> for RepairReport {
    fn from(result: Resolved) -> Self {
        let row = |event: &InboxEvent| {
            [
                text(event.event_type.as_deref().unwrap_or("malformed")),
                text(event.event_id.unwrap_or(event.id)),
                text(&event.consumer),
                text(&event.reason),
            ]
        };
        let columns = ["Type", "Event", "Subscription", "Reason"];
        let summary = html! {
            (table(columns, result.resolved.iter().map(row)))
            @if !result.waiting.is_empty() {
                p { "These events wait behind them, and will follow:" }
                (table(columns, result.waiting.iter().map(row)))
            }
            @for (event, reason) in &result.refused { p.error { (event.id) ": " (escape(reason)) } }
            @for (aggregate, first, last) in &result.skipped {
                p.error { "The sequences " (first) " to " (last) " of " (escape(aggregate)) " never arrived and are skipped." }
            }
        };
        Self {
            count: result.resolved.len() as i64,
            summary,
        }
    }
}

fn incident_table(incidents: &[Incident]) -> Markup {
    let rows = incidents.iter().map(|incident| {
        [
            text(&incident.kind),
            text(&incident.stream),
            text(incident.events),
        ]
    });
    table(["Incident", "Stream", "Events"], rows)
}

fn impact_table(impact: &Impact) -> Markup {
    let time =
        |time: &Option<String>| html! { @if let Some(time) = time { (crate::format::time(time)) } };
    table(
        ["Type", "Events", "Aggregates", "Oldest", "Newest"],
        impact.types.iter().map(|part| {
            let name = part.event_type.as_deref().unwrap_or_default();
            [
                text(name),
                text(part.events),
                text(part.aggregates),
                time(&part.oldest),
                time(&part.newest),
            ]
        }),
    )
}
