//! A subscription that looks renamed does not start.

use outbox_core::{SetupError, Start, Subscription};
use serde_json::json;
use sqlx::PgPool;
use test_support::await_rows;
use test_support::things::{TestOutbox, ThingHappened, run};
use uuid::Uuid;

use super::releases::publish;
use crate::support::Inbox;

/// An inbox that has applied one event as `test-service`.
async fn inbox_in_use(outbox: &TestOutbox) -> Inbox {
    let inbox = Inbox::subscribed_to(outbox).await;
    publish(outbox, Uuid::now_v7(), 1, &ThingHappened(json!("apply"))).await;
    let running = inbox.run(|_| ()).await;
    inbox.await_effects(&["1"]).await;
    await_rows(
        &inbox.db,
        "SELECT count(*) > 0 FROM stream_checkpoints",
        &["t"],
    )
    .await;
    running.stop().await;
    inbox
}

async fn start(inbox: &Inbox, subscriptions: &[Subscription]) -> Result<(), SetupError> {
    let mut runtime = inbox.runtime(|_| ()).await;
    for subscription in subscriptions {
        runtime = runtime.with_consumer(subscription.clone(), inbox.handlers());
    }
    runtime.register().await
}

#[tokio::test]
async fn a_renamed_subscription_is_refused_whatever_its_start() {
    let outbox = TestOutbox::new().await;
    let inbox = inbox_in_use(&outbox).await;
    let renamed = || Subscription::new(outbox.name.clone(), "renamed");
    // First beside the old release, and then long after that has stopped.
    for _ in 0..2 {
        for subscription in [
            renamed(),
            renamed().starting_at(Start::Beginning),
            renamed().starting_at(Start::Now),
            renamed().projecting_to(&["effects"]),
            renamed().beside(&["an-older-name"]),
        ] {
            let error = start(&inbox, &[subscription]).await.unwrap_err();
            let line = r#"add .beside(&["test-service"])"#;
            assert!(error.to_string().contains(line), "{error}");
        }
        run(&inbox.db, "DELETE FROM inbox_subscriptions").await;
    }
}

#[tokio::test]
async fn a_renamed_projection_is_refused_although_a_policy_hides_its_rows() {
    let outbox = TestOutbox::new().await;
    let inbox = inbox_in_use(&outbox).await;
    let role = format!("reader_{}", Uuid::now_v7().simple());
    let hide = format!(
        "CREATE ROLE {role}; GRANT ALL ON ALL TABLES IN SCHEMA public TO {role};
         ALTER TABLE effects ENABLE ROW LEVEL SECURITY"
    );
    run(&inbox.db, &hide).await;
    let options = (*inbox.db.connect_options()).clone();
    let db = PgPool::connect_lazy_with(options.options([("role", role)]));
    let inbox = Inbox { db, ..inbox };
    await_rows(&inbox.db, "SELECT count(*) FROM effects", &["0"]).await;

    let renamed = Subscription::new(outbox.name.clone(), "renamed").projecting_to(&["effects"]);
    let error = start(&inbox, &[renamed]).await.unwrap_err();
    assert!(error.to_string().contains("add .beside("), "{error}");
}

#[tokio::test]
async fn a_second_subscription_a_new_projection_and_a_second_program_start() {
    let outbox = TestOutbox::new().await;
    let inbox = inbox_in_use(&outbox).await;
    let named = |name| Subscription::new(outbox.name.clone(), name);

    start(&inbox, &[named("test-service"), named("second")])
        .await
        .unwrap();
    let program = named("program").beside(&["test-service", "second"]);
    start(&inbox, &[program]).await.unwrap();
    run(&inbox.db, r#"CREATE TABLE "Totals" (total int)"#).await;
    let projection = named("totals").projecting_to(&[r#"public."Totals""#]);
    start(&inbox, &[projection]).await.unwrap();
    let elsewhere = Subscription::unordered("CRM", ">", "crm");
    start(&inbox, &[elsewhere]).await.unwrap();

    // A name that has run before needs no list.
    for name in ["test-service", "program"] {
        start(&inbox, &[named(name)]).await.unwrap();
    }
}
