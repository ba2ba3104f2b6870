//! What the page of `cargo dev` shows.

use std::sync::Arc;
use std::time::Duration;

use e2e_tests::Tally;
use maud::{Markup, html};
use outboxctl::page::{Mood, Page, Station, event_link, line};
use outboxctl::{Place, Step, Story};

use super::faults::{Fault, Faults, Position};
use super::shop::Newest;
use super::{Demo, mistakes};

const BROKER_ANSWERS_WITHIN: Duration = Duration::from_millis(300);

pub async fn render(page: Page, demo: Arc<Demo>) -> anyhow::Result<Markup> {
    let newest = demo.shop.newest();
    let backlog = Backlog::read(&page).await?;
    let (story, status) = match newest.and_then(|newest| newest.id) {
        Some(id) => {
            let status: Option<String> = sqlx::query_scalar("SELECT status FROM orders WHERE id = $1")
                .bind(id)
                .fetch_optional(&demo.databases[0])
                .await?;
            (Story::of(&page.services(), page.broker(), &id.to_string()).await?, status)
        }
        None => (Story::default(), None),
    };
    Ok(html! {
        link rel="stylesheet" href="/try.css";
        script src="/try.js" defer {}
        section.intro {
            h1 { "Try to lose an order" }
            p {
                "A shop has two programs: one takes the order, the other takes the money. If one of them crashes at the "
                "wrong moment, an order is never paid, or it is paid twice."
            }
            p {
                "Here, order-service saves each order together with a message about it, in its "
                b { "outbox" } ". A " b { "relay" } " sends the message until it has arrived. Payment-service notes "
                "it in its " b { "inbox" } " and ignores repeats."
            }
            p {
                "Place an order. Then break something below, and place more: no order is lost, and none is paid twice."
            }
        }
        (buttons(newest))
        (verdict(&demo.tally.borrow()))
        section {
            (heading(newest, status.as_deref(), &story))
            (line(&stations(&story, &backlog)))
        }
        (switches(&demo.faults))
        (mistakes::list())
    })
}

fn buttons(newest: Option<Newest>) -> Markup {
    let can_cancel = newest.is_some_and(|newest| newest.id.is_some());
    html! {
        form.buttons method="post" action="/order" {
            button.first name="order" value="one" { "Place an order" }
            button name="order" value="hundred" { "A hundred orders" }
            button name="order" value="declined" { "One that the bank declines" }
            button name="order" value="cancel" disabled[!can_cancel] { "Cancel the newest" }
        }
    }
}

fn verdict(tally: &Tally) -> Markup {
    let Tally { orders, on_their_way, lost, charged_twice, out_of_order } = *tally;
    let figures = [
        ("orders", orders, false),
        ("on their way", on_their_way, false),
        ("lost", lost, true),
        ("paid twice", charged_twice, true),
        ("out of order", out_of_order, true),
    ];
    html! {
        dl.tally {
            @for (name, count, must_be_zero) in figures {
                div.good[must_be_zero && count == 0].bad[must_be_zero && count > 0] { dt { (name) } dd { (count) } }
            }
        }
    }
}

fn heading(newest: Option<Newest>, status: Option<&str>, story: &Story) -> Markup {
    let Some(Newest { amount, id, .. }) = newest else { return html! { h2 { "The way of an order" } } };
    let time = |place, owner| find(story, place, owner).and_then(|step| step.at);
    let times = time(Place::Outbox, "order-service").zip(time(Place::Inbox, "order-service"));
    let took = times.map(|(placed, settled)| (settled - placed).whole_milliseconds());
    html! {
        h2 {
            "The newest order: " (amount / 100) "." (format!("{:02}", amount % 100)) " EUR, "
            @match (id, status) {
                (Some(id), Some(status)) => {
                    b { (status) } " "
                    @if let Some(took) = took.filter(|_| matches!(status, "paid" | "declined")) { span.quiet { "after " (took) " ms " } }
                    a href={ "/story?of=" (id) } { "every step" }
                }
                _ => { b { "order-service does not answer, and the customer tries again" } }
            }
        }
    }
}

/// The first step at a place.
fn find<'a>(story: &'a Story, place: Place, owner: &str) -> Option<&'a Step> {
    story.steps.iter().find(|step| (step.place, &*step.owner) == (place, owner))
}

/// How many messages wait at each part of the way.
#[derive(Default)]
struct Backlog {
    outbox: [i64; 2],
    inbox: [u64; 2],
}

impl Backlog {
    /// Of the pair, which comes first.
    async fn read(page: &Page) -> anyhow::Result<Self> {
        let mut backlog = Self::default();
        for (number, service) in page.services().into_iter().take(2).enumerate() {
            let status = outboxctl::full_status(service, page.broker(), BROKER_ANSWERS_WITHIN).await?;
            backlog.outbox[number] = status.database.states.values().sum();
            let consumers = status.broker.stream.iter().flat_map(|stream| &stream.consumers);
            backlog.inbox[number] = consumers.map(|consumer| consumer.pending + consumer.ack_pending).sum();
        }
        Ok(backlog)
    }
}

/// The way of the newest order, there and back, with all that waits on it.
fn stations(story: &Story, backlog: &Backlog) -> Vec<Station> {
    let find = |place, owner| find(story, place, owner);
    let waits = |count: u64| (count > 0).then(|| html! { b.waits { (count) " wait here" } });
    let way = [
        (
            "Order saved",
            "together with its message, in the outbox of order-service",
            find(Place::Outbox, "order-service"),
            None,
        ),
        (
            "Message sent",
            "by the relay, which repeats it until the broker has it",
            find(Place::Stream, "ORDERS"),
            waits(backlog.outbox[0] as u64),
        ),
        (
            "Money taken",
            "by the bank, once for each message",
            find(Place::External, "payment gateway"),
            waits(backlog.inbox[0]),
        ),
        (
            "Payment saved",
            "and the message noted in the inbox of payment-service, so that a repeat changes nothing",
            find(Place::Inbox, "payment-service"),
            None,
        ),
        (
            "Answer sent",
            "the same way back: payment-service has an outbox and a relay, too",
            find(Place::Stream, "PAYMENTS"),
            waits(backlog.outbox[1] as u64),
        ),
        (
            "Order settled",
            "when order-service has the answer in its inbox",
            find(Place::Inbox, "order-service"),
            waits(backlog.inbox[1]),
        ),
    ];
    let begun = way[0].2.and_then(|step| step.at);
    let reached = way.iter().rposition(|(.., step, _)| step.is_some());
    let stations = way.into_iter().enumerate().map(|(number, (name, meaning, step, waits))| {
        let after = step.and_then(|step| step.at).zip(begun).map(|(at, begun)| (at - begun).as_seconds_f64() * 1e3);
        let id = step.and_then(|step: &Step| step.event_id).map(event_link);
        Station {
            name: name.to_owned(),
            figure: html! { @if let Some(after) = after { b { "+" (format!("{after:.0}")) } " ms" } @else { b { "–" } } },
            details: [Some(html! { (meaning) }), id, waits].into_iter().flatten().collect(),
            mood: match reached {
                Some(reached) if number <= reached => Mood::Well,
                Some(reached) if number == reached + 1 => Mood::Waiting,
                _ => Mood::Ahead,
            },
        }
    });
    stations.collect()
}

fn switches(faults: &Faults) -> Markup {
    let positions = faults.positions();
    html! {
        h2 { "Break it" }
        form.switches method="post" action="/fault" {
            @for fault in Fault::ALL {
                @let position = positions.get(&fault);
                @let (name, meaning) = fault.describe();
                button name="fault" value=(fault.key()) role=[fault.lasts().then_some("switch")]
                    aria-checked=[fault.lasts().then_some(position == Some(&Position::On))]
                    disabled[position == Some(&Position::Moving)] {
                    b { (name) @if position == Some(&Position::Done) { " · done" } }
                    @match position {
                        Some(Position::Failed(reason)) => span.error { (reason) },
                        _ => span { (meaning) },
                    }
                }
            }
        }
    }
}
