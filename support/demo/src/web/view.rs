//! The demo's home page.

use std::sync::Arc;
use std::time::Duration;

use e2e_tests::Tally;
use maud::{Html, html};
use outboxctl::web::pipeline;
use strum::VariantArray;
use tokio::time::timeout;

use super::faults::{Fault, Switches};
use super::figures::Effects;
use super::journey::Journey;
use super::shop::{Newest, Progress};
use super::{Demo, stations, tour};
use crate::stack::LONG_PENDING_TIME;

const DATABASE_TIMEOUT: Duration = Duration::from_secs(2);

/// Waits for nothing that a switch can break, because a slow page is refreshed less often.
pub async fn render(demo: Arc<Demo>) -> anyhow::Result<Html> {
    let newest = demo.shop.newest();
    let path = path(&demo, newest.as_ref()).await;
    Ok(html! {
        link rel="stylesheet" href="/try.css";
        script src="/try.js" defer {}
        section.intro {
            h1 { "Try to lose an order" }
            p {
                "A shop has two programs: one takes the order, the other takes the money. If either program crashes at the "
                "wrong moment, an order is never paid, or it is paid twice."
            }
            p {
                "Here, order-service saves each order together with a message about the order. The message goes into a table called the "
                b { "outbox" } ". A " b { "relay" } " sends the message again and again until the message has arrived. Then payment-service records "
                "the message in its " b { "inbox" } ", so that a duplicate is recognised and ignored."
            }
            p {
                "Place an order. Then break something with the switches below, and place more orders. No order is lost, and none is paid twice."
            }
        }
        (buttons(newest.as_ref()))
        (faults_on(&demo.faults.switches()))
        (verdict(demo.figures.tally().as_ref()))
        section.path { (path) }
        (switches(&demo.faults.switches(), &demo.figures.effects()))
        (tour::list())
    })
}

fn buttons(newest: Option<&Newest>) -> Html {
    let can_cancel = newest.is_some_and(|newest| newest.id.is_some());
    html! {
        form.buttons method="post" action="/order" {
            button.first name="order" value="one" { "Place an order" }
            button name="order" value="hundred" { "A hundred orders" }
            button name="order" value="declined" { "One that the gateway declines" }
            button name="order" value="pending" { "One that stays pending for " (LONG_PENDING_TIME.as_secs()) " s" }
            button name="order" value="cancel" disabled[!can_cancel] { "Cancel the newest" }
        }
    }
}

/// The switches are further down, where you cannot see them while you place an order.
fn faults_on(switches: &Switches) -> Html {
    let names = Vec::from_iter(switches.on.iter().map(|fault| fault.describe().0));
    html! { p.progress.waits { @if !names.is_empty() { "Switched on: " (names.join(", ")) } } }
}

fn verdict(tally: Option<&Tally>) -> Html {
    let figures = [
        ("orders", tally.map(|tally| tally.orders), false),
        ("in flight", tally.map(|tally| tally.in_flight), false),
        ("lost", tally.map(|tally| tally.lost), true),
        ("paid twice", tally.map(|tally| tally.charged_twice), true),
        ("out of order", tally.map(|tally| tally.out_of_order), true),
    ];
    html! {
        dl.tally {
            @for (name, count, must_be_zero) in figures {
                div.good[must_be_zero && count == Some(0)].bad[must_be_zero && count > Some(0)] {
                    dt { (name) }
                    dd { @if let Some(count) = count { (count) } @else { "unknown" } }
                }
            }
        }
    }
}

/// The stations of the newest order, and those of its cancellation.
async fn path(demo: &Demo, newest: Option<&Newest>) -> Html {
    let mut journey = Journey::default();
    if let Some(id) = newest.and_then(|newest| newest.id) {
        let read = Journey::read(&demo.databases, &demo.gateway, id);
        let Ok(Ok(read)) = timeout(DATABASE_TIMEOUT, read).await else {
            return html! { h2 { "The newest order: unknown, because its databases cannot be read" } };
        };
        journey = read;
    }
    html! {
        @if let Some(newest) = newest {
            (heading(newest, &journey))
            (progress(newest))
        } @else {
            h2 { "The path of an order" }
        }
        div #charge { (pipeline(&stations::of_charge(&journey, &demo.figures.backlog()))) }
        @if journey.cancelled.is_some() {
            h2 { "Its cancellation" }
            div #refund { (pipeline(&stations::of_cancellation(&journey))) }
        }
    }
}

fn heading(Newest { amount, id, .. }: &Newest, journey: &Journey) -> Html {
    let completed_at = journey.outcome.as_ref().and_then(|event| event.applied_at);
    let took = completed_at
        .zip(journey.created.as_ref())
        .map(|(completed_at, created)| completed_at - created.saved_at)
        .filter(|_| matches!(&*journey.status, "paid" | "declined"));
    html! {
        h2 {
            "The newest order: " (amount / 100) "." (format!("{:02}", amount % 100)) " EUR, "
            @if let Some(id) = id {
                b { (journey.status) } " "
                @if let Some(took) = took { span.quiet { "after " (took.whole_milliseconds()) " ms " } }
                a href={ "/timeline?of=" (id) } { "every step" }
            } @else {
                b { "not accepted yet" }
            }
        }
    }
}

/// What has become of the customer's latest request.
fn progress(newest: &Newest) -> Html {
    let request = if newest.id.is_some() {
        "cancellation"
    } else {
        "order"
    };
    html! {
        p.progress role="status" {
            @match &newest.progress {
                Progress::UnderWay => { "The " (request) " is on its way to order-service." }
                Progress::Retrying(reason) => span.waits { "order-service " (reason) ", so the customer sends the " (request) " again." },
                Progress::Refused(reason) => span.error { "order-service has refused the " (request) ": " (reason) "." },
                Progress::Accepted => {}
            }
        }
    }
}

fn switches(switches: &Switches, effects: &Effects) -> Html {
    html! {
        h2 { "Break it" }
        // The number makes each request change the page, which ends the `aria-busy` of try.js.
        div.switches data-requests=(switches.requests) {
            @for &fault in Fault::VARIANTS {
                @let (name, meaning) = fault.describe();
                @let is_on = switches.on.contains(&fault);
                @let obstacle = switches.obstacle(fault);
                form id=(fault) method="post" action={ "/fault?fault=" (fault) "&on=" (!is_on) } {
                    button role=[fault.lasts().then_some("switch")]
                        aria-checked=[fault.lasts().then_some(is_on)]
                        aria-busy=(switches.switching.contains(&fault))
                        disabled[obstacle.is_some()] {
                        b { (name) }
                        span { (meaning) }
                    }
                    p role="status" {
                        @match (obstacle, &switches.failure) {
                            (Some(advice), _) => (advice),
                            (None, Some((failed, reason))) if *failed == fault => span.error { "That has failed: " (reason) },
                            _ => (effect(fault, switches, effects)),
                        }
                    }
                }
            }
        }
    }
}

/// The evidence for the faults that would otherwise pass unseen.
fn effect(fault: Fault, switches: &Switches, effects: &Effects) -> Html {
    html! {
        @match fault {
            Fault::RollBackBroker if effects.republished > 0 => {
                "Lost messages that the relays have published again: " b { (effects.republished) }
            }
            Fault::DeliverAgain => @if let Some(sent) = switches.delivered_again {
                "Messages sent again so far: " b { (sent) } ". Duplicates that the inboxes have ignored so far: " b { (effects.duplicates) }
            },
            Fault::SendPoison => @if let Some(newest) = effects.dead_letters.last() {
                "Set aside: " b { (effects.dead_letters.len()) } ". "
                a href={ "/dead-letters/" (newest) } { "Open the newest dead letter" }
            },
            _ => {}
        }
    }
}
