//! The CronJob's command finds the losses that the reconciler misses, with the operator's database
//! role and NATS user, and the command that it names repairs them.

use std::collections::BTreeSet;

use e2e_tests::{Auditor, Pair, Service, Verdict};
use outbox_core::db::read_source;
use outbox_core::nats::OutboxStream;
use reqwest::Url;
use sqlx::PgPool;
use test_support::things::{TestRelay, broker, drain, run, take_messages};
use test_support::{Nats, await_count, await_rows, run_grants};

use crate::support::WAIT_TIMEOUT;
use crate::support::load::{Clients, await_more_paid_orders};
use crate::support::nats_users::{ALL_USERS, config_with, pair_with_users};
use crate::support::orders::place_orders;

const PENDING: &str = "SELECT count(*) FROM orders WHERE status = 'pending'";

#[tokio::test]
#[ignore = "long drill: needs psql"]
async fn a_changed_bit_in_a_payload_is_found_after_traffic_has_stopped() {
    let nats = Nats::single(&config_with(&ALL_USERS)).await.unwrap();
    let pair = pair_with_users(nats).start().await;
    let operator = Operator::of(&pair).await;
    pair.payments[0].kill().await.unwrap();
    let orders = BTreeSet::from_iter(place_orders(&pair, 300).await);
    let published = "SELECT count(published_at) FROM outbox_deliveries";
    await_rows(&pair.orders_db, published, &["300"]).await;
    pair.orders[0].kill().await.unwrap();
    pair.payments[0].restart().await.unwrap();
    await_count(&pair.payments_db, published, 300).await;
    operator.orders.ensure_no_loss().await.unwrap();

    let victim = orders.iter().nth(100).unwrap().to_string();
    pair.nats.damage_payload("PAYMENTS", &victim).await.unwrap();
    pair.orders[0].restart().await.unwrap();
    await_rows(&pair.orders_db, PENDING, &["1"]).await;

    operator.find_and_repair(1).await;
    await_rows(&pair.orders_db, PENDING, &["0"]).await;
    pair.auditor().ensure_no_finding().await.unwrap();
}

#[tokio::test]
#[ignore = "long drill: needs psql and a broker cluster"]
async fn a_message_that_somebody_has_pulled_by_hand_is_found_under_traffic() {
    let nats = Nats::cluster(&config_with(&ALL_USERS)).await.unwrap();
    let pair = pair_with_users(nats).start().await;
    let operator = Operator::of(&pair).await;

    // Each `run` places up to ten orders a second.
    let clients = Clients::paced();
    let drill = clients.run(&pair, async {
        await_more_paid_orders(&pair).await;
        // The reconciler's first pass delivers everything again, and would repair the loss.
        await_checkpoint(&pair).await;
        operator.orders.ensure_no_loss().await.unwrap();

        let jetstream = pair.nats.jetstream().await.unwrap();
        take_messages(&jetstream, "PAYMENTS", "order-service", 1).await;
        // The audit cannot see an ack while an earlier message is still in flight.
        await_checkpoint(&pair).await;

        operator.find_and_repair(1).await;
    });
    let (placed, (more, ())) = clients.run(&pair, drill).await;

    pair.assert_guarantees(&(&placed.orders | &more.orders))
        .await;
}

/// In a rollout, chance decides whether a reconciler looks between the last publish to the old broker
/// and the next one to the new broker. So this test steps the two relays itself.
#[tokio::test]
#[ignore = "long drill: needs psql"]
async fn events_that_went_to_another_broker_are_found() {
    let old_broker = Nats::single("").await.unwrap();
    let new_broker = Nats::single(&config_with(&ALL_USERS)).await.unwrap();
    let pair = pair_with_users(new_broker)
        .order_setting("RELAY", "off")
        .start()
        .await;
    let operator = Operator::of(&pair).await;
    let spec = read_source(&pair.orders_db).await.unwrap().unwrap();
    let mut orders = BTreeSet::new();
    // Without payments, no `OrderPaid` joins these events.
    pair.payments[0].kill().await.unwrap();
    for (nats, count) in [(&pair.nats, 100), (&old_broker, 60), (&pair.nats, 1)] {
        orders.extend(place_orders(&pair, count).await);
        let stream = OutboxStream::new(
            broker(nats, "relay").await,
            spec.clone(),
            Default::default(),
            WAIT_TIMEOUT,
        );
        stream.ensure().await.unwrap();
        drain(&TestRelay::new(
            pair.orders_db.clone(),
            stream,
            Default::default(),
        ))
        .await;
    }
    let settings = [
        ("DATABASE_URL", &*pair.orders_url),
        ("NATS_URL", pair.nats.url()),
    ];
    let _relay = Service::start("outbox-relay", &settings).await.unwrap();
    pair.payments[0].restart().await.unwrap();
    await_rows(&pair.orders_db, PENDING, &["60"]).await;

    operator.find_and_repair(60).await;

    pair.assert_guarantees(&orders).await;
    await_rows(&pair.orders_db, "SELECT kind FROM data_loss_incidents", &[]).await;
}

/// Waits until order-service's reconciler has passed the present end of `PAYMENTS`.
async fn await_checkpoint(pair: &Pair) {
    let jetstream = pair.nats.jetstream().await.unwrap();
    let stream = jetstream.get_stream("PAYMENTS").await.unwrap();
    let end = stream.cached_info().state.last_sequence;
    let has_passed =
        format!("SELECT max(sequence) >= {end} FROM stream_checkpoints WHERE stream = 'PAYMENTS'");
    await_rows(&pair.orders_db, &has_passed, &["t"]).await;
}

/// outboxctl for each service, as its pods in Kubernetes have it.
struct Operator {
    orders: Auditor,
    payments: Auditor,
}

impl Operator {
    async fn of(pair: &Pair) -> Self {
        let orders = grant(&pair.orders_db, &pair.orders_url).await;
        let payments = grant(&pair.payments_db, &pair.payments_url).await;
        let nats = pair
            .nats
            .url()
            .replace("://", "://operator:operator-secret@");
        Self {
            orders: Auditor::new(&orders, &payments, &nats),
            payments: Auditor::new(&payments, &orders, &nats),
        }
    }

    /// Follows the runbook, with nothing but the audit's output.
    async fn find_and_repair(&self, lost: usize) {
        let Verdict::Loss(report) = self.orders.run_scheduled().await.unwrap() else {
            panic!("the audit finds no loss");
        };
        assert!(report.contains(&format!("lost: {lost}\n")), "{report}");
        let (advice, command) = report.split_once(":\noutboxctl ").unwrap();
        let producer = if advice.ends_with("order-service") {
            &self.orders
        } else {
            &self.payments
        };

        let mut arguments = Vec::from_iter(command.split_whitespace());
        if advice.contains("is a dry run") {
            arguments.push("--yes");
        }

        let (code, output) = producer.run(&arguments).await.unwrap();

        assert_eq!(code, Some(0), "{output}");
        self.orders.ensure_no_loss().await.unwrap();
        self.payments.ensure_no_loss().await.unwrap();
    }
}

/// Creates the roles that grants.sql expects, runs it, and returns the URL of the operator's role.
async fn grant(db: &PgPool, url: &str) -> String {
    let mut url: Url = url.parse().unwrap();
    let name = url.path().trim_start_matches('/').to_owned();
    for task in ["run", "relay", "operate"] {
        run(
            db,
            &format!("CREATE ROLE {name}_{task} LOGIN PASSWORD 'secret'"),
        )
        .await;
    }
    run_grants(url.as_str()).await.unwrap();
    url.set_username(&format!("{name}_operate")).unwrap();
    url.set_password(Some("secret")).unwrap();
    url.into()
}
