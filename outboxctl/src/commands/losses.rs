//! The output of `outboxctl audit --losses`.

use serde::Serialize;

use crate::admin::{Loss, LossAudit, SubscriptionAudit};
use crate::format::events;
use crate::output::{Output, Row};

#[derive(Serialize)]
struct Json<'a> {
    #[serde(flatten)]
    audit: &'a LossAudit,
    repairs: &'a [Repair<'a>],
}

/// A command, and the service on whose database you run it.
#[derive(Serialize)]
struct Repair<'a> {
    service: &'a str,
    command: String,
    #[serde(rename = "dry_run")]
    is_dry_run: bool,
}

pub fn output(audit: &LossAudit) -> Output {
    let repairs: Vec<Repair<'_>> = audit.subscriptions.iter().filter_map(repair).collect();
    let mut output = Output::new(&Json {
        audit,
        repairs: &repairs,
    });
    for compared in &audit.subscriptions {
        output.heading(format!(
            "From {} to {}",
            compared.producer, compared.subscription
        ));
        for (fate, count) in &compared.counts {
            output.line(format!("{fate}: {count}"));
        }
        match &compared.loss {
            Some(loss) => list(&mut output, loss),
            None => output.line("lost: 0"),
        }
        output.line("");
    }
    audit.notes.iter().for_each(|note| output.warning(note));
    for Repair {
        service,
        command,
        is_dry_run,
    } in &repairs
    {
        if *is_dry_run {
            output.line(
                "The next command is a dry run, because it also selects the other events of that time. \
                 Check their number, and then add --yes.",
            );
        }
        output.line(format!(
            "To repair the loss, run this with the database of {service}:"
        ));
        output.verbatim(command);
    }

    if !audit.missing_databases.is_empty() {
        audit
            .missing_databases
            .iter()
            .for_each(|line| output.problem(line));
        output.line(
            "Name each database in PEER_DATABASE_URL or in a variable DATABASE_URL_*. If you cannot read \
             one, name its stream in AUDIT_SKIP_STREAMS.",
        );
    } else if audit.subscriptions.is_empty() {
        output.success("there is nothing to compare");
    } else if repairs.is_empty() {
        output.success("no loss found");
    }
    output
}

fn list(output: &mut Output, loss: &Loss) {
    output.problem(format!("lost: {}", loss.events));
    let rows = loss.listed.iter().map(|event| {
        let what = format!(
            "{} {} of {}",
            event.event_type, event.aggregate_sequence, event.aggregate_id
        );
        Row::new(&[&event.event_id, &event.created_at]).details([&what])
    });
    output.table(&["id", "appended"], rows);
    if loss.events > loss.listed.len() {
        output.line(format!(
            "and {} more",
            events((loss.events - loss.listed.len()) as i64)
        ));
    }
}

/// Selects a few events by their ids, and many by their time. The replay then sends the other events
/// of that time too, which the inboxes drop as duplicates. Those could be millions, so that command
/// is a dry run.
fn repair(compared: &SubscriptionAudit) -> Option<Repair<'_>> {
    let loss = compared.loss.as_ref()?;
    let is_dry_run = loss.events > loss.listed.len();
    let arguments = if is_dry_run {
        format!("--since {} --until {}", loss.since, loss.until)
    } else {
        let ids = loss.listed.iter().map(|event| event.event_id.to_string());
        format!("{} --yes", Vec::from_iter(ids).join(" "))
    };
    Some(Repair {
        service: &compared.producer,
        command: format!("outboxctl replay {arguments}"),
        is_dry_run,
    })
}
