//! Tests the guard of docs/tenants.md. `.ci/tenants` copies this file into shipping-service.

use serde_json::json;
use test_support::harness::{Harness, Stack};
use test_support::rows::run;
use test_support::things::WAIT_TIMEOUT;
use test_support::{eventually, http_client};
use uuid::Uuid;

async fn start() -> Stack {
    Harness::new(env!("CARGO_BIN_EXE_shipping-service"))
        .with_subscription(shipping_service::purchases::subscription())
        .start()
        .await
}

async fn restart(stack: &Stack) {
    stack.service.kill().await.unwrap();
    stack.service.restart().await.unwrap();
}

async fn is_ready(stack: &Stack) -> bool {
    let request = http_client().get(stack.service.admin_url("/health/ready"));
    let response = request.send().await;
    response.is_ok_and(|response| response.status().is_success())
}

/// Restarts the service, which must exit with 1 without having been ready.
async fn log_of_failed_start(stack: &Stack) -> String {
    restart(stack).await;
    let status = eventually(WAIT_TIMEOUT, "the service exits", async || {
        assert!(!is_ready(stack).await);
        stack.service.exit_status().await.unwrap().ok_or("it runs")
    })
    .await;
    assert_eq!(status.code(), Some(1));
    stack.service.log()
}

#[tokio::test]
async fn the_start_ends_only_for_what_shows_the_role_all_tenants() {
    let stack = start().await;
    let harmless = "
        CREATE TABLE unreadable_copy AS TABLE shipments;
        CREATE VIEW unreadable_view AS SELECT id FROM shipments;
        CREATE SCHEMA closed;
        CREATE TABLE closed.copy AS TABLE shipments;
        CREATE VIEW safe_view WITH (security_invoker = on) AS SELECT id FROM shipments;
        CREATE TABLE carriers (name text PRIMARY KEY);
        ALTER TABLE shipments ADD carrier text REFERENCES carriers;
        GRANT SELECT ON closed.copy, safe_view, carriers TO pg_database_owner";
    run(&stack.db, harmless).await;
    restart(&stack).await;
    stack.service.wait_until_ready(WAIT_TIMEOUT).await.unwrap();

    let harmful = "
        CREATE VIEW plain_view AS SELECT id FROM shipments;
        CREATE VIEW outer_view AS TABLE unreadable_view;
        CREATE MATERIALIZED VIEW stored_view AS TABLE safe_view;
        CREATE VIEW writable_view AS SELECT reference FROM shipments;
        GRANT UPDATE ON writable_view TO pg_database_owner;
        CREATE SCHEMA archive AUTHORIZATION pg_database_owner;
        CREATE TABLE archive.shipments (tenant text);
        CREATE TABLE parcels (id int PRIMARY KEY, shipment_id uuid REFERENCES shipments);
        CREATE TABLE parcel_items (parcel_id int REFERENCES parcels);
        GRANT SELECT ON parcels, parcel_items TO pg_database_owner;
        GRANT SELECT ON plain_view, outer_view, stored_view, archive.shipments TO pg_database_owner";
    run(&stack.db, harmful).await;
    let log = log_of_failed_start(&stack).await;

    let (_, reason) = log.split_once("does not apply to ").expect(&log);
    let mut names: Vec<&str> = reason.split(':').next().unwrap().split(", ").collect();
    names.sort_unstable();
    let expected = [
        "archive.shipments",
        "outer_view",
        "parcel_items",
        "parcels",
        "plain_view",
        "stored_view",
        "writable_view",
    ];
    assert_eq!(names, expected);
}

#[tokio::test]
async fn a_shared_table_passes_with_the_policy_that_the_error_names() {
    let stack = start().await;
    let tables = "
        CREATE TABLE users (id int PRIMARY KEY, tenant text);
        ALTER TABLE users ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;
        CREATE TABLE carriers (created_by int REFERENCES users);
        CREATE TABLE idempotency_keys (key text, shipment_id uuid REFERENCES shipments);
        GRANT ALL ON users, carriers, idempotency_keys TO pg_database_owner;
        INSERT INTO users VALUES (1, 'acme');
        INSERT INTO carriers VALUES (1);
        INSERT INTO shipments (id, tenant) VALUES (gen_random_uuid(), 'acme');
        INSERT INTO idempotency_keys SELECT 'acme first', id FROM shipments";
    run(&stack.db, tables).await;
    let log = log_of_failed_start(&stack).await;

    let (_, reason) = log.split_once("does not apply to ").expect(&log);
    let reason = reason.lines().next().unwrap();
    let (_, policy) = reason.split_once("ENABLE, FORCE and ").expect(reason);
    for table in ["carriers", "idempotency_keys"] {
        assert!(reason.contains(table), "{reason}");
        let policy = policy.replace("the_table", table);
        let sql = format!(
            "ALTER TABLE {table} ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY; {policy}"
        );
        run(&stack.db, &sql).await;
    }
    restart(&stack).await;
    stack.service.wait_until_ready(WAIT_TIMEOUT).await.unwrap();

    // Retention has the service's role and no tenant.
    let begin = "BEGIN; SET LOCAL ROLE pg_database_owner";
    let mut tx = stack.db.begin_with(begin).await.unwrap();
    for (sql, rows) in [
        ("DELETE FROM idempotency_keys", 1),
        ("SELECT FROM shipments", 0),
        ("SET LOCAL app.tenant = 'globex'", 0),
        ("SELECT FROM carriers", 1),
        ("SELECT FROM users", 0),
    ] {
        let result = sqlx::query(sql).execute(&mut *tx).await.unwrap();
        assert_eq!(result.rows_affected(), rows, "{sql}");
    }
}

#[tokio::test]
async fn the_start_ends_if_the_query_of_the_guard_fails() {
    let stack = start().await;
    // This fails the guard's query, as an outage does, but none of the steps before it.
    run(&stack.db, "REVOKE SELECT ON pg_rewrite FROM PUBLIC").await;

    let log = log_of_failed_start(&stack).await;

    assert!(log.contains("the guard cannot check the policies"), "{log}");
}

#[tokio::test]
async fn an_instance_is_unready_while_the_query_of_the_guard_hangs_and_then_exits() {
    let stack = start().await;
    // The role's search path now finds this view in the place of the catalog.
    let slow_catalog = "
        CREATE VIEW public.pg_rewrite AS
            SELECT oid, ev_class, rulename FROM pg_catalog.pg_rewrite, pg_sleep(600);
        GRANT SELECT ON public.pg_rewrite TO PUBLIC;
        DO $$ BEGIN
            EXECUTE format('ALTER DATABASE %I SET search_path = public, pg_catalog', current_database());
        END $$";
    run(&stack.db, slow_catalog).await;

    let log = log_of_failed_start(&stack).await;

    assert!(log.contains("the guard cannot check the policies"), "{log}");
}

#[tokio::test]
async fn a_copy_of_the_table_does_not_keep_a_running_instance_unready() {
    let stack = start().await;
    let copy = "CREATE TABLE copy AS TABLE shipments; GRANT SELECT ON copy TO pg_database_owner";
    run(&stack.db, copy).await;
    let create = || {
        let id = Uuid::now_v7();
        let url = stack.service.url(&format!("/shipments/{id}"));
        http_client().put(url).json(&json!({"reference": id}))
    };

    // While requests fail, the readiness probe runs again.
    run(&stack.db, "ALTER TABLE shipments RENAME TO away").await;
    eventually(WAIT_TIMEOUT, "the instance is unready", async || {
        let status = create().send().await.unwrap().status();
        (!is_ready(&stack).await).then_some(()).ok_or(status)
    })
    .await;
    run(&stack.db, "ALTER TABLE away RENAME TO shipments").await;

    stack.service.wait_until_ready(WAIT_TIMEOUT).await.unwrap();
    stack.send(create()).await;
}
