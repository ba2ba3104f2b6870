//! The stations that an order and its cancellation pass. Each station shows its own evidence, and
//! none is inferred from a later one.

use maud::{Html, html};
use outboxctl::web::{Stage, StageState, event_link};
use time::OffsetDateTime;

use super::figures::Backlog;
use super::journey::{Event, Journey};

/// From `OrderCreated` to the order's new status.
pub fn of_charge(journey: &Journey, backlog: &Backlog) -> Vec<Stage> {
    let created = journey.created.as_ref();
    let outcome = journey.outcome.as_ref();
    let row = Row::starting_with(created);

    let payment = if journey.is_payment_pending {
        let meaning = "so payment-service asks the gateway again and again for the outcome";
        worded("Payment", "pending", meaning, StageState::Waiting)
    } else if journey.is_payment_declined() {
        row.saved("Decline saved", WITH_RESULT, outcome)
    } else {
        row.saved("Payment saved", WITH_RESULT, outcome)
    };
    let applied_at = outcome.and_then(|event| event.applied_at);
    let order = if journey.cancelled.is_some() && !journey.is_outcome_applied {
        row.timed(
            "Result received",
            "by order-service, where the order stays cancelled",
            applied_at,
        )
    } else {
        row.timed("Order updated", WITH_INBOX, applied_at)
    };
    row.finish(vec![
        row.saved("Order saved", WITH_MESSAGE, created),
        with_backlog(
            row.published("Event published", BY_RELAY, created),
            backlog.in_outbox[0],
        ),
        with_backlog(charge(journey), backlog.in_stream[0]),
        payment,
        with_backlog(
            row.published("Result published", BY_OWN_RELAY, outcome),
            backlog.in_outbox[1],
        ),
        with_backlog(order, backlog.in_stream[1]),
    ])
}

/// From `OrderCancelled` to the refunded order.
pub fn of_cancellation(journey: &Journey) -> Vec<Stage> {
    let cancelled = journey.cancelled.as_ref();
    let refunded = journey.refunded.as_ref();
    let row = Row::starting_with(cancelled);
    let mut stages = vec![
        row.saved("Cancellation saved", WITH_MESSAGE, cancelled),
        row.published("Event published", BY_RELAY, cancelled),
        refund(journey),
    ];
    // A declined payment has no second event, so nothing more will happen.
    if !journey.is_payment_declined() {
        stages.extend([
            row.saved("Refund saved", WITH_RESULT, refunded),
            row.published("Result published", BY_OWN_RELAY, refunded),
            row.timed(
                "Order updated",
                WITH_INBOX,
                refunded.and_then(|event| event.applied_at),
            ),
        ]);
    }
    row.finish(stages)
}

const WITH_MESSAGE: &str = "together with its message, in the outbox of order-service";
const BY_RELAY: &str = "by the relay, which retries until the broker has stored the message";
const WITH_RESULT: &str =
    "by payment-service, whose inbox makes sure that a duplicate changes nothing";
const BY_OWN_RELAY: &str = "by the relay of payment-service, which has an outbox of its own";
const WITH_INBOX: &str = "when order-service has the result in its inbox";
const NO_RESPONSE: &str = "so payment-service will ask what has become of its request";

fn charge(journey: &Journey) -> Stage {
    let stage = |word, meaning, state| worded("Gateway", word, meaning, state);
    let Some(charge) = &journey.charge else {
        return match journey.is_charge_requested {
            true => stage("no response", NO_RESPONSE, StageState::Waiting),
            false => stage("–", "charges once for each order", StageState::Pending),
        };
    };
    match (charge.status, charge.reason) {
        ("pending", _) => stage("pending", "and has taken no money yet", StageState::Waiting),
        ("declined", Some("cancelled")) => stage(
            "no charge",
            "because the order was cancelled in time",
            StageState::Stuck,
        ),
        ("declined", _) => stage("declined", "and has taken no money", StageState::Stuck),
        _ => stage(
            "charged",
            "the customer, once for this order",
            StageState::Healthy,
        ),
    }
}

fn refund(journey: &Journey) -> Stage {
    let stage = |word, meaning, state| worded("Gateway", word, meaning, state);
    match journey.charge.as_ref().map(|charge| charge.status) {
        Some("refunded") => stage("refunded", "the whole amount, once", StageState::Healthy),
        Some("declined") => stage(
            "no refund",
            "is needed, because no money was taken",
            StageState::Healthy,
        ),
        _ if journey.is_refund_requested => stage("no response", NO_RESPONSE, StageState::Waiting),
        _ => stage(
            "–",
            "returns the money, if it has taken any",
            StageState::Pending,
        ),
    }
}

/// A row of stations, whose times count from its first event.
struct Row {
    started_at: Option<OffsetDateTime>,
}

impl Row {
    fn starting_with(event: Option<&Event>) -> Self {
        Self {
            started_at: event.map(|event| event.saved_at),
        }
    }

    fn saved(&self, name: &str, meaning: &str, event: Option<&Event>) -> Stage {
        let mut stage = self.timed(name, meaning, event.map(|event| event.saved_at));
        stage
            .details
            .extend(event.map(|event| event_link(event.id)));
        stage
    }

    fn published(&self, name: &str, meaning: &str, event: Option<&Event>) -> Stage {
        let published_at = event.and_then(|event| event.published_at);
        let mut stage = self.timed(name, meaning, published_at);
        if event.is_some_and(|event| event.was_lost) {
            // The time of the first publication is gone, and the second comes after the later stations.
            stage.figure = html! { b { "–" } };
            stage.details.push(notice(match published_at {
                Some(_) => "published again, after the broker had lost it",
                None => "the broker has lost it",
            }));
        }
        stage
    }

    fn timed(&self, name: &str, meaning: &str, at: Option<OffsetDateTime>) -> Stage {
        let Some((at, started_at)) = at.zip(self.started_at) else {
            return worded(name, "–", meaning, StageState::Pending);
        };
        let figure = match (at - started_at).as_seconds_f64() {
            seconds @ ..1.0 => html! { b { (format!("+{:.0}", seconds * 1e3)) } " ms" },
            seconds => html! { b { (format!("+{seconds:.1}")) } " s" },
        };
        Stage {
            figure,
            ..worded(name, "", meaning, StageState::Healthy)
        }
    }

    /// Marks the station at which the row waits, which is the first that is not finished.
    fn finish(&self, mut stages: Vec<Stage>) -> Vec<Stage> {
        let is_open =
            |stage: &&mut Stage| matches!(stage.state, StageState::Pending | StageState::Waiting);
        if self.started_at.is_some()
            && let Some(stage) = stages.iter_mut().find(is_open)
        {
            stage.state = StageState::Waiting;
        }
        stages
    }
}

fn worded(name: &str, word: &str, meaning: &str, state: StageState) -> Stage {
    Stage {
        name: name.to_owned(),
        figure: html! { b { (word) } },
        details: vec![html! { (meaning) }],
        state,
    }
}

fn with_backlog(mut stage: Stage, count: i64) -> Stage {
    if count > 0 {
        stage.details.push(notice(&format!("{count} waiting")));
    }
    stage
}

fn notice(text: &str) -> Html {
    html! { b.waits { (text) } }
}
