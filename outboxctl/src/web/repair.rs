//! The repairs of the web UI.

use std::time::Duration;

use maud::{Html, html};
use outbox_core::db::with_timeout;
use serde::Deserialize;
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use super::Ui;
use super::components::{earlier_link, escape, table, text};
use super::filter::Filter;
use super::report::{RepairReport, impact_table, inbox_report, incident_table};
use crate::admin::{
    self, DryRun, InboxEvent, InboxFilter, InboxTable, Operator, OperatorError, Resolution,
    Resolved, Selection, State, TimeBound,
};
use crate::advice::{earlier_event, warnings};
use crate::format::{self, counted};

const EVENTS_PER_SECOND: u32 = 500;

/// The limit for a repair that is one transaction, in case its connection is silently dropped.
const TRANSACTION_TIMEOUT: Duration = Duration::from_mins(5);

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

/// What an operator sees before a repair. The repair changes nothing but this.
pub(super) struct Preview {
    pub operator: Operator,
    pub repair: Repair,
    pub filter: Filter,
    pub count: i64,
    pub summary: Html,
    /// What the operator must know before confirming.
    pub warnings: Vec<String>,
    target: Target,
}

/// What a preview has found. Its filter may match more by the time of the confirmation.
enum Target {
    Inbox(Box<InboxEvents>),
    /// The failed events, by their ids, and the text that their errors were searched for.
    Failed(Selection, Option<String>),
    /// The published events, up to the time of the preview.
    Published(Selection),
    /// The leases of this worker.
    Leases(String),
    MissingEvents,
    /// The open incidents of this kind.
    Incidents(String),
}

struct InboxEvents {
    inbox_table: InboxTable,
    resolution: Resolution,
    filter: InboxFilter,
    events: Vec<InboxEvent>,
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

    pub(super) fn past_tense(self) -> &'static str {
        match self {
            Self::Requeue => "Requeued",
            Self::Release => "Released",
            Self::Replay => "Published again",
            Self::Retry | Self::RetryParked => "Retried",
            Self::Discard | Self::DiscardParked => "Discarded",
            Self::Republish => "Republished",
            Self::Resolve => "Resolved",
        }
    }

    /// Such as "2 dead letters".
    pub(super) fn counted(self, count: i64) -> String {
        match self {
            Self::Retry | Self::Discard => counted(count, "dead letter"),
            Self::RetryParked | Self::DiscardParked => counted(count, "parked event"),
            Self::Requeue => counted(count, "failed event"),
            Self::Release | Self::Replay | Self::Republish => counted(count, "event"),
            Self::Resolve => counted(count, "finding"),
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
}

impl Preview {
    pub(super) async fn load(
        ui: &Ui,
        operator: Operator,
        repair: Repair,
        filter: Filter,
    ) -> Result<Self, OperatorError> {
        let mut target = Target::find(&operator, repair, &filter).await?;
        let RepairReport { count, summary } = match &mut target {
            Target::Inbox(selected) => selected.preview(&operator).await?,
            target => {
                let dry_run = target.execute(ui, &operator, DryRun::Yes, |_| {});
                dry_run.await?
            }
        };
        let warnings = match &target {
            Target::Inbox(it) => warnings(&operator, it.resolution, &it.events).await?,
            _ => Vec::new(),
        };
        Ok(Self {
            operator,
            repair,
            filter,
            count,
            summary,
            warnings,
            target,
        })
    }

    /// Makes the change under the operator's `name`, and calls `progress` with the number of events
    /// that it has worked through.
    pub(super) async fn run(
        &self,
        ui: &Ui,
        name: &str,
        progress: impl FnMut(usize) + Send,
    ) -> Result<RepairReport, OperatorError> {
        let operator = self.operator.clone().with_name(name);
        // These repairs cannot be limited to a list of events, so they run only if their preview
        // still holds.
        if let Target::Leases(_) | Target::MissingEvents | Target::Incidents(_) = self.target {
            let now = self
                .target
                .execute(ui, &operator, DryRun::Yes, |_| {})
                .await?;
            if now.summary.into_string() != self.summary.clone().into_string() {
                return Ok(RepairReport {
                    count: 0,
                    summary: html! { p.error { "The data has changed since the preview. Open the repair again." } },
                });
            }
        }
        self.target
            .execute(ui, &operator, DryRun::No, progress)
            .await
    }

    /// Returns true if this is a retry, and a handler is paused.
    pub(super) fn must_wait(&self) -> bool {
        matches!(self.repair, Repair::Retry | Repair::RetryParked) && !self.warnings.is_empty()
    }

    /// The address of the list from which the operator has chosen the events.
    pub(super) fn list(&self) -> Option<String> {
        let path = match &self.target {
            Target::Inbox(selected) => format!("/{}", selected.inbox_table),
            Target::Failed(..) | Target::Published(_) => "/events".to_owned(),
            _ => return None,
        };
        let filter = Filter {
            of: String::new(),
            ..self.filter.clone()
        };
        Some(filter.url(&path, &[]))
    }

    /// The event of a repair that concerns only one.
    pub(super) fn event_id(&self) -> Option<Uuid> {
        match &self.target {
            Target::Inbox(selected) if selected.events.len() == 1 => selected.events[0].event_id,
            Target::Failed(..) | Target::Published(_) => self.filter.of.parse().ok(),
            _ => None,
        }
    }
}

impl Target {
    async fn find(
        operator: &Operator,
        repair: Repair,
        filter: &Filter,
    ) -> Result<Self, OperatorError> {
        let (inbox_table, resolution) = match repair {
            Repair::Retry => (InboxTable::DeadLetters, Resolution::Retry),
            Repair::Discard => (InboxTable::DeadLetters, Resolution::Discard),
            Repair::RetryParked => (InboxTable::Parked, Resolution::Retry),
            Repair::DiscardParked => (InboxTable::Parked, Resolution::Discard),
            Repair::Requeue => return failed_events(operator, filter).await,
            Repair::Replay => {
                return Ok(Self::Published(Selection {
                    until: Some(operator.at(TimeBound::Ago(Duration::ZERO)).await?),
                    ..filter.resolve_for_repair(operator).await?.selection
                }));
            }
            Repair::Release => return Ok(Self::Leases(filter.of.clone())),
            Repair::Republish => return Ok(Self::MissingEvents),
            Repair::Resolve => return Ok(Self::Incidents(filter.of.clone())),
        };
        let filter = filter.resolve_for_repair(operator).await?;
        Ok(Self::Inbox(Box::new(InboxEvents {
            inbox_table,
            resolution,
            events: admin::inbox_events(operator, inbox_table, &filter).await?,
            filter,
        })))
    }

    async fn execute(
        &self,
        ui: &Ui,
        operator: &Operator,
        dry_run: DryRun,
        progress: impl FnMut(usize) + Send,
    ) -> Result<RepairReport, OperatorError> {
        match self {
            Self::Inbox(selected) => {
                let result = selected.resolve(operator, dry_run, progress).await?;
                Ok(inbox_report(&result, selected.events.len()))
            }
            Self::Failed(ids, error) => {
                let requeue = admin::requeue(operator, ids, error.as_deref(), dry_run);
                Ok(with_timeout(TRANSACTION_TIMEOUT, requeue).await?.into())
            }
            Self::Published(selection) => replay(ui, operator, selection, dry_run, progress).await,
            Self::Leases(worker) => {
                let release = admin::release(operator, worker, dry_run);
                Ok(with_timeout(TRANSACTION_TIMEOUT, release).await?.into())
            }
            Self::MissingEvents => republish(ui, operator, dry_run).await,
            Self::Incidents(kind) => resolve_incidents(operator, kind, dry_run).await,
        }
    }
}

impl InboxEvents {
    /// Makes a dry run, and keeps only the events that it accepts. An event that the preview shows
    /// as refused must not change, even if the reason is gone by the time of the confirmation.
    async fn preview(&mut self, operator: &Operator) -> Result<RepairReport, OperatorError> {
        let result = self.resolve(operator, DryRun::Yes, |_| {}).await?;
        let mut report = inbox_report(&result, self.events.len());
        let refused = Vec::from_iter(result.refused.iter().map(|(event, _)| event));
        let earlier = earlier_event(operator, refused).await?;
        report.summary = html! { (earlier_link(earlier)) (report.summary) };
        self.events = result.resolved;
        Ok(report)
    }

    async fn resolve(
        &self,
        operator: &Operator,
        dry_run: DryRun,
        mut progress: impl FnMut(usize) + Send,
    ) -> Result<Resolved, OperatorError> {
        admin::resolve_events(
            operator,
            self.inbox_table,
            self.resolution,
            &self.filter,
            &self.events,
            dry_run,
            |done, _| progress(done),
        )
        .await
    }
}

async fn failed_events(operator: &Operator, filter: &Filter) -> Result<Target, OperatorError> {
    let InboxFilter {
        selection, error, ..
    } = filter.resolve_for_repair(operator).await?;
    let filter = admin::Filter {
        state: Some(State::Failed),
        selection,
        error,
        limit: i64::MAX,
    };
    let events = admin::list(operator, &filter).await?;
    let ids = Selection {
        ids: Some(events.iter().map(|event| event.event_id).collect()),
        ..filter.selection
    };
    Ok(Target::Failed(ids, filter.error))
}

async fn replay(
    ui: &Ui,
    operator: &Operator,
    selection: &Selection,
    dry_run: DryRun,
    mut progress: impl FnMut(usize) + Send,
) -> Result<RepairReport, OperatorError> {
    if dry_run == DryRun::Yes {
        let impact = admin::published(operator, selection, None).await?;
        return Ok(RepairReport {
            count: impact.total.events,
            summary: impact_table(&impact),
        });
    }
    let replayed = admin::replay(
        operator,
        &ui.broker,
        selection,
        None,
        EVENTS_PER_SECOND,
        &CancellationToken::new(),
        |sent, _| progress(sent),
    )
    .await?;
    Ok(RepairReport {
        count: replayed.sent as i64,
        summary: html! { @if let Some(reason) = &replayed.interrupted { p.error { "The replay stopped: " (escape(reason)) } } },
    })
}

async fn republish(
    ui: &Ui,
    operator: &Operator,
    dry_run: DryRun,
) -> Result<RepairReport, OperatorError> {
    let peers: Vec<_> = ui
        .services
        .iter()
        .map(|service| service.clone().with_name(operator.name()))
        .collect();
    let peers: Vec<&Operator> = peers.iter().collect();
    let result = admin::republish(operator, &peers, &ui.broker, dry_run).await?;
    let count = result.events as i64;
    let summary = html! {
        p { (format::events(count)) " that the stream lost or a consumer missed." }
        @for reason in &result.unrepaired { p.error { (escape(reason)) } }
    };
    Ok(RepairReport { count, summary })
}

async fn resolve_incidents(
    operator: &Operator,
    kind: &str,
    dry_run: DryRun,
) -> Result<RepairReport, OperatorError> {
    let report = admin::resolve_incidents(operator, kind, dry_run).await?;
    let rows = report.lost_changes.iter().map(|row| {
        [
            text(&row.aggregate_type),
            text(&row.aggregate_id),
            text(row.events.join(", ")),
        ]
    });
    let summary = html! {
        (incident_table(&report.incidents))
        @if rows.len() > 0 { (table(["Aggregate", "Key", "Lost changes"], rows)) }
    };
    Ok(RepairReport {
        count: (report.incidents.len() + report.lost_changes.len()) as i64,
        summary,
    })
}
