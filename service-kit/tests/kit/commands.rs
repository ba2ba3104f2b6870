//! The commands `migrate` and `health`, which every service has.

use test_support::processes::{await_listening, run_to_end, text};
use test_support::requests::try_send;
use test_support::things::WAIT_TIMEOUT;
use test_support::{Nats, Service, TEMPLATE, eventually, free_port, http_client, new_database};

use crate::start_template;

#[tokio::test]
async fn migrations_may_be_left_to_another_role() {
    let database = new_database("migrated").await.unwrap();
    let broker = format!("nats://127.0.0.1:{}", free_port());
    let settings = [
        ("DATABASE_URL", database.as_str()),
        ("NATS_URL", &broker),
        ("MIGRATE", "off"),
    ];
    // Started too early, it waits for its tables.
    let service = Service::start(TEMPLATE, &settings).await.unwrap();
    let http = http_client();
    let ready = service.admin_url("/health/status");
    eventually(
        WAIT_TIMEOUT,
        "it says why it has not started",
        async || match try_send(http.get(&ready)).await {
            Ok(ready) if ready.body.contains("has not run") && ready.body.contains("start") => {
                Ok(())
            }
            other => Err(other),
        },
    )
    .await;
    for _ in 0..2 {
        let output = run_to_end(TEMPLATE, &["migrate"], &settings).await;
        assert_eq!(output.status.code(), Some(0), "{}", text(&output.stderr));
    }
    await_listening(&service).await;
}

#[tokio::test]
async fn the_health_command_says_whether_its_service_is_ready() {
    let nats = Nats::start().await.unwrap();
    let service = start_template(&nats, &[]).await;
    service.wait_until_ready(WAIT_TIMEOUT).await.unwrap();
    let admin = service.admin_url("");
    let admin = admin.strip_prefix("http://").unwrap();
    let settings = [("ADMIN_ADDR", admin), ("DATABASE_POOL", "many")];
    let health = async || run_to_end(TEMPLATE, &["health"], &settings).await;
    // One check fails if the database takes two seconds to respond.
    eventually(WAIT_TIMEOUT, "the command succeeds", async || {
        let output = health().await;
        output.status.success().ok_or(output)
    })
    .await;
    service.kill().await.unwrap();
    let output = health().await;
    assert_eq!(
        (output.status.code(), text(&output.stderr).lines().count()),
        (Some(1), 1)
    );
}
