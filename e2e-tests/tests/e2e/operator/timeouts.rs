//! The timeouts on which the pair's money depends.

use e2e_tests::Pair;
use test_support::await_rows;
use test_support::things::run;

use crate::support::outboxctl::{orders_ctl, payments_ctl};

#[tokio::test]
async fn an_operator_cannot_cancel_a_timeout_of_the_pair() {
    let pair = Pair::start().await;
    for (ctl, event_type) in [
        (orders_ctl(&pair), "OrderRepeated"),
        (payments_ctl(&pair), "CheckPayment"),
    ] {
        let schedule = format!(
            "INSERT INTO inbox_timeouts VALUES ('{event_type}', '42', gen_random_uuid(), now() + interval '1 day', '{{}}', '{{}}')"
        );
        run(&ctl.db, &schedule).await;

        let output = ctl
            .run(&["timeouts", "cancel", "--aggregate", "42", "--yes"])
            .await;

        let refusal = format!("requires each {event_type}");
        output.assert_err(1, &refusal);
        await_rows(
            &ctl.db,
            "SELECT event_type FROM inbox_timeouts",
            &[event_type],
        )
        .await;
    }
}
