//! No program logs a secret of its settings or the payload of an event, even at the level `trace`,
//! at which our dependencies log too. No exported span has a payload or a token either. Each secret
//! contains `MARKER`.

use anyhow::ensure;
use base64::prelude::{BASE64_STANDARD, Engine};
use e2e_tests::{MockGateway, Pair, Reply, Service};
use reqwest::Url;
use sqlx::PgPool;
use test_support::collector::Collector;
use test_support::outboxctl::{Ctl, published_outbox};
use test_support::processes::await_log_line;
use test_support::rows::run;
use test_support::ui_server::UiServer;
use test_support::{Nats, Postgres, await_rows, eventually, http_client, private_folder};
use uuid::Uuid;

use crate::support::WAIT_TIMEOUT;
use crate::support::http::{new_key, order_of, send};
use crate::support::orders::paid;

const MARKER: &str = "hunter2";

/// Whoever names the NATS client gets payloads in the log, but must still get no login.
const EVERYTHING: &str = "trace,async_nats=trace";

fn with_login(url: &str, user: &str) -> String {
    let mut url: Url = url.parse().unwrap();
    url.set_username(user).unwrap();
    url.set_password(Some(MARKER)).unwrap();
    url.into()
}

#[track_caller]
fn assert_absent(secret: &str, log: &str) {
    assert_eq!(log.lines().find(|line| line.contains(secret)), None);
}

#[tokio::test]
async fn programs_at_work_log_no_secret() {
    let users = format!(
        "no_auth_user: shop, authorization {{ users: [{{user: shop, password: {MARKER}}}] }}"
    );
    let nats = Nats::single(&users).await.unwrap();
    let nats_url = with_login(nats.url(), "shop");
    let postgres = Postgres::start().await.unwrap();
    let admin = PgPool::connect(&postgres.url("postgres")).await.unwrap();
    run(
        &admin,
        &format!("CREATE USER shop SUPERUSER PASSWORD '{MARKER}'"),
    )
    .await;
    let orders = with_login(&postgres.create_database("orders").await.unwrap(), "shop");
    let payments = with_login(&postgres.create_database("payments").await.unwrap(), "shop");
    let gateway = MockGateway::start(|_| Reply::Done).await;
    let collector = MockGateway::start(|_| Reply::Status(401)).await;

    let pair = Pair::builder()
        .broker(nats)
        .databases(&orders, &payments)
        .setting("RUST_LOG", EVERYTHING)
        .setting("NATS_URL", &nats_url)
        .setting(
            "OTEL_EXPORTER_OTLP_ENDPOINT",
            &with_login(collector.url(), "shop"),
        )
        .setting("OTEL_EXPORTER_OTLP_HEADERS", &format!("api-key={MARKER}"))
        .order_setting("RELAY", "cdc")
        .order_setting("REPLICATION_URL", &orders)
        .payment_setting("PAYMENT_GATEWAY_URL", &with_login(gateway.url(), "shop"))
        .payment_setting("GATEWAY_API_KEY", MARKER)
        .payment_setting("GATEWAY_WEBHOOK_SECRET", MARKER)
        .start()
        .await;
    paid(&pair).await;

    let ctl = Ctl::at(&orders, &nats_url)
        .with_peer(&payments)
        .with_setting("RUST_LOG", EVERYTHING);
    let audit = ctl.run(&["audit", "--losses"]).await;
    assert_eq!(audit.code, 0, "{audit:?}");
    assert_absent(MARKER, &(audit.out + &audit.err));
    let ui = UiServer::start(&ctl, &["--ui-token", MARKER]).await;
    let page = http_client().get(ui.url("/flow")).bearer_auth(MARKER);
    assert_eq!(UiServer::status(page).await, 200);
    assert_absent(MARKER, &ui.into_log().await);
    for service in [&pair.orders[0], &pair.payments[0]] {
        await_log_line(service, &["the trace receiver takes no spans"]).await;
        await_log_line(service, &["write operation: CONNECT"]).await;
        assert_absent(MARKER, &service.log());
    }
}

#[tokio::test]
async fn no_payload_and_no_bearer_token_is_logged_or_exported_in_any_encoding() {
    // Base64 encodes groups of three bytes. The marker has seven, so wherever this token is in a
    // payload, one of its three markers begins with a group.
    let token = MARKER.repeat(3);
    let two_groups = &MARKER.as_bytes()[..6];
    let encodings = [
        MARKER.to_owned(),
        BASE64_STANDARD.encode(two_groups),
        format!("{two_groups:?}").replace(['[', ']'], ""),
        two_groups
            .iter()
            .map(|byte| format!("{byte:02x}"))
            .collect(),
    ];
    for (level, relay) in [("debug", "embedded"), ("trace", "cdc")] {
        // The charge fails, so `OrderCreated` is parked, and remains the newest event.
        let gateway = MockGateway::start(|_| Reply::Status(500)).await;
        let collector = Collector::start().await;
        let pair = Pair::builder()
            .own_servers()
            .setting("OTEL_EXPORTER_OTLP_ENDPOINT", collector.url())
            .setting("OTEL_BSP_SCHEDULE_DELAY", "50")
            .setting("RUST_LOG", level)
            .setting("RELAY", relay)
            .payment_setting("PAYMENT_GATEWAY_URL", gateway.url())
            .start()
            .await;
        let mut order = order_of(Uuid::new_v4());
        order["payment_method"] = token.clone().into();
        let place = http_client()
            .post(pair.orders[0].url("/orders"))
            .headers(new_key());
        assert_eq!(
            send(place.bearer_auth(&token).json(&order)).await.status,
            201
        );
        await_rows(
            &pair.payments_db,
            "SELECT failures > 1 FROM parked_events",
            &["t"],
        )
        .await;

        // At a start, the reconciler reads the newest event back from the broker.
        pair.orders[0].terminate(WAIT_TIMEOUT).await.unwrap();
        pair.orders[0].restart().await.unwrap();
        pair.orders[0].wait_until_ready(WAIT_TIMEOUT).await.unwrap();
        for service in [&pair.orders[0], &pair.payments[0]] {
            await_log_line(service, &[&level.to_uppercase()]).await;
            for encoded in &encodings {
                assert_absent(encoded, &service.log());
            }
        }
        for name in [
            "POST /orders",
            "publish OrderCreated",
            "process OrderCreated",
            "charge",
        ] {
            collector.await_span(name, |_| true).await;
        }
        for encoded in &encodings {
            assert_absent(encoded, &collector.raw_text());
        }
    }
}

/// PostgreSQL's error has the whole row as a detail, which the error's `Debug` form would print.
#[tokio::test]
async fn a_row_that_the_database_refuses_is_not_logged() {
    let pair = Pair::builder()
        .payment_setting("RUST_LOG", "debug")
        .start()
        .await;
    let service = &pair.payments[0];
    run(&pair.payments_db, "ALTER TABLE payments ADD CHECK (false)").await;
    let customer = Uuid::new_v4();
    pair.api.place(customer, 100, "EUR").await.unwrap();

    await_log_line(service, &["the handler failed"]).await;
    await_log_line(service, &["violates check constraint"]).await;
    assert_absent(&customer.to_string(), &service.log());
}

#[tokio::test]
async fn no_kind_of_nats_login_is_logged() {
    let folder = private_folder("logins").unwrap();
    let file = |name: &str, content: &str| {
        let path = folder.path().join(name);
        std::fs::write(&path, content).unwrap();
        path.display().to_string()
    };
    let users = "no_auth_user: other, authorization { users: [{user: other, password: other}] }";
    let nats = Nats::single(users).await.unwrap();
    let (_outbox, ctl) = published_outbox(0).await;
    let database = ctl.url();
    let with_password = with_login(nats.url(), "shop");
    let with_token = nats.url().replace("://", &format!("://{MARKER}@"));
    let two_servers = format!("{with_password},ws://shop:{MARKER}@127.0.0.1:1");
    // A seed has a checksum, so it cannot contain the marker.
    let seed = nkeys::KeyPair::new_user().seed().unwrap();
    let nkey = file("nkey", &seed);
    let creds = file("creds", &format!("eyJ{MARKER}\n{seed}"));

    for login in [
        vec![("NATS_URL", &*with_password)],
        vec![("NATS_URL", &with_token)],
        vec![("NATS_URL", &two_servers)],
        vec![("NATS_USER", "shop"), ("NATS_PASSWORD", MARKER)],
        vec![("NATS_USER", MARKER)],
        vec![("NATS_TOKEN", MARKER)],
        vec![("NATS_NKEY", &nkey)],
        vec![("NATS_CREDS", &creds)],
    ] {
        let mut settings = vec![
            ("RUST_LOG", EVERYTHING),
            ("DATABASE_URL", &database),
            ("NATS_URL", nats.url()),
        ];
        settings.extend(login);
        let program = Service::start("outbox-relay", &settings).await.unwrap();
        // The broker refuses a wrong password, but takes some kinds of login for none at all.
        eventually(
            WAIT_TIMEOUT,
            "the broker has answered the login",
            async || {
                let log = program.log();
                ensure!(
                    log.contains("check the user and the password")
                        || log.contains("connected to the broker")
                );
                Ok(())
            },
        )
        .await;
        assert_absent(MARKER, &program.log());
        assert_absent(&seed, &program.log());
    }
}

#[tokio::test]
async fn a_database_url_that_is_refused_is_not_logged() {
    for url in [
        format!("postgres://shop@localhost/shop?sslpassword={MARKER}"),
        // The password has an unescaped `?`, so its rest looks like a parameter.
        format!("postgres://shop:12?{MARKER}@localhost/shop"),
    ] {
        let settings = [("RUST_LOG", EVERYTHING), ("DATABASE_URL", &url)];
        let service = Service::start("order-service", &settings).await.unwrap();
        await_log_line(&service, &["order-service: DATABASE_URL: "]).await;
        assert_absent(MARKER, &service.log());
    }
}
