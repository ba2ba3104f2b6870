//! `outboxctl dead-letters` and `outboxctl parked`.

use base64::prelude::{BASE64_STANDARD, Engine};
use outbox_core::Envelope;
use serde_json::json;
use uuid::Uuid;

use super::args::{Confirm, Limit, Selector, other_kind_of_id, parse_id};
use super::progress::Progress;
use crate::admin::{
    self, DryRun, InboxEvent, InboxFilter, InboxMessage, InboxTable, Operator, OperatorError,
    Resolution, Selection,
};
use crate::advice::{earlier_event, missing_handlers, reason, warnings};
use crate::format::{age, counted};
use crate::output::{Output, Row, optional};

#[derive(clap::Subcommand)]
pub enum InboxCommand {
    /// List events, sorted by subscription, aggregate and sequence.
    List {
        #[command(flatten)]
        filter: FilterArgs,
        #[command(flatten)]
        limit: Limit,
        /// Show every field.
        #[arg(long)]
        wide: bool,
    },
    /// Show an event with its message.
    Show {
        /// Id of the event or the dead letter.
        #[arg(value_parser = parse_id)]
        id: Uuid,
    },
    /// Retry events now, and reset their attempts.
    Retry(ResolveArgs),
    /// Discard events, so that their aggregates continue without them. Nothing undoes a discard, not
    /// even a replay.
    Discard(ResolveArgs),
}

#[derive(clap::Args)]
pub struct FilterArgs {
    #[command(flatten)]
    selector: Selector,
    /// Select the events of this subscription.
    #[arg(long, value_name = "NAME")]
    subscription: Option<String>,
    /// Select events whose reason or last error contains this text.
    #[arg(long, value_name = "TEXT", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    error: Option<String>,
}

#[derive(clap::Args)]
#[command(group = Selector::required(&["subscription", "error", "all"]))]
pub struct ResolveArgs {
    #[command(flatten)]
    filter: FilterArgs,
    /// Select all events.
    #[arg(long, conflicts_with_all = Selector::ARGS)]
    all: bool,
    #[command(flatten)]
    confirm: Confirm,
}

impl FilterArgs {
    async fn resolve(
        self,
        operator: &Operator,
        limit: Option<i64>,
    ) -> Result<InboxFilter, OperatorError> {
        Ok(InboxFilter {
            selection: self.selector.resolve(operator).await?,
            subscription: self.subscription,
            error: self.error,
            limit,
            offset: 0,
        })
    }
}

impl InboxCommand {
    pub async fn run(
        self,
        operator: &Operator,
        inbox_table: InboxTable,
    ) -> Result<Output, OperatorError> {
        match self {
            Self::List {
                filter,
                limit,
                wide,
            } => {
                let filter = filter.resolve(operator, Some(limit.plus_one())).await?;
                let mut events = admin::inbox_events(operator, inbox_table, &filter).await?;
                let mut output = Output::list(&mut events, limit.limit);
                table(&mut output, &events, wide);
                for advice in missing_handlers(operator, &events).await? {
                    output.warning(advice);
                }
                if events.is_empty() {
                    output.line(format!("no {}s", noun(inbox_table)));
                    let Selection { ids, aggregate, .. } = &filter.selection;
                    output.hint(other_kind_of_id(ids.as_deref(), aggregate.as_deref()));
                }
                Ok(output)
            }
            Self::Show { id } => show(operator, inbox_table, id).await,
            Self::Retry(args) => resolve(operator, inbox_table, Resolution::Retry, args).await,
            Self::Discard(args) => resolve(operator, inbox_table, Resolution::Discard, args).await,
        }
    }
}

async fn show(
    operator: &Operator,
    inbox_table: InboxTable,
    id: Uuid,
) -> Result<Output, OperatorError> {
    let filter = InboxFilter {
        selection: Selection::of(vec![id]),
        ..InboxFilter::default()
    };
    let messages = admin::inbox_messages(operator, inbox_table, &filter).await?;
    let json = messages.iter().map(|InboxMessage { event, message }| match str::from_utf8(&message.payload) {
        Ok(text) => (event, json!({"headers": message.headers, "payload": text})),
        Err(_) => {
            (event, json!({"headers": message.headers, "payload_base64": BASE64_STANDARD.encode(&message.payload)}))
        }
    });
    let mut output = Output::new(&Vec::from_iter(json));
    if messages.is_empty() {
        output.problem(format!("no {} has the id {id}", noun(inbox_table)));
        output.hint(other_kind_of_id(Some(&[id]), None));
    }
    for InboxMessage { event, message } in &messages {
        output.heading(format!(
            "{} of subscription {}",
            noun(inbox_table),
            event.consumer
        ));
        output.fields(event);
        message
            .headers
            .iter()
            .for_each(|(name, value)| output.field("header", format!("{name}: {value}")));
        output.line("  payload");
        output.verbatim(&message.payload);
        if let Err(error) = Envelope::read(message) {
            output.warning(format!("{error}: it can only be discarded"));
        }
    }
    for advice in missing_handlers(operator, messages.iter().map(|found| &found.event)).await? {
        output.warning(advice);
    }
    Ok(output)
}

async fn resolve(
    operator: &Operator,
    inbox_table: InboxTable,
    resolution: Resolution,
    args: ResolveArgs,
) -> Result<Output, OperatorError> {
    let filter = args.filter.resolve(operator, None).await?;
    admin::ensure_aggregate(operator, filter.selection.aggregate.as_deref()).await?;
    let mut progress = Progress::new("worked through");
    let result = admin::resolve(
        operator,
        inbox_table,
        resolution,
        &filter,
        args.confirm.dry_run(),
        |done, total| progress.show(done as i64, Some(total as i64)),
    )
    .await?;
    let mut output = Output::change(&result.command, args.confirm.dry_run(), &result);
    let count = counted(result.resolved.len() as i64, noun(inbox_table));
    match resolution {
        Resolution::Retry => output.summary("retry", "retrying", count),
        Resolution::Discard => output.summary("discard", "discarded", count),
    }
    let brief = |output: &mut Output, events: &[InboxEvent]| table(output, events, false);
    output.excerpt(&result.resolved, brief);
    if !result.waiting.is_empty() {
        output.line("");
        output.heading(format!(
            "{} behind them will follow:",
            counted(result.waiting.len() as i64, "parked event")
        ));
        output.excerpt(&result.waiting, brief);
    }
    output.excerpt(&result.skipped, |output, skipped| {
        for (aggregate, first, last) in skipped {
            output.warning(format!(
                "sequences {first} to {last} of {aggregate} never arrived and are skipped"
            ));
        }
    });
    for warning in warnings(operator, resolution, &result.resolved).await? {
        output.warning(warning);
    }
    if resolution == Resolution::Discard && args.confirm.dry_run() == DryRun::Yes {
        output.warning("Nothing undoes a discard, not even a replay.");
    }
    output.excerpt(&result.refused, |output, refused| {
        for (event, reason) in refused {
            let id = event.event_id.unwrap_or(event.id);
            let line = format!("{id} in {}: {reason}", event.consumer);
            // In a backlog, each filter matches events that only wait their turn. That is no failure.
            let waits_its_turn = !event.can_retry && event.unhandled_type.is_none();
            if waits_its_turn && resolution == Resolution::Retry && filter.selection.ids.is_none() {
                output.warning(line);
            } else {
                output.problem(line);
            }
        }
    });
    let refused = || result.refused.iter().map(|(event, _)| event);
    if let Some((table, earlier)) = earlier_event(operator, refused()).await? {
        output.line(format!(
            "To see the earlier event: outboxctl {table} show {}",
            earlier.id
        ));
    } else if let Some(event) = refused().find(|event| !event.can_retry) {
        output.line(format!(
            "To see what it waits for: outboxctl show {}",
            event.id
        ));
    }
    for advice in missing_handlers(operator, refused()).await? {
        output.warning(advice);
    }
    for id in &result.unknown {
        output.problem(format!("no {} has the id {id}", noun(inbox_table)));
    }
    output.hint(other_kind_of_id(Some(&result.unknown), None));
    Ok(output)
}

fn table(output: &mut Output, events: &[InboxEvent], wide: bool) {
    let rows = events.iter().map(|event| {
        let row = Row::new(&[
            &event.event_id.unwrap_or(event.id),
            &event.attempts,
            &age(&event.since),
            &event.consumer,
        ]);
        if wide {
            return row.all_fields(event);
        }
        let [name, kind, key] = [
            &event.event_type,
            &event.published_aggregate_type,
            &event.aggregate_id,
        ]
        .map(optional);
        row.details(
            event
                .aggregate_sequence
                .map(|sequence| format!("{name}, sequence {sequence} of {kind}/{key}")),
        )
        .details([reason(event)])
    });
    output.table(&["id", "attempts", "age", "subscription"], rows);
}

fn noun(inbox_table: InboxTable) -> &'static str {
    if inbox_table == InboxTable::Parked {
        "parked event"
    } else {
        "dead letter"
    }
}
