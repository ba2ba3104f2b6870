//! Unusual database configurations either work or fail with a specific error.

use std::collections::BTreeSet;
use std::time::Duration;

use async_nats::jetstream::consumer::{FromConsumer, pull};
use e2e_tests::{Pair, PairBuilder, Service};
use futures::future::join_all;
use sqlx::PgPool;
use test_support::outboxctl::Ctl;
use test_support::processes::assert_startup_error;
use test_support::rows::run;
use test_support::sql::query_value;
use test_support::{Nats, Postgres, await_eq, http_client};
use uuid::Uuid;

use crate::support::WAIT_TIMEOUT;
use crate::support::http::{order_of, post_order, send, start_without_broker};

/// Some orders are paid, and one is refunded.
pub async fn orders_are_paid(pair: &Pair) {
    let orders: BTreeSet<Uuid> = join_all((0..20).map(|_| pair.place_with_retries(100)))
        .await
        .into_iter()
        .collect();
    let first = *orders.first().unwrap();
    pair.await_status(first, "paid").await;
    pair.cancel(first).await;
    pair.assert_guarantees(&orders).await;
}

/// Two databases, whose owner is a role with these settings: their URLs for the tests, and for the
/// role.
pub async fn databases_of_a_role(settings: &[(&str, &str)]) -> [[String; 2]; 2] {
    let postgres = Postgres::shared().await.unwrap();
    let role = format!("role_{}", Uuid::now_v7().simple());
    let admin = PgPool::connect(&postgres.url("postgres")).await.unwrap();
    run(
        &admin,
        &format!("CREATE ROLE {role} LOGIN PASSWORD 'secret'"),
    )
    .await;
    let version = sqlx::query_scalar("SELECT current_setting('server_version_num')::int");
    let version: i32 = version.fetch_one(&admin).await.unwrap();
    for (name, value) in settings {
        // From version 19 on, nobody can turn this setting off.
        if *name == "standard_conforming_strings" && version >= 19_00_00 {
            continue;
        }
        run(&admin, &format!("ALTER ROLE {role} SET {name} = {value}")).await;
    }
    let mut of_tests = Vec::new();
    let mut of_role = Vec::new();
    for name in ["orders", "payments"] {
        let mut url: reqwest::Url = postgres
            .create_database(name)
            .await
            .unwrap()
            .parse()
            .unwrap();
        of_tests.push(url.to_string());
        run(
            &admin,
            &format!(
                "ALTER DATABASE {} OWNER TO {role}",
                url.path().trim_start_matches('/')
            ),
        )
        .await;
        url.set_username(&role).unwrap();
        url.set_password(Some("secret")).unwrap();
        of_role.push(url.to_string());
    }
    [of_tests.try_into().unwrap(), of_role.try_into().unwrap()]
}

pub fn pair_with(databases: &[String; 2], urls: &[String; 2]) -> PairBuilder {
    Pair::builder()
        .databases(&databases[0], &databases[1])
        .order_setting("DATABASE_URL", &urls[0])
        .payment_setting("DATABASE_URL", &urls[1])
}

#[tokio::test]
#[ignore = "long drill"]
async fn the_settings_of_a_role_make_no_difference() {
    let [databases, of_role] = databases_of_a_role(&[
        ("default_transaction_isolation", "serializable"),
        ("statement_timeout", "'20ms'"),
        ("lock_timeout", "'1ms'"),
        ("idle_in_transaction_session_timeout", "'1ms'"),
        ("idle_session_timeout", "'100ms'"),
        ("synchronous_commit", "off"),
        ("bytea_output", "escape"),
        ("DateStyle", "'SQL, DMY'"),
        ("IntervalStyle", "sql_standard"),
        ("TimeZone", "'Asia/Kathmandu'"),
        ("standard_conforming_strings", "off"),
        ("extra_float_digits", "'-15'"),
        ("client_encoding", "LATIN1"),
    ])
    .await;
    let pair = pair_with(&databases, &of_role).start().await;
    orders_are_paid(&pair).await;

    let [orders, payments] = &of_role;
    let ctl = Ctl::at(orders, pair.nats.url()).with_peer(payments);
    ctl.json(&["audit"]).await;
    let newest =
        ctl.json(&["list", "--since", "1h", "--limit", "1"]).await[0]["created_at"].clone();
    assert!(newest.as_str().unwrap().ends_with("+00:00"), "{newest}");
    let sessions = "SELECT count(*) FROM pg_stat_activity WHERE application_name = 'order-service'
                    AND datname = current_database() AND backend_start < now() - interval '1 second'";
    // They outlive the role's idle_session_timeout.
    tokio::time::sleep(Duration::from_secs(2)).await;
    let lasting: i64 = query_value(&pair.orders_db, sessions).await;
    assert!(lasting > 0);
}

#[tokio::test]
async fn two_services_share_a_database_with_schemas_and_row_level_security() {
    let [_, [orders, _]] = databases_of_a_role(&[("search_path", "shop")]).await;
    let db = PgPool::connect(&orders).await.unwrap();
    run(&db, "CREATE SCHEMA shop; CREATE SCHEMA billing").await;
    // Once a role owns an outbox, only a URL can name the schema of another one.
    outbox_core::migrate(&db).await.unwrap();
    let payments = format!(
        "{orders}?options[search_path]=billing&options[statement_timeout]=17s&application_name=mine"
    );
    let pair = Pair::builder().databases(&orders, &payments).start().await;
    let rules = "ALTER TABLE shop.orders ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;
                 CREATE POLICY everyone ON shop.orders USING (true);
                 ALTER TABLE billing.payments ADD CHECK (current_setting('statement_timeout') = '17s'),
                                              ADD CHECK (current_setting('application_name') = 'mine')";
    run(&db, rules).await;
    orders_are_paid(&pair).await;
    assert_eq!(
        pair.orders[0]
            .log()
            .matches("OIDC_ISSUER is not set")
            .count(),
        1
    );

    for (change, reason) in [
        (
            "ALTER TABLE outbox_events ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY",
            "rows of outbox_events",
        ),
        (
            "ALTER ROLE current_user SET search_path = public",
            "begins with public",
        ),
        (
            "ALTER ROLE current_user SET search_path = missing",
            "names no schema",
        ),
    ] {
        run(&db, change).await;
        assert_startup_error(&order_service(&orders, &pair.nats).await, reason).await;
    }
}

async fn order_service(database: &str, nats: &Nats) -> Service {
    Service::start(
        "order-service",
        &[("DATABASE_URL", database), ("NATS_URL", nats.url())],
    )
    .await
    .unwrap()
}

#[tokio::test]
async fn a_row_of_a_newer_release_is_a_500_that_is_logged_once() {
    let (service, database) = start_without_broker("order-service", &[]).await;
    let order = send(post_order(&service, &order_of(Uuid::new_v4())))
        .await
        .json();
    let newer = "ALTER TABLE orders DROP CONSTRAINT orders_status_is_known; SET LOCAL orders.allow_change_without_event = on; UPDATE orders SET status = 'of_a_newer_release', version = 2";
    run(&PgPool::connect(&database).await.unwrap(), newer).await;
    let path = format!("/orders/{}", order["id"].as_str().unwrap());
    let problem = send(http_client().get(service.url(&path)))
        .await
        .problem(500);
    assert!(
        !problem.to_string().contains("of_a_newer_release"),
        "{problem}"
    );
    let lines = async || service.log().matches("of_a_newer_release").count();
    await_eq("one line names the value", 1, lines).await;
}

#[tokio::test]
#[ignore = "long drill"]
async fn a_release_runs_on_a_database_that_a_newer_one_has_migrated() {
    let pair = Pair::start().await;
    for db in [&pair.orders_db, &pair.payments_db] {
        for table in ["_outbox_migrations", "_sqlx_migrations"] {
            run(
                db,
                &format!(
                    "INSERT INTO {table} SELECT 9999, 'of a newer release', now(), true, '', 1"
                ),
            )
            .await;
        }
        run(
            db,
            "ALTER TABLE outbox_deliveries ADD priority int NOT NULL DEFAULT 0",
        )
        .await;
        run(db, "CREATE TABLE of_a_newer_release (id uuid PRIMARY KEY)").await;
    }
    for service in pair.orders.iter().chain(&pair.payments) {
        service.terminate(WAIT_TIMEOUT).await.unwrap();
        service.restart().await.unwrap();
        service.wait_until_ready(WAIT_TIMEOUT).await.unwrap();
    }
    orders_are_paid(&pair).await;
}

#[tokio::test]
#[ignore = "long drill"]
async fn a_durable_consumer_that_is_changed_under_the_pair_costs_no_event() {
    let pair = Pair::start().await;
    orders_are_paid(&pair).await;
    let orders = pair.nats.stream("ORDERS").await;
    let config = orders
        .consumer_info("payment-service")
        .await
        .unwrap()
        .config;
    let changed = pull::Config {
        headers_only: true,
        ..pull::Config::try_from_consumer_config(config).unwrap()
    };
    orders.update_consumer(changed).await.unwrap();
    let sends_headers_only = async || {
        orders
            .consumer_info("payment-service")
            .await
            .unwrap()
            .config
            .headers_only
    };
    assert!(sends_headers_only().await);
    let order = pair.place(100, "EUR").await.id;
    pair.await_status(order, "paid").await;
    test_support::eventually(WAIT_TIMEOUT, "the service changes it back", async || {
        (!sends_headers_only().await).ok_or(())
    })
    .await;
}
