//! A handful of orders, one for each way that an order can go.

use std::time::Instant;

use e2e_tests::Api;
use test_support::terminal::{BOLD, DIM, GREEN, PLAIN, RED, print_error, print_line};
use uuid::Uuid;

use crate::stack::PENDING_AMOUNT;
use crate::tracker::{Tracker, print_steps, short};

/// An order to place, and the states it is expected to go through.
struct Plan {
    what: &'static str,
    amount: i64,
    currency: &'static str,
    becomes: &'static str,
    once_cancelled: Option<&'static str>,
}

const PLANS: [Plan; 6] = [
    Plan {
        what: "to be paid",
        amount: 12_500,
        currency: "EUR",
        becomes: "paid",
        once_cancelled: None,
    },
    Plan {
        what: "in another currency",
        amount: 999,
        currency: "USD",
        becomes: "paid",
        once_cancelled: None,
    },
    Plan {
        what: "declined as it ends in 13",
        amount: 4_213,
        currency: "EUR",
        becomes: "declined",
        once_cancelled: None,
    },
    Plan {
        what: "cancelled once it is paid",
        amount: 8_000,
        currency: "EUR",
        becomes: "paid",
        once_cancelled: Some("refunded"),
    },
    Plan {
        what: "pending at the gateway",
        amount: PENDING_AMOUNT,
        currency: "EUR",
        becomes: "paid",
        once_cancelled: None,
    },
    Plan {
        what: "a large one",
        amount: 129_900_000,
        currency: "GBP",
        becomes: "paid",
        once_cancelled: None,
    },
];

/// Places one order after the other and returns how many did not reach the expected state. Shows
/// the whole path of the first order and one line for each other order; all paths if `verbose`.
pub async fn place_all(api: &Api, tracker: &Tracker, verbose: bool) -> usize {
    let mut failures = 0;
    for (number, plan) in PLANS.iter().enumerate() {
        let is_verbose = verbose || number == 0;
        if number == 1 && !verbose {
            print_line!(
                "\n{BOLD}The other orders{PLAIN}  {DIM}(--verbose shows their whole paths){PLAIN}\n"
            );
            print_line!(
                "{DIM}{:>14}  {:<25}  {:<10}{:>9}  order{PLAIN}",
                "amount",
                "what",
                "status",
                "after"
            );
        }
        if let Err(reason) = place_and_show(plan, api, tracker, is_verbose).await {
            print_error!(
                "{RED}✗ the order of {}, {}:{PLAIN} {reason:#}",
                plan.money(),
                plan.what
            );
            failures += 1;
        }
    }
    failures
}

async fn place_and_show(
    plan: &Plan,
    api: &Api,
    tracker: &Tracker,
    is_verbose: bool,
) -> anyhow::Result<()> {
    let started_at = Instant::now();
    let order = api
        .place(Uuid::new_v4(), plan.amount, plan.currency)
        .await?;
    if is_verbose {
        print_line!(
            "\n{BOLD}An order of {}, {}{PLAIN}\n",
            plan.money(),
            plan.what
        );
    }
    let mut steps = tracker.wait_for(order.id, plan.becomes).await?;
    if let Some(status) = plan.once_cancelled {
        api.cancel(order.id).await?;
        steps = tracker.wait_for(order.id, status).await?;
    }
    let end = plan.end();
    let after = started_at.elapsed().as_millis();
    if is_verbose {
        print_line!("{DIM}order {}{PLAIN}\n", order.id);
        print_steps(&steps);
        print_line!("{:>13}{GREEN}✓ {end} after {after} ms{PLAIN}", "");
    } else {
        let money = plan.money();
        let what = plan.what;
        let id = short(order.id);
        print_line!(
            "{money:>14}  {what:<25}  {GREEN}✓ {end:<8}{PLAIN}{after:>6} ms  {DIM}{id}{PLAIN}"
        );
    }
    Ok(())
}

impl Plan {
    fn end(&self) -> &str {
        self.once_cancelled.unwrap_or(self.becomes)
    }

    fn money(&self) -> String {
        format!(
            "{}.{:02} {}",
            self.amount / 100,
            self.amount % 100,
            self.currency
        )
    }
}
