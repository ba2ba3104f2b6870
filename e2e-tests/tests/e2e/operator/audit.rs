//! outboxctl audit.

use std::collections::BTreeSet;
use std::time::Duration;

use e2e_tests::Pair;
use futures::future::join_all;
use outbox_core::{
    Broker, DomainEvent, Handler, HandlerError, Handlers, Received, Runtime, RuntimeConfig,
    StreamSpec, Subscription, Transaction,
};
use sqlx::PgPool;
use test_support::outboxctl::{Ctl, fits_80_columns, kinds};
use test_support::sql::run;
use test_support::things::messages;
use test_support::{assert_contains, await_rows, new_database};
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use crate::support::orders::{event_of, paid, publish_order_event};
use crate::support::outboxctl::{orders_ctl, payments_ctl};

#[tokio::test]
#[ignore = "long drill"]
async fn an_audit_of_a_healthy_pair_finds_nothing_under_load() {
    let pair = Pair::start().await;
    let orders = orders_ctl(&pair);
    let payments = payments_ctl(&pair);
    let load = join_all((0..60).map(async |n| {
        // The orders arrive at a steady pace.
        tokio::time::sleep(Duration::from_millis(n * 25)).await;
        let order = pair
            .place_with_retries(if n % 5 == 0 { 113 } else { 100 })
            .await;
        if n % 4 == 0 {
            let _ = pair.api.cancel(order).await;
        }
        order
    }));
    let run_audit = async {
        for ctl in [&orders, &payments, &orders] {
            ctl.json(&["audit"]).await;
        }
    };
    let (placed, ()) = futures::join!(load, run_audit);
    pair.assert_guarantees(&placed.into_iter().collect()).await;
    let audit = orders.json(&["audit"]).await;
    assert_eq!(audit["checked"]["order-service: orders"], 60, "{audit}");
    let text = payments.run(&["audit"]).await;
    text.assert_out(0, "no event is lost, no effect is doubled");

    run(
        &pair.payments_db,
        "INSERT INTO inbox_subscriptions (consumer, stream) VALUES ('receipts', 'ORDERS')",
    )
    .await;
    let second = orders
        .run(&["audit", "--json", "--audit-recheck-delay=1ms"])
        .await
        .out;
    assert!(
        second.contains("in receipts: not in the inbox") && !second.contains("in payment-service"),
        "{second}"
    );
}

/// Rejects every order.
struct Refuse;

#[derive(serde::Deserialize)]
struct OrderCreated {}

impl DomainEvent for OrderCreated {
    const AGGREGATE: &'static str = "order";
    const TYPE: &'static str = "OrderCreated";
}

impl Handler<OrderCreated> for Refuse {
    async fn handle(
        &self,
        _: &mut Transaction,
        _: &Received<OrderCreated>,
    ) -> Result<(), HandlerError> {
        Err(HandlerError::Reject("no address".into()))
    }
}

#[tokio::test]
#[ignore = "long drill"]
async fn an_audit_compares_a_third_service_or_names_it() {
    let pair = Pair::start().await;
    let url = new_database("shipping").await.unwrap();
    let db = PgPool::connect(&url).await.unwrap();
    outbox_core::migrate(&db).await.unwrap();
    let broker = Broker::connect(pair.nats.url(), "shipping").await.unwrap();
    let subscription = Subscription::new(
        StreamSpec {
            name: "ORDERS".into(),
            subject_prefix: "orders".into(),
            source: "/order-service".into(),
        },
        "shipping",
    );
    let runtime = Runtime::new(
        outbox_core::Outbox::new(db.clone()),
        broker,
        RuntimeConfig::default(),
    );
    tokio::spawn(
        runtime
            .with_consumer(subscription, Handlers::new().on(Refuse).ignoring_others())
            .run(CancellationToken::new()),
    );
    let order = paid(&pair).await.id;
    await_rows(
        &db,
        "SELECT count(*), (SELECT count(*) FROM parked_events) AS parked FROM dead_letters",
        &["1,1"],
    )
    .await;

    let two = orders_ctl(&pair).run(&["audit"]).await;
    assert!(
        two.out
            .contains("shipping consumes ORDERS and is not compared")
            && !two.out.contains("no event is lost"),
        "{two:?}"
    );
    let all = orders_ctl(&pair).with_setting("DATABASE_URL_SHIPPING", &url);
    let all = all.with_setting("DATABASE_URL_PAYMENT", &pair.payments_url);
    let three = all
        .run(&["audit", "--json", "--audit-recheck-delay=1ms"])
        .await;
    three.assert_out(1, "in shipping: dead letter, no address");
    assert!(!three.out.contains("is not compared"), "{three:?}");

    let shipping = Ctl::at(&url, pair.nats.url());
    let typo = shipping
        .run(&["dead-letters", "list", "--subscription", "shiping"])
        .await;
    typo.assert_err(1, "no subscription shiping; it has: shipping");
    let dry_run = shipping
        .run(&["dead-letters", "retry", "--aggregate", &order.to_string()])
        .await;
    assert_contains(
        &dry_run.out,
        &["1 parked event behind them will follow", "OrderPaid"],
    );
}

#[tokio::test]
async fn an_audit_finds_each_kind_of_damage() {
    let pair = Pair::start().await;
    let mut orders = Vec::new();
    for _ in 0..6 {
        orders.push(paid(&pair).await.id);
    }
    pair.cancel(orders[5]).await;
    pair.await_status(orders[5], "refunded").await;
    pair.assert_guarantees(&orders.iter().copied().collect())
        .await;
    // From here on no service repairs anything.
    pair.orders[0].kill().await.unwrap();
    pair.payments[0].kill().await.unwrap();
    let db = &pair.orders_db;
    let peer = &pair.payments_db;
    let run = async |db: &PgPool, sql: &'static str, id: Uuid| {
        sqlx::query(sql).bind(id).execute(db).await.unwrap();
    };

    let without_event = Uuid::now_v7();
    let insert = "INSERT INTO orders (id, customer_id, status, amount, currency, version)
                  SELECT $1, gen_random_uuid(), 'pending', 100, 'EUR', 1
                  WHERE set_config('orders.allow_change_without_event', 'on', true) = 'on'";
    run(db, insert, without_event).await;

    let phantom = Uuid::now_v7();
    let phantom_event = Uuid::now_v7();
    let event = "WITH event AS (
                     INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_sequence, event_type,
                                                event_version, payload, headers)
                     VALUES ($1, 'order', $2, 1, 'OrderCreated', 1, '{}', '{\"correlationid\": \"x\"}') RETURNING *)
                 INSERT INTO outbox_deliveries (event_id, aggregate_type, aggregate_id, aggregate_sequence, created_at)
                 SELECT event_id, aggregate_type, aggregate_id, aggregate_sequence, created_at FROM event";
    sqlx::query(event)
        .bind(phantom_event)
        .bind(phantom)
        .execute(db)
        .await
        .unwrap();

    let unpublished = event_of(&pair, orders[0], "OrderPaid").await;
    let jetstream = pair.nats.jetstream().await.unwrap();
    let stream = jetstream.get_stream("ORDERS").await.unwrap();
    let position = |event: Uuid| {
        let jetstream = jetstream.clone();
        async move {
            let all = messages(&jetstream, "ORDERS").await;
            all.iter()
                .position(|m| m.headers["ce-id"] == event.to_string())
                .unwrap() as u64
                + 1
        }
    };
    stream
        .delete_message(position(unpublished).await)
        .await
        .unwrap();

    let without_effect = event_of(&pair, orders[1], "OrderCreated").await;
    run(
        peer,
        "DELETE FROM processed_events WHERE event_id = $1",
        without_effect,
    )
    .await;
    let orphan = Uuid::now_v7();
    run(
        peer,
        "INSERT INTO processed_events (consumer, event_id) VALUES ('payment-service', $1)",
        orphan,
    )
    .await;
    let stray = Uuid::now_v7();
    publish_order_event(&pair, stray, Uuid::now_v7(), 1).await;

    sqlx::query("ALTER TABLE payments DROP CONSTRAINT payments_one_per_order")
        .execute(peer)
        .await
        .unwrap();
    let twice = "INSERT INTO payments (id, order_id, status, amount, currency, charge_id, version)
                 SELECT gen_random_uuid(), order_id, status, amount, currency, charge_id, version
                 FROM payments WHERE order_id = $1";
    run(peer, twice, orders[2]).await;

    let lost = event_of(&pair, orders[5], "OrderPaid").await;
    run(
        db,
        "DELETE FROM outbox_deliveries WHERE event_id = $1",
        lost,
    )
    .await;
    run(db, "DELETE FROM outbox_events WHERE event_id = $1", lost).await;

    for ctl in [orders_ctl(&pair), payments_ctl(&pair)] {
        let audit = ctl
            .run(&["audit", "--json", "--audit-recheck-delay=1ms"])
            .await;
        assert_eq!(audit.code, 1, "{audit:?}");
        let kinds = kinds(&audit.json());
        let found = |kind: &str, ids: &[Uuid]| {
            let ids: BTreeSet<String> = ids.iter().map(Uuid::to_string).collect();
            assert!(
                kinds.get(kind).is_some_and(|found| ids.is_subset(found)),
                "{kind} {ids:?} is not in {kinds:#?}"
            );
        };
        found("row_without_event", &[without_event, orders[5]]);
        found("event_without_row", &[phantom]);
        found("event_without_publication", &[phantom_event, unpublished]);
        found("publication_without_effect", &[without_effect]);
        found("publication_without_event", &[stray, lost]);
        found("effect_without_event", &[orphan, lost]);
        found("double_effect", &[orders[2]]);
        found("sequence_gap", &[orders[5]]);
        for sound in [orders[3], orders[4]] {
            assert!(
                !audit.out.contains(&sound.to_string()),
                "{sound} is sound: {audit:?}"
            );
        }
        let text = ctl.run(&["audit", "--audit-recheck-delay=1ms"]).await;
        text.assert_out(1, "effect without event: 2");
        fits_80_columns(&text.out);
    }
}
