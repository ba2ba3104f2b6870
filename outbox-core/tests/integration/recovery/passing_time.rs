//! Expiry and retention after a repair or a long stop raise no false incident.

use std::time::Duration;

use outbox_core::Outbox;
use outbox_core::config::RetentionConfig;
use outbox_core::internal::{Check, InboxCheck, Retention, read_database_epoch};
use outboxctl::admin;
use sqlx::PgPool;
use test_support::await_rows;
use test_support::things::{TestOutbox, drain, run};
use uuid::Uuid;

use super::restore::{begin_new_epoch, lose_everything, reconcile};
use crate::support::Inbox;

const INCIDENTS: &str = "SELECT kind FROM data_loss_incidents ORDER BY kind";

/// Removes every message, as the stream does when its `max_age` has passed.
async fn expire_messages(outbox: &TestOutbox) {
    let stream = outbox.jetstream.get_stream(&outbox.name.name).await;
    stream.unwrap().purge().await.unwrap();
}

async fn run_retention(db: &PgPool) {
    let mut config = RetentionConfig::default();
    (config.outbox, config.inbox) = (Duration::ZERO, Duration::ZERO);
    Retention::new(db.clone(), &config)
        .run_once()
        .await
        .unwrap();
}

#[tokio::test]
async fn a_backfilled_event_expires_and_is_removed_like_any_other() {
    let outbox = TestOutbox::new().await;
    // The event was published eight days before the backup was restored, so it expires next.
    test_support::rows::insert_events(
        &mut outbox.db.acquire().await.unwrap(),
        1,
        "8 days",
        "next_attempt_at",
        "now()",
    )
    .await;
    drain(&outbox.relay()).await;
    lose_everything(&outbox).await;
    reconcile(&outbox).await;
    let operator = admin::Operator::new(outbox.db.clone(), "test", "test");
    admin::resolve_incidents(&operator, "outbox_rolled_back", admin::DryRun::No)
        .await
        .unwrap();

    expire_messages(&outbox).await;
    for _ in ["before retention", "after retention"] {
        begin_new_epoch(&outbox).await;
        reconcile(&outbox).await;
        outbox.relay().verify().await;
        await_rows(&outbox.db, INCIDENTS, &["outbox_rolled_back"]).await;
        run_retention(&outbox.db).await;
    }
    assert_eq!(outbox.count("true").await, 0);
}

/// The service stopped before its checkpoint had reached its last event. If the database returns
/// first, retention runs before the reconciler can ask the broker.
#[tokio::test]
async fn a_long_stop_misses_nothing_whichever_server_returns_first() {
    for is_database_first in [true, false] {
        let outbox = TestOutbox::new().await;
        let inbox = Inbox::subscribed_to(&outbox).await;
        let running = inbox.run(|_| ()).await;
        await_rows(&inbox.db, "SELECT sequence FROM stream_checkpoints", &["0"]).await;
        outbox
            .append_payload(Uuid::now_v7(), 1, "apply".into())
            .await;
        drain(&outbox.relay()).await;
        inbox.await_effects(&["1"]).await;
        running.stop().await;
        run(
            &inbox.db,
            "DELETE FROM stream_checkpoints WHERE sequence > 0",
        )
        .await;
        expire_messages(&outbox).await;

        if is_database_first {
            run_retention(&inbox.db).await;
        }
        let broker = outbox.stream().broker().clone();
        let mut check = InboxCheck::new(Outbox::new(inbox.db.clone()), broker, inbox.consumer());
        let epoch = read_database_epoch(&inbox.db).await.unwrap();
        check.run_once(&epoch).await.unwrap();
        await_rows(&inbox.db, INCIDENTS, &[]).await;
        run_retention(&inbox.db).await;
        await_rows(&inbox.db, "SELECT count(*) FROM processed_events", &["0"]).await;
    }
}
