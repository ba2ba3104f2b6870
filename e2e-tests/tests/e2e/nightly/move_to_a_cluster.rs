//! Follows both procedures of docs/rare/move-broker.md, with the NATS users that we ship, while
//! clients place 50 orders a second and repeat no request.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::time::Duration;

use async_nats::jetstream::response::Response;
use e2e_tests::{Pair, PairBuilder, STREAMS};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use serde_json::{Value, json};
use test_support::{Nats, await_rows, eventually, http_client};
use tokio::time::{MissedTickBehavior, interval, timeout};
use uuid::Uuid;

use crate::support::WAIT_TIMEOUT;
use crate::support::cluster::await_current_replicas;
use crate::support::http::{new_key, order_of, send};
use crate::support::load::await_more_paid_orders;
use crate::support::nats_users::{ALL_USERS, OPERATOR, config_with, pair_with_users};
use crate::support::outboxctl::orders_ctl;

const ORDER_INTERVAL: Duration = Duration::from_millis(20);

/// The orders before the move, which fill more than one batch of the relay and of the consumer.
const EARLIER_ORDERS: i64 = 600;

#[tokio::test]
#[ignore = "long drill: a broker cluster"]
async fn the_outboxes_refill_an_empty_cluster() {
    let pair = assert_move_works(async |old, _cluster| old.stop().await.unwrap()).await;
    for db in [&pair.orders_db, &pair.payments_db] {
        let incidents = "SELECT DISTINCT kind, resolved_at IS NOT NULL FROM data_loss_incidents";
        await_rows(db, incidents, &["stream_truncated,t"]).await;
    }
}

/// Needs NATS 2.15.
#[tokio::test]
#[ignore = "long drill: a broker cluster"]
async fn an_administrator_restores_the_streams_into_a_cluster() {
    let pair = assert_move_works(async |old, cluster| {
        old.restart_with(&config_with(&[OPERATOR])).await.unwrap();
        let mut backups = Vec::new();
        for stream in STREAMS {
            backups.push(Backup::of(old, stream).await);
        }
        old.stop().await.unwrap();
        for backup in backups {
            backup.restore_with_three_replicas(cluster).await;
        }
        await_current_replicas(cluster).await;
    })
    .await;
    for db in [&pair.orders_db, &pair.payments_db] {
        await_rows(db, "SELECT kind FROM data_loss_incidents", &[]).await;
    }
}

/// Runs the steps that both procedures have, and `leave_old_broker` in between. Returns the
/// instances on the cluster.
async fn assert_move_works(leave_old_broker: impl AsyncFnOnce(&Nats, &Nats)) -> Pair {
    let config = config_with(&ALL_USERS);
    let old = pair_on(Nats::single(&config).await.unwrap()).start().await;
    let load_balancer = RefCell::new(old.orders[0].url("/orders"));

    let (orders, new) = place_orders_during(&load_balancer, async {
        let has_orders = format!("SELECT count(*) >= {EARLIER_ORDERS} FROM orders");
        await_rows(&old.orders_db, &has_orders, &["t"]).await;

        let cluster = Nats::cluster(&config).await.unwrap();
        leave_old_broker(&old.nats, &cluster).await;

        // The rollout: the old instances serve until the new ones are ready.
        let databases = pair_on(cluster).databases(&old.orders_url, &old.payments_url);
        let new = databases.start().await;
        load_balancer.replace(new.orders[0].url("/orders"));
        for service in old.orders.iter().chain(&old.payments) {
            service.terminate(WAIT_TIMEOUT).await.unwrap();
        }
        await_a_new_order_paid(&new).await;

        // Any one server can die now.
        for node in new.nats.nodes() {
            await_current_replicas(&new.nats).await;
            node.kill().await.unwrap();
            await_a_new_order_paid(&new).await;
            node.restart().await.unwrap();
        }
        await_more_paid_orders(&new).await;
        new
    })
    .await;

    println!("{} orders", orders.len());
    new.assert_guarantees(&orders).await;
    let operator = orders_ctl(&new)
        .with_setting("NATS_USER", "operator")
        .with_setting("NATS_PASSWORD", "operator-secret");
    operator.json(&["audit"]).await;
    new
}

/// The pair's `NATS_URL` lists every server of `nats`, and its `STREAM_REPLICAS` is their number.
fn pair_on(nats: Nats) -> PairBuilder {
    pair_with_users(nats)
        .setting("DATABASE_POOL", "20")
        .setting("SHUTDOWN_DRAIN", "1s")
}

/// Places orders at the URL in `target` until `work` is done. Each request must get 201.
async fn place_orders_during<T>(
    target: &RefCell<String>,
    work: impl Future<Output = T>,
) -> (BTreeSet<Uuid>, T) {
    let http = http_client();
    let place = async || -> Uuid {
        let request = http.post(target.borrow().as_str()).headers(new_key());
        let response = send(request.json(&order_of(Uuid::new_v4()))).await;
        assert_eq!(response.status, 201, "{response:?}");
        serde_json::from_value(response.json()["id"].clone()).unwrap()
    };
    let mut in_flight = FuturesUnordered::new();
    let mut orders = BTreeSet::new();
    let mut pace = interval(ORDER_INTERVAL);
    pace.set_missed_tick_behavior(MissedTickBehavior::Skip);
    let mut work = Box::pin(work);
    let outcome = loop {
        tokio::select! {
            outcome = &mut work => break outcome,
            Some(id) = in_flight.next() => { orders.insert(id); }
            _ = pace.tick() => in_flight.push(place()),
        }
    };
    orders.extend(in_flight.collect::<Vec<_>>().await);
    (orders, outcome)
}

/// Waits until an order is paid that did not exist when this function was called.
async fn await_a_new_order_paid(pair: &Pair) {
    let now = sqlx::query_scalar("SELECT now()::text").fetch_one(&pair.orders_db);
    let since: String = now.await.unwrap();
    let paid = "SELECT FROM orders WHERE status = 'paid' AND created_at > $1::timestamptz";
    eventually(3 * WAIT_TIMEOUT, "a new order is paid", async || {
        let query = sqlx::query(paid).bind(&since);
        query.fetch_one(&pair.orders_db).await
    })
    .await;
}

/// A stream with its durable consumers, as `nats stream backup` requests it from the broker.
struct Backup {
    stream: &'static str,
    /// The stream's settings and its state.
    description: Value,
    chunks: Vec<Vec<u8>>,
}

impl Backup {
    async fn of(nats: &Nats, stream: &'static str) -> Self {
        let client = nats.client().await.unwrap();
        let inbox = client.new_inbox();
        let mut replies = client.subscribe(inbox.clone()).await.unwrap();
        client.flush().await.unwrap();
        let request = json!({"deliver_subject": inbox});
        let response = api(nats, format!("STREAM.SNAPSHOT.{stream}"), &request).await;
        let mut chunks = Vec::new();
        loop {
            let chunk = timeout(WAIT_TIMEOUT, replies.next())
                .await
                .unwrap()
                .unwrap();
            if chunk.payload.is_empty() {
                break;
            }
            chunks.push(chunk.payload.to_vec());
            if let Some(ack) = chunk.reply {
                client.publish(ack, "".into()).await.unwrap();
            }
        }
        Self {
            stream,
            description: json!({"config": response["config"], "state": response["state"]}),
            chunks,
        }
    }

    /// Does what `nats stream restore` and then `nats stream edit --replicas 3` do.
    async fn restore_with_three_replicas(self, cluster: &Nats) {
        let stream = self.stream;
        let response = api(
            cluster,
            format!("STREAM.RESTORE.{stream}"),
            &self.description,
        )
        .await;
        let subject = response["deliver_subject"].as_str().unwrap();
        let client = cluster.client().await.unwrap();
        // An empty chunk ends the upload.
        for chunk in self.chunks.into_iter().chain([Vec::new()]) {
            let reply = client.request(subject.to_owned(), chunk.into()).await;
            reply.unwrap();
        }
        let mut config = self.description["config"].clone();
        config["num_replicas"] = 3.into();
        cluster.leader_of(stream).await.unwrap();
        api(cluster, format!("STREAM.UPDATE.{stream}"), &config).await;
    }
}

/// Sends a request to the JetStream API, as the administrator.
async fn api(nats: &Nats, subject: String, request: &Value) -> Value {
    let jetstream = nats.jetstream().await.unwrap();
    match jetstream.request(subject.clone(), request).await.unwrap() {
        Response::Ok(response) => response,
        Response::Err { error } => panic!("{subject}: {error}"),
    }
}
