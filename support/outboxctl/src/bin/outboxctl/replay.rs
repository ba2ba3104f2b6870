//! `replay`.

use std::time::Duration;

use outbox_core::{Broker, OutboxStream, admin};
use outboxctl::{DryRun, Operator, OperatorError, Resent, Scope};
use serde_json::json;
use uuid::Uuid;

use crate::answer::Answer;
use crate::progress::Meter;
use crate::scope::{nothing_changed, scope};
use crate::selecting::ReplayArgs;
use crate::stop::stop;
use crate::text::{bad, events, warning};

/// The maximum wait for the ack of one event.
const PUBLISH_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) async fn replay(operator: &Operator, broker: Broker, args: &ReplayArgs) -> Result<Answer, OperatorError> {
    let selection = args.range.limit(operator, args.selector.selection()).await?;
    let refused = admin::not_published(operator, &selection).await?;
    let has_refused = !refused.is_empty();
    if args.yes.dry_run() == DryRun::Yes {
        let selected = admin::published(operator, &selection, args.after).await?;
        let count = selected.total.events;
        let text = format!("would publish {} again, {} a second\n", events(count), args.rate);
        return Ok(would(&selected, &refused, text, count).with_problem(has_refused));
    }
    broker.connected().await?;
    let stream = OutboxStream::existing(broker, operator.source().await?, PUBLISH_TIMEOUT);
    let mut meter = Meter::new("published again");
    let progress = |sent: usize, of: i64| meter.show(sent as i64, Some(of));
    let resent = admin::replay(operator, &stream, &selection, args.after, args.rate.get(), &stop(), progress).await?;
    let how_to_continue = match resent.last.or(args.after) {
        Some(last) => format!("to continue, run it again with --after {last}"),
        None => "no event was sent: run it again".to_owned(),
    };
    let text = format!("published {} again\n", events(resent.sent as i64));
    Ok(done(&resent, &refused, text, &how_to_continue).with_problem(has_refused))
}

fn would(selected: &Scope, refused: &[Uuid], text: String, count: i64) -> Answer {
    let json = json!({"what": "replay", "dry_run": true, "result": {"scope": selected, "refused": refused}});
    Answer::new(&json, text + &scope(selected) + &describe_refused(refused) + &nothing_changed(count))
}

fn done(resent: &Resent, refused: &[Uuid], mut text: String, how_to_continue: &str) -> Answer {
    text += &describe_refused(refused);
    if let Some(reason) = &resent.broken_off {
        text += &bad(format!("stopped early: {reason}"));
        text += &warning(how_to_continue);
    }
    let json = json!({"what": "replay", "dry_run": false, "result": {"resent": resent, "refused": refused}});
    Answer::new(&json, text).with_problem(resent.broken_off.is_some())
}

fn describe_refused(refused: &[Uuid]) -> String {
    refused.iter().map(|id| bad(format!("{id} is not published"))).collect()
}
