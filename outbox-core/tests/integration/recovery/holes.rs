//! Messages that are missing from the middle of a stream are reported, unless they were erased.

use async_nats::jetstream::stream::Stream;
use futures::{FutureExt, StreamExt};
use outbox_core::db::write_source;
use outbox_core::internal::StreamCheck;
use outbox_core::{AggregateId, Broker};
use outboxctl::admin::{self, DryRun, Operator};
use test_support::things::{TestOutbox, WAIT_TIMEOUT, drain};
use test_support::{Nats, await_rows, eventually};
use tokio::task::unconstrained;
use uuid::Uuid;

const INCIDENTS: &str = "
    SELECT kind, first_sequence, last_sequence, events, resolved_at IS NULL
    FROM data_loss_incidents ORDER BY incident_id";

struct Fixture {
    outbox: TestOutbox,
    stream: Stream,
    operator: Operator,
    broker: Broker,
}

impl Fixture {
    /// An outbox that has published ten events.
    async fn new() -> Self {
        Self::on(Nats::shared().await.unwrap()).await
    }

    async fn on(nats: &Nats) -> Self {
        let outbox = TestOutbox::on(nats).await;
        write_source(&outbox.db, &outbox.name).await.unwrap();
        let fixture = Self {
            stream: outbox.broker_stream().await,
            operator: Operator::new(outbox.db.clone(), "DATABASE_URL", "alice"),
            broker: outbox.stream().broker().clone(),
            outbox,
        };
        fixture.publish(10).await;
        fixture
    }

    /// Publishes this many events of a new aggregate, and returns the aggregate's key.
    async fn publish(&self, events: i64) -> Uuid {
        let key = Uuid::now_v7();
        self.outbox.insert(key, 1..=events, "ThingHappened").await;
        drain(&self.outbox.relay()).await;
        key
    }

    async fn delete(&self, sequences: &[u64]) {
        for sequence in sequences {
            self.stream.delete_message(*sequence).await.unwrap();
        }
    }

    /// Leaves this many deleted messages in the middle of the stream, none of which is an event.
    async fn purge_other_subject(&self, messages: u64) {
        let jetstream = &self.outbox.jetstream;
        let client = jetstream.client();
        let subject = format!("{}.Other", self.outbox.name.subject_prefix);
        for remaining in (0..messages).rev() {
            // Waiting for an ack now and then keeps the broker's queue from overflowing.
            if remaining % 2_000 == 0 {
                let sent = jetstream.publish(subject.clone(), "".into()).await;
                sent.unwrap().await.unwrap();
            } else {
                client.publish(subject.clone(), "".into()).await.unwrap();
            }
        }
        self.publish(1).await;
        self.stream.purge().filter(subject).await.unwrap();
        let state = self.stream.get_info().await.unwrap().state;
        assert_eq!(state.deleted_count, Some(messages));
    }

    /// Runs the check as a process does that has just started, and asserts all incidents.
    async fn assert_incidents(&self, expected: &[&str]) {
        self.outbox.relay().verify().await;
        await_rows(&self.outbox.db, INCIDENTS, expected).await;
    }

    async fn accept(&self) {
        let resolved = admin::resolve_incidents(&self.operator, "stream_purged", DryRun::No).await;
        assert_eq!(resolved.unwrap().incidents.len(), 1);
    }

    /// Returns the number of requeued events, once the relay has published them.
    async fn republish(&self) -> usize {
        let result = admin::republish(&self.operator, &[], &self.broker, DryRun::No).await;
        drain(&self.outbox.relay()).await;
        result.unwrap().events
    }
}

#[tokio::test]
async fn a_hole_is_reported_and_republish_fills_it() {
    let fixture = Fixture::new().await;
    fixture.delete(&[3, 4, 7]).await;
    fixture.assert_incidents(&["stream_purged,3,7,3,t"]).await;
    assert_eq!(fixture.outbox.count("published_at IS NULL").await, 0);

    assert_eq!(fixture.republish().await, 3);

    fixture.assert_incidents(&["stream_purged,3,7,3,f"]).await;
    let again =
        "SELECT aggregate_sequence FROM outbox_deliveries WHERE stream_sequence > 10 ORDER BY 1";
    await_rows(&fixture.outbox.db, again, &["3", "4", "7"]).await;
}

#[tokio::test]
async fn an_accepted_hole_stays_closed_and_hides_no_other_loss() {
    let fixture = Fixture::new().await;
    fixture.delete(&[7, 8]).await;
    fixture.assert_incidents(&["stream_purged,7,8,2,t"]).await;
    fixture.accept().await;
    let hole = "stream_purged,7,8,2,f";
    fixture.assert_incidents(&[hole]).await;
    assert_eq!(fixture.republish().await, 0);

    fixture.delete(&[5]).await;
    fixture
        .assert_incidents(&[hole, "stream_purged,5,5,1,t"])
        .await;
    assert_eq!(fixture.republish().await, 1);

    fixture.stream.purge().sequence(3).await.unwrap();
    let earlier = [hole, "stream_purged,5,5,1,f", "stream_purged,1,2,2,t"];
    fixture.assert_incidents(&earlier).await;
    assert_eq!(fixture.republish().await, 2);
}

#[tokio::test]
async fn an_erasure_opens_no_incident_while_it_runs_or_afterwards() {
    const ERASED: u64 = 500;
    let fixture = Fixture::new().await;
    let key = fixture.publish(ERASED as i64).await;
    fixture.publish(1).await;
    let aggregate = AggregateId::new("thing", key);
    let Fixture {
        operator, broker, ..
    } = &fixture;

    let mut checks_midway = 0;
    let check_all_the_time = async {
        loop {
            let state = fixture.stream.get_info().await.unwrap().state;
            fixture.outbox.relay().verify().await;
            if (1..ERASED).contains(&state.deleted_count.unwrap_or(0)) {
                checks_midway += 1;
            }
        }
    };
    let erased = tokio::select! {
        erased = admin::erase(operator, &[], broker, &aggregate, DryRun::No) => erased.unwrap(),
        never = check_all_the_time => never,
    };

    assert_eq!(erased.messages, ERASED as usize);
    assert!(checks_midway > 0);
    fixture.assert_incidents(&[]).await;
}

#[tokio::test]
#[ignore = "long drill"]
async fn a_long_list_of_erased_messages_is_fetched_rarely_and_hides_no_hole() {
    const ERASED: u64 = 100_000;
    let fixture = Fixture::new().await;
    let Fixture { outbox, stream, .. } = &fixture;
    // To the check, an erased message is a deleted message without a mark. A purge of one subject
    // makes 100,000 of those much faster than `erase`.
    fixture.purge_other_subject(ERASED).await;

    let client = outbox.jetstream.client();
    let info_requests = format!("$JS.API.STREAM.INFO.{}", outbox.name.name);
    let mut requests = client.subscribe(info_requests).await.unwrap();
    let mut new_fetches = async || {
        // The response comes on the same connection as the copies of all earlier requests.
        stream.get_info().await.unwrap();
        // Unconstrained, because Tokio would otherwise end the list after 128 copies.
        let copies = std::iter::from_fn(|| unconstrained(requests.next()).now_or_never().flatten());
        let is_fetch = |body: &[u8]| String::from_utf8_lossy(body).contains("deleted_details");
        copies.filter(|copy| is_fetch(&copy.payload)).count()
    };
    new_fetches().await;
    let relay = outbox.relay();
    for _ in 0..10 {
        relay.verify().await;
    }
    assert_eq!(new_fetches().await, 1, "the list has not changed");
    await_rows(&outbox.db, INCIDENTS, &[]).await;

    for sequence in 2..=6 {
        fixture.delete(&[sequence]).await;
        relay.verify().await;
    }
    eventually(2 * WAIT_TIMEOUT, "the hole is reported", async || {
        relay.verify().await;
        sqlx::query(INCIDENTS).fetch_one(&outbox.db).await
    })
    .await;
    assert_eq!(new_fetches().await, 1, "five changes share one fetch");
    await_rows(&outbox.db, INCIDENTS, &["stream_purged,2,6,5,t"]).await;
}

/// With this buffer, a list of 30,000 entries ends a connection, as nine million do by default.
const SMALL_BUFFER: &str = "max_payload: 64KB, max_pending: 64KB";

#[tokio::test]
#[ignore = "long drill"]
async fn a_list_above_the_limit_is_not_fetched_and_republish_still_fills_a_hole() {
    let nats = Nats::single(SMALL_BUFFER).await.unwrap();
    let fixture = Fixture::on(&nats).await;
    fixture.purge_other_subject(500_000).await;
    fixture.delete(&[3]).await;

    fixture.assert_incidents(&[]).await;

    assert_eq!(fixture.republish().await, 1);
    assert_eq!(fixture.broker.connections(), 1);
}

#[tokio::test]
#[ignore = "long drill"]
async fn a_fetch_that_has_cost_the_connection_is_not_repeated_at_once() {
    let nats = Nats::single(SMALL_BUFFER).await.unwrap();
    let fixture = Fixture::on(&nats).await;
    fixture.purge_other_subject(30_000).await;
    let outbox = &fixture.outbox;
    let check = StreamCheck::new(
        outbox.db.clone(),
        outbox.stream(),
        Some(outbox.relay().inner),
    );
    check.verify().await.unwrap_err();

    check.verify().await.unwrap();

    assert_eq!(fixture.broker.connections(), 2);
}
