//! `dead-letters` and `parked`: lists, shows, retries and discards them.

use outbox_core::admin;
use outboxctl::{DeadLetter, DeadLetterContents, DryRun, Operator, OperatorError, Queue, Resolution, Selection};
use serde_json::json;
use uuid::Uuid;

use crate::answer::Answer;
use crate::args::{DeadLettersCommand, ParkedCommand};
use crate::scope::nothing_changed;
use crate::selecting::{DeadLetterFilter, ResolveArgs};
use crate::table::{Table, optional};
use crate::text::{age, bad, counted, field, heading, payload, time, warning};

pub(crate) async fn run(operator: &Operator, command: &DeadLettersCommand) -> Result<Answer, OperatorError> {
    match command {
        DeadLettersCommand::List(filter) => list(operator, filter).await,
        DeadLettersCommand::Show { id } => show(operator, *id).await,
        DeadLettersCommand::Retry(args) => resolve(operator, Queue::DeadLetters, Resolution::Retry, args).await,
        DeadLettersCommand::Discard(args) => resolve(operator, Queue::DeadLetters, Resolution::Discard, args).await,
    }
}

pub(crate) async fn run_parked(operator: &Operator, command: &ParkedCommand) -> Result<Answer, OperatorError> {
    match command {
        ParkedCommand::List { limit } => list_parked(operator, *limit).await,
        ParkedCommand::Retry(args) => resolve(operator, Queue::Parked, Resolution::Retry, args).await,
        ParkedCommand::Discard(args) => resolve(operator, Queue::Parked, Resolution::Discard, args).await,
    }
}

async fn list_parked(operator: &Operator, limit: u32) -> Result<Answer, OperatorError> {
    let events = admin::parked(operator, limit.into()).await?;
    let mut table = Table::new(["id", "#", "attempts", "age", "type"]);
    for event in &events {
        table.row([
            event.event_id.into(),
            event.aggregate_sequence.into(),
            event.attempts.into(),
            age(&event.parked_at).into(),
            (&event.event_type).into(),
        ]);
        table.detail(format!("{}/{} at {}", event.aggregate_type, event.aggregate_id, event.consumer));
        table.detail(
            event.last_error.as_deref().filter(|_| event.reason == "retry").unwrap_or("waits for an earlier event"),
        );
    }
    let more = if events.len() == limit as usize { "Raise --limit to see more.\n" } else { "" };
    Ok(Answer::new(&events, if events.is_empty() { "no parked events\n".to_owned() } else { format!("{table}{more}") }))
}

async fn list(operator: &Operator, filter: &DeadLetterFilter) -> Result<Answer, OperatorError> {
    let letters = admin::dead_letters(operator, &filter.matching.selection()).await?;
    let text = match (letters.is_empty(), filter.wide) {
        (true, _) => "no dead letters\n".to_owned(),
        (false, true) => wide_table(&letters).wide().to_string(),
        (false, false) => table(&letters).to_string(),
    };
    Ok(Answer::new(&letters, text))
}

/// One id is enough, because every command accepts the event's or the dead letter's.
fn table(letters: &[DeadLetter]) -> Table<5> {
    let mut table = Table::new(["id", "#", "attempts", "age", "type"]);
    for letter in letters {
        table.row([
            letter.event_id.unwrap_or(letter.dead_letter_id).into(),
            optional(&letter.aggregate_sequence),
            letter.attempts.into(),
            age(&letter.dead_at).into(),
            optional(&letter.event_type),
        ]);
        if let (Some(kind), Some(key)) = (&letter.aggregate_type, &letter.aggregate_id) {
            table.detail(format!("aggregate {kind}/{key}"));
        }
        table.detail(&letter.reason);
    }
    table
}

fn wide_table(letters: &[DeadLetter]) -> Table<9> {
    let headers = ["dead letter", "consumer", "event", "type", "aggregate", "#", "since", "attempts", "reason"];
    Table::of(headers, letters, |letter| {
        [
            letter.dead_letter_id.into(),
            (&letter.consumer).into(),
            optional(&letter.event_id),
            optional(&letter.event_type),
            optional(&letter.aggregate_id),
            optional(&letter.aggregate_sequence),
            time(&letter.dead_at).into(),
            letter.attempts.into(),
            (&letter.reason).into(),
        ]
    })
}

async fn show(operator: &Operator, id: Uuid) -> Result<Answer, OperatorError> {
    let opened = admin::open_dead_letters(operator, &Selection::of(vec![id])).await?;
    if opened.is_empty() {
        return Ok(Answer::new(&opened, bad(format!("no dead letter has the id {id}"))).with_problem(true));
    }
    let text = opened.iter().map(|(letter, contents)| describe(letter, contents)).collect();
    Ok(Answer::new(&opened, text))
}

fn describe(letter: &DeadLetter, contents: &DeadLetterContents) -> String {
    let mut text = heading(format!("dead letter {}", letter.dead_letter_id));
    text += &field("consumer", &letter.consumer);
    if let Some(event) = letter.event_id {
        text += &field("event", event);
    }
    if let Some(event_type) = &letter.event_type {
        text += &field("type", event_type);
    }
    if let (Some(aggregate), Some(sequence)) = (&letter.aggregate_id, letter.aggregate_sequence) {
        text += &field("aggregate", aggregate);
        text += &field("sequence", sequence);
    }
    text += &field("since", &letter.dead_at);
    text += &field("attempts", letter.attempts);
    text += &field("reason", &letter.reason);
    if let (Some(stream), Some(sequence)) = (&letter.stream, letter.stream_sequence) {
        text += &field("message", format!("{stream} {sequence}"));
    }
    text += &field("subject", &letter.subject);
    text.extend(contents.headers.iter().map(|(name, value)| field("header", format!("{name}: {value}"))));
    text += &payload(&contents.payload);
    if let Some(reason) = &contents.illegible {
        text += &warning(format!("{reason}: it can only be discarded"));
    }
    text
}

async fn resolve(
    operator: &Operator,
    queue: Queue,
    resolution: Resolution,
    args: &ResolveArgs,
) -> Result<Answer, OperatorError> {
    let dry_run = args.yes.dry_run();
    let result = admin::resolve(operator, queue, resolution, &args.selector.selection(), dry_run).await?;
    let noun = if queue == Queue::Parked { "parked event" } else { "dead letter" };
    let (what, done) = match resolution {
        Resolution::Retry => ("retry", "returned to the consumer:"),
        Resolution::Discard => ("discard", "discarded"),
    };
    let count = result.resolved.len() as i64;
    let letters = counted(count, noun);
    let mut text = match dry_run {
        DryRun::No => format!("{done} {letters}\n"),
        DryRun::Yes => format!("would {what} {letters}\n"),
    };
    if count > 0 {
        text += &table(&result.resolved).to_string();
    }
    for (aggregate, first, last) in &result.given_up {
        text +=
            &warning(format!("sequences {first} to {last} of {aggregate} never arrived: they are given up with it"));
    }
    for (letter, reason) in &result.refused {
        text += &bad(format!("{}: {reason}", letter.event_id.unwrap_or(letter.dead_letter_id)));
    }
    text.extend(result.unknown.iter().map(|id| bad(format!("no {noun} has the id {id}"))));
    if dry_run == DryRun::Yes {
        text += &nothing_changed(count);
    }
    let json = json!({"what": result.command, "dry_run": dry_run == DryRun::Yes, "result": result});
    Ok(Answer::new(&json, text).with_problem(!result.refused.is_empty() || !result.unknown.is_empty()))
}
