//! Any message that the broker takes becomes a dead letter at worst, and delays no other message.

use std::time::Duration;

use outbox_core::nats::WireMessage;
use test_support::malformed::{self, RawMessage};
use test_support::things::{TestOutbox, WAIT_TIMEOUT};
use test_support::{Nats, await_eq, eventually};
use tokio::runtime::Runtime;
use uuid::Uuid;

use crate::support::{Inbox, Running, message};

async fn running(nats: &Nats) -> (TestOutbox, Inbox, Running) {
    let outbox = TestOutbox::on(nats).await;
    let inbox = Inbox::subscribed_to(&outbox).await;
    let running = inbox.run(|_| ()).await;
    (outbox, inbox, running)
}

async fn await_all_acked(outbox: &TestOutbox) {
    eventually(
        WAIT_TIMEOUT,
        "every message is acknowledged",
        async || match outbox
            .broker_stream()
            .await
            .consumer_info("test-service")
            .await
        {
            Ok(info) if info.num_pending == 0 && info.num_ack_pending == 0 => Ok(()),
            other => Err(other),
        },
    )
    .await;
}

/// The NATS client disconnects on such a message.
#[tokio::test]
async fn a_message_the_client_cannot_read_is_a_dead_letter() {
    let nats = Nats::shared().await.unwrap();
    let (outbox, inbox, running) = running(nats).await;
    let id = Uuid::now_v7();
    let valid = WireMessage {
        subject: format!("{}.ThingHappened", outbox.name.subject_prefix),
        ..message(id, 1, "apply")
    };
    let valid = RawMessage::from(&valid);
    let odd = [
        RawMessage {
            headers: b"NATS/1.0\r\nce-id: \xff\r\n\r\n".into(),
            ..valid.clone()
        },
        RawMessage {
            headers: b"NATS/1.0\r\nce-id: a\rb\r\n\r\n".into(),
            ..valid.clone()
        },
        RawMessage {
            headers: b"NATS/1.0 503\r\n\r\n".into(),
            ..valid.clone()
        },
        RawMessage {
            subject: [valid.subject.as_slice(), b"\xff"].concat(),
            headers: b"NATS/1.0\r\n\r\n".into(),
            ..valid.clone()
        },
        valid,
    ];
    malformed::publish(nats, &odd).await;
    let found = async || (inbox.dead_letters().await.len(), inbox.effects(id).await);
    await_eq("four are dead, and one took effect", (4, vec![1]), found).await;
    await_all_acked(&outbox).await;
    running.stop().await;
}

/// arbtest generates raw bytes. It prints the seed of a failure, which `.seed(…)` reproduces.
#[test]
#[ignore = "long drill"]
fn any_message_is_acknowledged_and_delays_no_other() {
    const MALFORMED_MESSAGES: usize = 100;
    let runtime = Runtime::new().unwrap();
    let nats = runtime.block_on(Nats::shared()).unwrap();
    let (outbox, inbox, running) = runtime.block_on(running(nats));
    let subject = format!("{}.ThingHappened", outbox.name.subject_prefix);
    let valid = |id| WireMessage {
        subject: subject.clone(),
        ..message(id, 1, "apply")
    };
    let test = arbtest::arbtest(|u| {
        let others: Vec<Uuid> = (0..MALFORMED_MESSAGES / 10)
            .map(|_| Uuid::now_v7())
            .collect();
        let mut messages = Vec::new();
        for other in &others {
            for _ in 0..10 {
                messages.push(RawMessage::any(u, &valid(Uuid::now_v7()))?);
            }
            messages.push(RawMessage::from(&valid(*other)));
        }
        runtime.block_on(async {
            malformed::publish(nats, &messages).await;
            eventually(WAIT_TIMEOUT, "all others took effect", async || {
                let query = sqlx::query_scalar(
                    "SELECT count(*) FROM effects WHERE aggregate_id = ANY ($1)",
                );
                let count: i64 = query.bind(&others).fetch_one(&inbox.db).await.unwrap();
                (count == others.len() as i64).ok_or(count)
            })
            .await;
            await_all_acked(&outbox).await;
        });
        Ok(())
    });
    test.size_min(32_000)
        .size_max(64_000)
        .budget(Duration::from_secs(12))
        .run();
    runtime.block_on(running.stop());
}
