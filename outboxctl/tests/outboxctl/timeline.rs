//! `show` and the timeline say why an order waits, and what operators have done to it.

use std::time::Duration;

use outbox_core::config::ConsumerConfig;
use outbox_core::db::write_source;
use outbox_core::timeouts::{Dispatcher, schedule};
use outbox_core::{
    DomainEvent, EventContext, Handler, HandlerError, Handlers, Outbox, Received, Transaction,
};
use serde::{Deserialize, Serialize};
use test_support::assert_contains;
use test_support::browser::Browser;
use test_support::outboxctl::{Ctl, fail, published_outbox};
use test_support::things::{TestOutbox, ThingHappened, context, drain, run};
use test_support::ui_server::{UiServer, WITH_CHANGES};
use uuid::Uuid;

use crate::support::load_page;

const NEXT_ATTEMPT: &str = "2100-01-01T09:30:00";

#[derive(Serialize, Deserialize)]
struct CheckPayment;

impl DomainEvent for CheckPayment {
    const AGGREGATE: &'static str = "payment";
    const TYPE: &'static str = "CheckPayment";
}

#[derive(Serialize)]
struct PaymentDeclined;

impl DomainEvent for PaymentDeclined {
    const AGGREGATE: &'static str = "payment";
    const TYPE: &'static str = "PaymentDeclined";
}

struct GatewayIsDown;

impl Handler<CheckPayment> for GatewayIsDown {
    async fn handle(
        &self,
        _: &mut Transaction,
        _: &Received<CheckPayment>,
    ) -> Result<(), HandlerError> {
        Err(HandlerError::Unavailable("the gateway is down".into()))
    }
}

fn request(correlation_id: &str) -> EventContext {
    let mut context = context();
    context.correlation_id = correlation_id.to_owned();
    context
}

/// Two services, and an order whose payment is named after the order's first event.
struct Shop {
    orders: TestOutbox,
    /// Has the payments' database as its peer.
    ctl: Ctl,
    payments: Ctl,
    order: Uuid,
    created: Uuid,
}

impl Shop {
    async fn new() -> Self {
        let (orders, ctl) = published_outbox(0).await;
        let (mut peer, payments) = published_outbox(0).await;
        peer.name.source = "/payments".into();
        run(&peer.db, "DELETE FROM outbox_source").await;
        write_source(&peer.db, &peer.name).await.unwrap();
        let order = Uuid::now_v7();
        let created = orders.append(order, 1).await;
        drain(&orders.relay()).await;
        Self {
            ctl: ctl.with_peer(&payments.url()),
            orders,
            payments,
            order,
            created,
        }
    }

    /// The payment's timeout, which a webhook has scheduled, has failed once.
    async fn with_parked_check() -> Self {
        let shop = Self::new().await;
        let outbox = Outbox::new(shop.payments.db.clone());
        let mut tx = outbox.begin(&request("webhook")).await.unwrap();
        schedule(&mut tx, shop.created, Duration::ZERO, &CheckPayment)
            .await
            .unwrap();
        tx.commit().await.unwrap();
        let handlers = Handlers::new().on(GatewayIsDown);
        let dispatcher = Dispatcher::new(outbox, handlers, ConsumerConfig::default()).unwrap();
        dispatcher.run_once().await.unwrap();
        let Self { order, created, .. } = &shop;
        let arrange = format!(
            "UPDATE parked_events SET next_attempt_at = '{NEXT_ATTEMPT}Z';
             INSERT INTO processed_events VALUES ('payments', '{created}', now(), '/things', 'thing', '{order}', 1);
             INSERT INTO inbox_sequences VALUES ('payments', '/things', 'thing', '{order}', 1)"
        );
        run(&shop.payments.db, &arrange).await;
        shop
    }

    async fn discard_check(&self) {
        let discard = ["parked", "discard", "--type", "CheckPayment", "--yes"];
        self.payments.json(&discard).await;
    }
}

#[tokio::test]
async fn show_finds_a_parked_timeout_by_its_order_and_then_its_discard() {
    let shop = Shop::with_parked_check().await;
    let show = ["show", &shop.order.to_string()];

    for ctl in [&shop.ctl, &shop.payments] {
        let text = ctl.run(&show).await.out;
        let times = Vec::from_iter(text.lines().filter(|line| line.contains("next_attempt_at")));
        assert!(
            times.len() == 1 && times[0].contains(NEXT_ATTEMPT),
            "{text}"
        );
        for part in ["CheckPayment is parked", "outboxctl parked retry"] {
            assert!(text.contains(part), "{part} is not in\n{text}");
        }
    }
    let list = shop.payments.run(&["parked", "list"]).await.out;
    assert!(
        list.contains("payment/") && !list.contains("unordered:"),
        "{list}"
    );

    shop.discard_check().await;
    let action = &shop.ctl.json(&show).await["databases"][1]["actions"][0];
    assert_eq!(
        [
            &action["operator"],
            &action["command"],
            &action["event_type"]
        ],
        ["alice", "parked discard", "CheckPayment"]
    );
}

#[tokio::test]
async fn only_an_event_that_waits_for_a_time_has_a_next_attempt() {
    let shop = Shop::with_parked_check().await;
    let due = "reason = 'ready', next_attempt_at = now() - interval '1 hour'";
    let subscribe = "INSERT INTO inbox_subscriptions (consumer, stream) VALUES ('timeouts', 'S')";
    run(&shop.payments.db, subscribe).await;
    for (change, waits_for) in [
        ("lease_id = gen_random_uuid()", "an attempt that has begun"),
        (due, "a release that has a handler"),
        ("reason = 'gap'", "an earlier event"),
    ] {
        let update = format!("UPDATE parked_events SET {change}");
        run(&shop.payments.db, &update).await;
        let shown = shop.ctl.json(&["show", &shop.order.to_string()]).await;
        let mut inbox = shown["databases"][1]["inbox"].as_array().unwrap().iter();
        let parked = inbox.find(|row| row["state"] == "parked").unwrap();
        assert!(
            parked["waits_for"].to_string().contains(waits_for),
            "{parked}"
        );
        assert!(parked["next_attempt_at"].is_null(), "{parked}");
    }
}

#[tokio::test]
async fn the_timeline_has_the_payments_event_that_a_later_request_has_caused() {
    let shop = Shop::new().await;
    let cancelled = Uuid::from_u128(7);
    let append = format!(
        "SELECT outbox_append('thing', '{}'::text, 2, 'Cancelled', '{{}}', event_id => '{cancelled}',
                              headers => '{{\"correlationid\": \"cancel\"}}')",
        shop.order
    );
    run(&shop.orders.db, &append).await;
    // As in payment-service, the ids are derived from the payment, and not from the cause.
    let outbox = Outbox::new(shop.payments.db.clone());
    let seeded = |name| request(name).with_id_seed(shop.created);
    let mut tx = outbox.begin(&seeded("cancel")).await.unwrap();
    tx.append(shop.created, 1, &PaymentDeclined).unwrap();
    tx.commit().await.unwrap();
    let mut tx = outbox.begin(&seeded("other")).await.unwrap();
    tx.append("unrelated", 1, &ThingHappened(1.into())).unwrap();
    tx.commit().await.unwrap();

    let ui = UiServer::start(&shop.ctl, &[]).await;
    for subject in [shop.order, cancelled] {
        let page = load_page(&ui, &format!("/timeline?of={subject}")).await;
        assert!(page.contains("committed PaymentDeclined"), "{page}");
        assert!(!page.contains("unrelated"), "{page}");
    }
}

#[tokio::test]
async fn show_follows_a_correlation_id_that_is_also_a_key() {
    let shop = Shop::new().await;
    let context = request("42").with_id_seed(shop.created);
    for (ctl, key) in [(&shop.ctl, "42"), (&shop.payments, "its payment")] {
        let mut tx = Outbox::new(ctl.db.clone()).begin(&context).await.unwrap();
        tx.append(key, 1, &ThingHappened(1.into())).unwrap();
        tx.commit().await.unwrap();
    }

    let shown = shop.ctl.json(&["show", "42"]).await;

    let payments = &shown["databases"][1]["outbox"];
    assert_eq!(payments[0]["aggregate_id"], "its payment");
}

#[tokio::test]
async fn the_timeline_explains_a_failed_event_and_shows_its_requeue_and_a_replay() {
    let shop = Shop::new().await;
    let failed = shop.orders.append(shop.order, 2).await;
    shop.orders.append(shop.order, 3).await;
    fail(&shop.orders, shop.order, 2).await;
    let ui = UiServer::start(&shop.ctl, &[]).await;
    let path = format!("/timeline?of={}", shop.order);

    let page = load_page(&ui, &path).await;
    for part in ["the relay has given up", "aggregate, which has failed"] {
        assert!(page.contains(part), "{part} is not in\n{page}");
    }
    for (command, id) in [("requeue", failed), ("replay", shop.created)] {
        shop.ctl.json(&[command, &id.to_string(), "--yes"]).await;
    }
    let page = load_page(&ui, &path).await;
    for part in ["requeued ThingHappened", "replayed ThingHappened"] {
        assert_eq!(page.matches(part).count(), 1, "{part} in\n{page}");
    }
}

#[tokio::test]
#[ignore = "needs Chromium"]
async fn a_pending_orders_timeline_leads_to_the_repair_and_shows_a_discard() {
    let browser = Browser::start().await;
    let shop = Shop::with_parked_check().await;
    let ui = UiServer::start(&shop.ctl, &WITH_CHANGES).await;
    let timeline = ui.url(&format!("/timeline?of={}", shop.order));
    browser.open(ui.login_url()).await;

    for width in [360, 1280] {
        browser.emulate(width, "light").await;
        browser.open(&timeline).await;
        browser.shows("the gateway is down").await;
        browser.shows(NEXT_ATTEMPT).await;
        assert!(!browser.is_too_wide().await, "at {width} pixels");
        browser.save_screenshot(&format!("waiting-{width}")).await;
    }
    let html = browser.run_script("return document.body.innerHTML").await;
    assert!(!html.to_string().contains("next_attempt_at"), "{html}");
    browser.click("Inspect and retry").await;
    browser.shows("Subscription timeouts").await;

    browser.open(&timeline).await;
    shop.discard_check().await;
    browser.shows("discarded CheckPayment in timeouts").await;
    browser.shows("alice").await;
    browser.save_screenshot("waiting-discarded").await;
    browser.close().await;
}

#[tokio::test]
async fn the_timeline_says_ignored_and_is_found_by_an_aggregate_as_the_tables_print_it() {
    let shop = Shop::with_parked_check().await;
    run(
        &shop.payments.db,
        "UPDATE processed_events SET is_skipped = true",
    )
    .await;
    let ui = UiServer::start(&shop.ctl, &[]).await;

    let order = shop.order.to_string();
    for key in [&format!("%E2%80%A6{}", &order[28..]), &order[28..], &order] {
        let page = load_page(&ui, &format!("/timeline?of=thing+{key}")).await;
        assert!(page.contains(">ignored ThingHappened<"), "{page}");
    }
}

#[tokio::test]
async fn the_timeline_of_a_long_history_shows_its_end() {
    let (outbox, ctl) = published_outbox(0).await;
    let append = "SELECT outbox_append('thing', 'long'::text, n, 'Changed', '{}') FROM generate_series(1, 250) n";
    run(&outbox.db, append).await;

    let page = load_page(&UiServer::start(&ctl, &[]).await, "/timeline?of=thing/long").await;
    assert_contains(&page, &["the last 100 of 250", "sequence 250<"]);
    assert_eq!(page.matches("<details").count(), 100);
}
