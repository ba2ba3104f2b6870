//! CloudEvents to and from other programs.

use std::collections::BTreeMap;

use async_nats::jetstream::stream;
use outbox_core::consumer::Consumer;
use outbox_core::{
    DomainEvent, Handler, HandlerError, Handlers, Received, Runtime, Subscription, Transaction,
};
use serde_json::{Value, json};
use test_support::sql::run_with;
use test_support::things::{TestOutbox, context, drain, run};
use test_support::{Nats, await_rows, python_packages};

use crate::support::{Running, deliver};

#[derive(serde::Serialize, serde::Deserialize)]
struct CustomerCreated {
    name: String,
}

impl DomainEvent for CustomerCreated {
    const AGGREGATE: &'static str = "customer";
    const TYPE: &'static str = "com.example.customer.created";
}

struct Store;

impl Handler<CustomerCreated> for Store {
    async fn handle(
        &self,
        tx: &mut Transaction,
        Received { envelope, data, .. }: &Received<CustomerCreated>,
    ) -> Result<(), HandlerError> {
        let tenant = envelope
            .context
            .extensions
            .get("tenantid")
            .unwrap_or(&envelope.attributes["id"]);
        let row = format!(
            "{}|{tenant}|{}|{}",
            envelope.source, envelope.aggregate.key, data.name
        );
        sqlx::query("INSERT INTO customers VALUES ($1)")
            .bind(row)
            .execute(&mut **tx)
            .await?;
        Ok(())
    }
}

const APPEND: &str = r#"SELECT outbox_append('customer', 'käse', 1, 'com.example.customer.created', '{"name": "Ada"}', $1)"#;

async fn with_one_event(nats: &Nats) -> TestOutbox {
    let outbox = TestOutbox::on(nats).await;
    run(&outbox.db, "CREATE TABLE customers (row text)").await;
    run_with(&outbox.db, APPEND, json!({"tenantid": "acme", "rank": 7})).await;
    drain(&outbox.relay()).await;
    outbox
}

struct Welcome;

impl Handler<CustomerCreated> for Welcome {
    async fn handle(
        &self,
        tx: &mut Transaction,
        event: &Received<CustomerCreated>,
    ) -> Result<(), HandlerError> {
        let schema = &event.envelope.attributes["dataschema"];
        tx.append(
            "welcome",
            1,
            &test_support::things::ThingHappened(json!(schema)),
        )?;
        Ok(())
    }
}

#[tokio::test]
async fn the_events_of_a_handler_inherit_extensions_but_no_dataschema() {
    let outbox = TestOutbox::new().await;
    let headers = json!({"tenantid": "acme", "dataschema": "urn:customer"});
    run_with(&outbox.db, APPEND, headers).await;
    drain(&outbox.relay()).await;
    let consumer = Consumer::new(
        outbox_core::Outbox::new(outbox.db.clone()),
        Subscription::new(outbox.name.clone(), "reader"),
        Handlers::new().on(Welcome).ignoring(&[]),
        Default::default(),
    );

    deliver(&consumer.unwrap(), &outbox.messages().await).await;

    let appended = "SELECT payload #>> '{}', headers ->> 'tenantid', headers ? 'dataschema'
                    FROM outbox_events WHERE aggregate_id = 'welcome'";
    await_rows(&outbox.db, appended, &["urn:customer,acme,f"]).await;
}

#[tokio::test]
async fn an_extension_reaches_the_handler_or_is_refused_at_append() {
    let outbox = with_one_event(Nats::shared().await.unwrap()).await;
    let handle = outbox_core::Outbox::new(outbox.db.clone());
    let consumer = Consumer::new(
        handle.clone(),
        Subscription::new(outbox.name.clone(), "reader"),
        Handlers::new().on(Store).ignoring(&[]),
        Default::default(),
    );
    deliver(&consumer.unwrap(), &outbox.messages().await).await;
    await_rows(&outbox.db, "TABLE customers", &["/things|acme|käse|Ada"]).await;

    for (name, value) in [
        ("tenant_id", "acme"),
        ("source", "/other"),
        ("note", &"x".repeat(1001)),
    ] {
        let from_sql = sqlx::query(APPEND)
            .bind(json!({name: value}))
            .execute(&outbox.db)
            .await
            .unwrap_err();
        let mut tx = handle
            .begin(&context().with_extension(name, value))
            .await
            .unwrap();
        let from_rust = tx
            .append(
                "key",
                1,
                &CustomerCreated {
                    name: String::new(),
                },
            )
            .unwrap_err();
        assert!(
            from_sql.to_string().contains("extension") && from_rust.to_string().contains(name),
            "{name}"
        );
    }
}

#[tokio::test]
#[ignore = "needs the CloudEvents SDK for Python"]
async fn the_official_sdk_reads_our_events_and_each_of_its_events_takes_effect_once() {
    let nats = Nats::start().await.unwrap();
    let outbox = with_one_event(&nats).await;
    let ours = &outbox.messages().await[0];
    let sdk = tokio::process::Command::new("python3")
        .env("PYTHONPATH", python_packages().await.unwrap())
        .args([
            "-c",
            include_str!("cloudevents_sdk.py"),
            &json!(ours.headers).to_string(),
            str::from_utf8(&ours.payload).unwrap(),
        ])
        .output()
        .await
        .unwrap();
    assert!(sdk.status.success(), "{sdk:?}");
    type Message = (BTreeMap<String, String>, String);
    let (read, messages): (Value, Vec<Message>) = serde_json::from_slice(&sdk.stdout).unwrap();
    assert_eq!(
        read,
        json!([CustomerCreated::TYPE, "käse", "acme", {"name": "Ada"}])
    );

    let jetstream = &outbox.jetstream;
    jetstream
        .create_stream(stream::Config {
            name: "CRM".into(),
            subjects: vec!["crm.>".into()],
            ..Default::default()
        })
        .await
        .unwrap();
    let without_headers = (BTreeMap::new(), messages[1].1.replace("/crm", "/plain"));
    for (headers, body) in messages.into_iter().chain([without_headers]) {
        let headers = headers
            .iter()
            .map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap()))
            .collect();
        jetstream
            .publish_with_headers("crm.customer.created", headers, body.into())
            .await
            .unwrap()
            .await
            .unwrap();
    }
    jetstream
        .publish("crm.log", "not an event".into())
        .await
        .unwrap()
        .await
        .unwrap();
    let runtime = Runtime::new(
        outbox_core::Outbox::new(outbox.db.clone()),
        outbox.stream().broker().clone(),
        Default::default(),
    );
    let running = Running::start(runtime.with_consumer(
        Subscription::unordered("CRM", "crm.customer.>", "reader"),
        Handlers::new().on(Store).ignoring(&[]),
    ));
    await_rows(
        &outbox.db,
        "SELECT max(sequence) FROM stream_checkpoints",
        &["6"],
    )
    .await;
    let expected = ["binary", "crm", "plain", "structured"]
        .map(|source| format!("/{source}|evt-1|cust-42|Zoë"));
    await_rows(
        &outbox.db,
        "TABLE customers UNION ALL SELECT reason FROM dead_letters ORDER BY 1",
        &expected.each_ref().map(|row| &**row),
    )
    .await;
    running.stop().await;
}
