//! The options that select events or dead letters.

use std::num::NonZeroU32;

use clap::Args;
use outboxctl::{Selection, State};
use strum::VariantNames;
use uuid::Uuid;

use crate::args::Yes;
use crate::time_range::TimeRange;

#[derive(Debug, Args)]
pub(crate) struct ListArgs {
    /// Events in this state.
    #[arg(long, value_parser = State::VARIANTS.to_vec())]
    pub(crate) state: Option<String>,
    #[command(flatten)]
    pub(crate) matching: Matching,
    #[command(flatten)]
    pub(crate) range: TimeRange,
    /// Events whose last error contains this text.
    #[arg(long, value_name = "TEXT")]
    pub(crate) error: Option<String>,
    /// Maximum number of events.
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) limit: u32,
    /// Show all columns; needs a wide terminal.
    #[arg(long)]
    pub(crate) wide: bool,
}

#[derive(Debug, Args)]
#[group(id = "which", required = true, multiple = true, args = ["ids", "aggregate", "event_type", "all_failed"])]
pub(crate) struct RequeueArgs {
    #[command(flatten)]
    pub(crate) selector: Selector,
    /// All failed events.
    #[arg(long, conflicts_with_all = ["ids", "aggregate", "event_type"])]
    all_failed: bool,
    #[command(flatten)]
    pub(crate) yes: Yes,
}

#[derive(Debug, Args)]
#[group(skip)]
pub(crate) struct Matching {
    /// Events of this aggregate.
    #[arg(long, value_name = "[TYPE/]KEY")]
    aggregate: Option<String>,
    /// Events of this type.
    #[arg(long = "type", value_name = "TYPE")]
    event_type: Option<String>,
}

impl Matching {
    pub(crate) fn selection(&self) -> Selection {
        Selection { aggregate: self.aggregate.clone(), event_type: self.event_type.clone(), ..Selection::default() }
    }
}

#[derive(Debug, Args)]
#[group(skip)]
pub(crate) struct Selector {
    /// These events.
    #[arg(value_name = "EVENT_ID", value_parser = id, conflicts_with_all = ["aggregate", "event_type"])]
    ids: Vec<Uuid>,
    #[command(flatten)]
    matching: Matching,
}

impl Selector {
    pub(crate) fn selection(&self) -> Selection {
        Selection { ids: (!self.ids.is_empty()).then(|| self.ids.clone()), ..self.matching.selection() }
    }
}

#[derive(Debug, Args)]
#[group(id = "which", required = true, multiple = true, args = ["ids", "aggregate", "event_type", "since", "until"])]
#[command(mut_arg("ids", |ids| ids.conflicts_with_all(["since", "until"])))]
pub(crate) struct ReplayArgs {
    #[command(flatten)]
    pub(crate) selector: Selector,
    #[command(flatten)]
    pub(crate) range: TimeRange,
    /// Maximum number of events a second.
    #[arg(long, value_name = "N", default_value = "500")]
    pub(crate) rate: NonZeroU32,
    /// Continue after this event, the last one of a replay that stopped early.
    #[arg(long, value_name = "EVENT_ID", value_parser = id)]
    pub(crate) after: Option<Uuid>,
    #[command(flatten)]
    pub(crate) yes: Yes,
}

#[derive(Debug, Args)]
pub(crate) struct DeadLetterFilter {
    #[command(flatten)]
    pub(crate) matching: Matching,
    /// Show all columns; needs a wide terminal.
    #[arg(long)]
    pub(crate) wide: bool,
}

#[derive(Debug, Args)]
#[group(id = "which", required = true, multiple = true, args = ["ids", "aggregate", "event_type", "all"])]
pub(crate) struct ResolveArgs {
    #[command(flatten)]
    pub(crate) selector: Selector,
    /// All of them.
    #[arg(long, conflicts_with_all = ["ids", "aggregate", "event_type"])]
    all: bool,
    #[command(flatten)]
    pub(crate) yes: Yes,
}

/// Reads an id from the command line.
pub(crate) fn id(text: &str) -> Result<Uuid, &'static str> {
    Uuid::parse_str(text).map_err(|_| "not a UUID")
}
