//! `list`: events that match a filter.

use std::fmt::Write;

use outbox_core::admin;
use outboxctl::{EventRow, Filter, Operator, OperatorError};

use crate::answer::Answer;
use crate::selecting::ListArgs;
use crate::table::{Table, optional, state};
use crate::text::{age, counted, time};

pub(crate) async fn list(operator: &Operator, args: &ListArgs) -> Result<Answer, OperatorError> {
    let filter = Filter {
        selection: args.range.limit(operator, args.matching.selection()).await?,
        state: args.state.as_ref().and_then(|state| state.parse().ok()),
        error: args.error.clone(),
        limit: args.limit.into(),
    };
    let events = admin::list(operator, &filter).await?;
    let mut text = match (events.is_empty(), args.wide) {
        (true, _) => "no such event\n".to_owned(),
        (false, true) => wide_table(&events).wide().to_string(),
        (false, false) => table(&events).to_string(),
    };
    if events.len() == args.limit as usize {
        let _ = writeln!(text, "These are the newest {}. Raise --limit to see more.", args.limit);
    }
    Ok(Answer::new(&events, text))
}

fn table(events: &[EventRow]) -> Table<5> {
    let mut table = Table::new(["event", "#", "state", "age", "type"]);
    for event in events {
        table.row([
            event.event_id.into(),
            event.aggregate_sequence.into(),
            state(&event.state),
            age(&event.created_at).into(),
            (&event.event_type).into(),
        ]);
        if let Some(error) = &event.last_error {
            table.detail(format!("{}: {error}", counted(event.attempts.into(), "attempt")));
        }
    }
    table
}

fn wide_table(events: &[EventRow]) -> Table<9> {
    let headers = ["event", "type", "aggregate", "#", "state", "appended", "attempts", "next attempt", "error"];
    Table::of(headers, events, |event| {
        let is_waiting = event.published_at.is_none() && event.failed_at.is_none();
        let next_attempt = is_waiting.then(|| time(&event.next_attempt_at));
        [
            event.event_id.into(),
            (&event.event_type).into(),
            format!("{}/{}", event.aggregate_type, event.aggregate_id).into(),
            event.aggregate_sequence.into(),
            state(&event.state),
            time(&event.created_at).into(),
            event.attempts.into(),
            optional(&next_attempt),
            optional(&event.last_error),
        ]
    })
}
