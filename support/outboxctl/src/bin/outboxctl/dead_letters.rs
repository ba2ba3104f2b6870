//! `dead-letters`: lists, shows, retries and discards them.

use outboxctl::{DeadLetter, DeadLetterContents, DryRun, Operator, OperatorError, Selection, Settled};
use serde_json::json;
use uuid::Uuid;

use crate::answer::Answer;
use crate::args::DeadLettersCommand;
use crate::scope::nothing_changed;
use crate::selecting::{DeadLetterFilter, SettleArgs};
use crate::table::{Table, optional};
use crate::text::{age, bad, counted, field, heading, payload, time, warning};

pub(crate) async fn run(operator: &Operator, command: &DeadLettersCommand) -> Result<Answer, OperatorError> {
    match command {
        DeadLettersCommand::List(filter) => list(operator, filter).await,
        DeadLettersCommand::Show { id } => show(operator, *id).await,
        DeadLettersCommand::Retry(args) => {
            let settled = operator.retry(&args.these.selection(), args.yes.dry_run()).await?;
            Ok(answer("retry", "returned to the consumer:", &settled, args))
        }
        DeadLettersCommand::Discard(args) => {
            let settled = operator.discard(&args.these.selection(), args.yes.dry_run()).await?;
            Ok(answer("discard", "discarded", &settled, args))
        }
    }
}

async fn list(operator: &Operator, filter: &DeadLetterFilter) -> Result<Answer, OperatorError> {
    let letters = operator.dead_letters(&filter.selection()).await?;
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
        if let Some(aggregate) = letter.aggregate_id {
            table.detail(format!("aggregate {aggregate}"));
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
    let opened = operator.open_dead_letters(&Selection::of(vec![id])).await?;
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
    if let (Some(aggregate), Some(sequence)) = (letter.aggregate_id, letter.aggregate_sequence) {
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

fn answer(what: &str, done: &str, settled: &Settled, args: &SettleArgs) -> Answer {
    let dry_run = args.yes.dry_run();
    let count = settled.settled.len() as i64;
    let letters = counted(count, "dead letter");
    let mut text = match dry_run {
        DryRun::No => format!("{done} {letters}\n"),
        DryRun::Yes => format!("would {what} {letters}\n"),
    };
    if count > 0 {
        text += &table(&settled.settled).to_string();
    }
    for (aggregate, first, last) in &settled.given_up {
        text +=
            &warning(format!("sequences {first} to {last} of {aggregate} never arrived: they are given up with it"));
    }
    for (letter, reason) in &settled.refused {
        text += &bad(format!("{}: {reason}", letter.event_id.unwrap_or(letter.dead_letter_id)));
    }
    text.extend(settled.unknown.iter().map(|id| bad(format!("no dead letter has the id {id}"))));
    if dry_run == DryRun::Yes {
        text += &nothing_changed(count);
    }
    let json = json!({"what": format!("dead-letters {what}"), "dry_run": dry_run == DryRun::Yes, "result": settled});
    Answer::new(&json, text).with_problem(!settled.refused.is_empty() || !settled.unknown.is_empty())
}
