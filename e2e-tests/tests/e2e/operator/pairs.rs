//! No action that the runbook or the settings page recommends looks like data loss, alone or after
//! another one.

use std::time::Duration;

use e2e_tests::Pair;
use test_support::await_rows;
use test_support::rows::run;
use test_support::sql::query_values;
use uuid::Uuid;

use crate::support::WAIT_TIMEOUT;
use crate::support::orders::paid;
use crate::support::outboxctl::orders_ctl;

#[derive(Debug, Clone, Copy)]
enum Action {
    Replay,
    Purge,
    Republish,
    Erase,
}

impl Action {
    async fn run(self, pair: &Pair, order: Uuid) {
        let ctl = orders_ctl(pair);
        let order = order.to_string();
        let command = match self {
            Self::Replay => vec!["replay", "--aggregate", &order],
            Self::Purge => vec!["purge", "--older-than", "1ms"],
            Self::Republish => vec!["republish"],
            Self::Erase => vec!["erase", "order", &order],
        };
        // `erase` refuses until the checkpoints have passed the order's events.
        let command = [&command[..], &["--yes"]].concat();
        ctl.await_success(&command).await;
    }
}

/// A start runs every check of the reconciler.
async fn restart_and_assert_no_incident(pair: &Pair, what: &str) {
    for service in pair.orders.iter().chain(&pair.payments) {
        service.kill().await.unwrap();
        service.restart().await.unwrap();
    }
    for service in pair.orders.iter().chain(&pair.payments) {
        service
            .wait_until_ready(WAIT_TIMEOUT)
            .await
            .unwrap_or_else(|error| panic!("{what}: {error:#}"));
    }
    for db in [&pair.orders_db, &pair.payments_db] {
        let incidents: Vec<String> = query_values(db, "SELECT kind FROM data_loss_incidents").await;
        assert_eq!(incidents, [""; 0], "{what}");
    }
}

async fn assert_harmless(pair: &Pair, actions: [Action; 2]) {
    let order = paid(pair).await.id;
    await_rows(
        &pair.orders_db,
        "SELECT count(*) FROM outbox_deliveries WHERE published_at IS NULL",
        &["0"],
    )
    .await;
    for action in actions {
        action.run(pair, order).await;
    }
    restart_and_assert_no_incident(pair, &format!("{actions:?}")).await;
}

#[tokio::test]
async fn a_replay_and_a_purge_are_no_restore() {
    let pair = Pair::start().await;
    let order = paid(&pair).await.id;
    await_rows(
        &pair.orders_db,
        "SELECT count(*) FROM outbox_deliveries WHERE published_at IS NULL",
        &["0"],
    )
    .await;
    // No checkpoint passes the replayed messages.
    pair.orders[0].kill().await.unwrap();
    Action::Replay.run(&pair, order).await;
    Action::Purge.run(&pair, order).await;
    restart_and_assert_no_incident(&pair, "replay, purge").await;
    paid(&pair).await;
}

#[tokio::test]
#[ignore = "long drill"]
async fn no_pair_of_actions_is_an_incident() {
    const ACTIONS: [Action; 4] = [
        Action::Replay,
        Action::Purge,
        Action::Republish,
        Action::Erase,
    ];
    // The shortest retention deletes at each start what the others keep.
    let rounds =
        ACTIONS
            .into_iter()
            .zip(["14d", "1ms", "14d", "1ms"])
            .map(async |(first, retention)| {
                let pair = Pair::builder()
                    .setting("OUTBOX_RETENTION", retention)
                    .setting("INBOX_RETENTION", retention)
                    .start()
                    .await;
                for second in ACTIONS {
                    assert_harmless(&pair, [first, second]).await;
                }
                paid(&pair).await;
            });
    futures::future::join_all(rounds).await;
}

#[tokio::test]
#[ignore = "long drill"]
async fn a_longer_max_age_does_not_turn_expired_events_into_a_purge() {
    let pair = Pair::start().await;
    paid(&pair).await;
    await_rows(
        &pair.orders_db,
        "SELECT count(*) FROM outbox_deliveries WHERE published_at IS NULL",
        &["0"],
    )
    .await;
    // As if eight days had passed, and the messages had expired.
    await_rows(
        &pair.payments_db,
        "SELECT max(sequence) FROM stream_checkpoints WHERE stream = 'ORDERS'",
        &["2"],
    )
    .await;
    run(
        &pair.orders_db,
        "UPDATE outbox_deliveries SET published_at = now() - interval '8 days'",
    )
    .await;
    let jetstream = pair.nats.jetstream().await.unwrap();
    let stream = jetstream.get_stream("ORDERS").await.unwrap();
    stream.purge().await.unwrap();

    let mut config = stream.cached_info().config.clone();
    config.max_age = Duration::from_hours(30 * 24);
    jetstream.update_stream(config).await.unwrap();
    restart_and_assert_no_incident(&pair, "nats stream edit --max-age").await;
    let ctl = orders_ctl(&pair);
    ctl.json(&["audit"]).await;
    assert_eq!(ctl.json(&["republish"]).await["result"]["events"], 0);
}
