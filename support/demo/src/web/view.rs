//! The demo's home page.

use std::sync::Arc;
use std::time::Duration;

use e2e_tests::Tally;
use maud::{Markup, html};
use outboxctl::web::{Stage, StageState, Ui, event_link, pipeline};
use outboxctl::{Component, Step, Timeline};
use strum::VariantArray;

use super::faults::{Fault, FaultState, Faults};
use super::shop::Newest;
use super::{Demo, mistakes};

const BROKER_TIMEOUT: Duration = Duration::from_millis(300);

pub async fn render(ui: Ui, demo: Arc<Demo>) -> anyhow::Result<Markup> {
    let newest = demo.shop.newest();
    let backlog = Backlog::read(&ui).await?;
    let (timeline, status) = match newest.and_then(|newest| newest.id) {
        Some(id) => {
            let status: Option<String> =
                sqlx::query_scalar("SELECT status FROM orders WHERE id = $1")
                    .bind(id)
                    .fetch_optional(&demo.databases[0])
                    .await?;
            (
                Timeline::correlated(&ui.services(), ui.broker(), &id.to_string()).await?,
                status,
            )
        }
        None => (Timeline::default(), None),
    };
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
        (buttons(newest))
        (verdict(&demo.tally.borrow()))
        section {
            (heading(newest, status.as_deref(), &timeline))
            (pipeline(&stages(&timeline, &backlog)))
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
            button name="order" value="declined" { "One that the gateway declines" }
            button name="order" value="pending" { "One that stays pending" }
            button name="order" value="cancel" disabled[!can_cancel] { "Cancel the newest" }
        }
    }
}

fn verdict(tally: &Tally) -> Markup {
    let Tally {
        orders,
        in_flight,
        lost,
        charged_twice,
        out_of_order,
    } = *tally;
    let figures = [
        ("orders", orders, false),
        ("in flight", in_flight, false),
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

fn heading(newest: Option<Newest>, status: Option<&str>, timeline: &Timeline) -> Markup {
    let Some(Newest { amount, id, .. }) = newest else {
        return html! { h2 { "The path of an order" } };
    };
    let time = |component, owner| find(timeline, component, owner).and_then(|step| step.at);
    let times =
        time(Component::Outbox, "order-service").zip(time(Component::Inbox, "order-service"));
    let took = times.map(|(placed, completed)| (completed - placed).whole_milliseconds());
    html! {
        h2 {
            "The newest order: " (amount / 100) "." (format!("{:02}", amount % 100)) " EUR, "
            @match (id, status) {
                (Some(id), Some(status)) => {
                    b { (status) } " "
                    @if let Some(took) = took.filter(|_| matches!(status, "paid" | "declined")) { span.quiet { "after " (took) " ms " } }
                    a href={ "/timeline?of=" (id) } { "every step" }
                }
                _ => { b { "order-service does not respond, and the customer tries again" } }
            }
        }
    }
}

fn find<'a>(timeline: &'a Timeline, component: Component, owner: &str) -> Option<&'a Step> {
    timeline
        .steps
        .iter()
        .find(|step| (step.component, &*step.owner) == (component, owner))
}

#[derive(Default)]
struct Backlog {
    outbox: [i64; 2],
    inbox: [u64; 2],
}

impl Backlog {
    /// Of the pair, which comes first.
    async fn read(ui: &Ui) -> anyhow::Result<Self> {
        let mut backlog = Self::default();
        for (number, service) in ui.services().into_iter().take(2).enumerate() {
            let status =
                outboxctl::ServiceStatus::load(service, ui.broker(), BROKER_TIMEOUT).await?;
            backlog.outbox[number] = status.database.states.values().sum();
            let consumers = status
                .broker
                .stream
                .iter()
                .flat_map(|stream| &stream.consumers);
            backlog.inbox[number] = consumers
                .map(|consumer| consumer.pending + consumer.ack_pending)
                .sum();
        }
        Ok(backlog)
    }
}

/// The newest order's progress, with the backlog at each stage.
fn stages(timeline: &Timeline, backlog: &Backlog) -> Vec<Stage> {
    let find = |component, owner| find(timeline, component, owner);
    let waits = |count: u64| (count > 0).then(|| html! { b.waits { (count) " waiting" } });
    let way = [
        (
            "Order saved",
            "together with its message, in the outbox of order-service",
            find(Component::Outbox, "order-service"),
            None,
        ),
        (
            "Event published",
            "by the relay, which retries until the broker has stored the message",
            find(Component::Stream, "ORDERS"),
            waits(backlog.outbox[0] as u64),
        ),
        (
            "Charged",
            "by the gateway, once for each message",
            find(Component::External, "payment gateway"),
            waits(backlog.inbox[0]),
        ),
        (
            "Payment saved",
            "and the message recorded in the inbox of payment-service, so that a duplicate changes nothing",
            find(Component::Inbox, "payment-service"),
            None,
        ),
        (
            "Result published",
            "by the relay of payment-service, which has an outbox of its own",
            find(Component::Stream, "PAYMENTS"),
            waits(backlog.outbox[1] as u64),
        ),
        (
            "Order updated",
            "when order-service has the result in its inbox",
            find(Component::Inbox, "order-service"),
            waits(backlog.inbox[1]),
        ),
    ];
    let started_at = way[0].2.and_then(|step| step.at);
    let reached = way.iter().rposition(|(.., step, _)| step.is_some());
    let stages = way
        .into_iter()
        .enumerate()
        .map(|(number, (name, meaning, step, waits))| {
            let after = step
                .and_then(|step| step.at)
                .zip(started_at)
                .map(|(at, started_at)| (at - started_at).as_seconds_f64());
            let id = step.and_then(|step: &Step| step.event_id).map(event_link);
            Stage {
                name: name.to_owned(),
                figure: match after {
                    Some(seconds @ ..1.0) => {
                        html! { b { (format!("+{:.0}", seconds * 1e3)) } " ms" }
                    }
                    Some(seconds) => html! { b { (format!("+{seconds:.1}")) } " s" },
                    None => html! { b { "–" } },
                },
                details: [Some(html! { (meaning) }), id, waits]
                    .into_iter()
                    .flatten()
                    .collect(),
                state: match reached {
                    Some(reached) if number <= reached => StageState::Healthy,
                    Some(reached) if number == reached + 1 => StageState::Waiting,
                    _ => StageState::Pending,
                },
            }
        });
    stages.collect()
}

fn switches(faults: &Faults) -> Markup {
    let states = faults.states();
    html! {
        h2 { "Break it" }
        form.switches method="post" action="/fault" {
            @for &fault in Fault::VARIANTS {
                @let state = states.get(&fault);
                @let (name, meaning) = fault.describe();
                button name="fault" value=(fault) role=[fault.lasts().then_some("switch")]
                    aria-checked=[fault.lasts().then_some(state == Some(&FaultState::On))]
                    disabled[state == Some(&FaultState::Switching)] {
                    b { (name) @if state == Some(&FaultState::Done) { " · done" } }
                    @match state {
                        Some(FaultState::Failed(reason)) => span.error { (reason) },
                        _ => span { (meaning) },
                    }
                }
            }
        }
    }
}
