//! Guarantee 4: the events of one aggregate take effect in order.

use async_nats::jetstream::consumer::PullConsumer;
use futures::future::join_all;
use outbox_core::Outcome::{Applied, Parked};
use outbox_core::nats::{MESSAGE_ID, WireMessage};
use outbox_core::{DomainEvent, ExternalHandler, HandlerError, Handlers, Received, Transaction};
use serde_json::json;
use test_support::sql::run;
use test_support::things::{TestOutbox, WAIT_TIMEOUT, drain};
use test_support::{await_count, eventually};
use uuid::Uuid;

use crate::support::{
    Inbox, Instruction, Recorder, Running, Transactions, deliver, message, retry_until_applied,
    test_with_both_choices, with_header,
};

test_with_both_choices!(events_that_come_out_of_order_take_effect_in_order);
async fn events_that_come_out_of_order_take_effect_in_order(transactions: Transactions) {
    let inbox = Inbox::new().await.with(transactions);
    let consumer = inbox.consumer();
    let id = Uuid::now_v7();
    let events: Vec<WireMessage> = (1..=5)
        .map(|sequence| message(id, sequence, "apply"))
        .collect();
    assert_eq!(deliver(&consumer, &events[3..]).await, [Parked, Parked]);
    assert_eq!(deliver(&consumer, &events[1..2]).await, [Parked]);
    assert_eq!(deliver(&consumer, &events[..1]).await, [Applied]);
    // The first closes the gap before the second at once; the third is still missing.
    retry_until_applied(&inbox, &consumer, id, &[1, 2]).await;
    assert_eq!(deliver(&consumer, &events[2..3]).await, [Applied]);
    retry_until_applied(&inbox, &consumer, id, &[1, 2, 3, 4, 5]).await;
    assert_eq!(inbox.parked(id).await, []);
}

test_with_both_choices!(an_ignored_type_takes_its_place_in_the_order_and_has_no_effect);
async fn an_ignored_type_takes_its_place_in_the_order_and_has_no_effect(
    transactions: Transactions,
) {
    let inbox = Inbox::new().await.with(transactions);
    let id = Uuid::now_v7();
    let ignored = with_header(message(id, 2, "apply"), "ce-type", Some("Ignored"));
    let batch = [message(id, 1, "apply"), ignored, message(id, 3, "apply")];
    assert_eq!(
        deliver(&inbox.consumer(), &batch).await,
        [Applied, Applied, Applied]
    );
    assert_eq!(inbox.effects(id).await, [1, 3]);
}

/// Publishes the events of many aggregates, and runs instances until all took effect.
async fn consume_with_three_instances(transactions: Transactions, shuffled_and_doubled: bool) {
    const LENGTH: i64 = 12;
    let outbox = TestOutbox::new().await;
    let inbox = Inbox::subscribed_to(&outbox).await.with(transactions);
    let aggregates: Vec<Uuid> = (0..50).map(|_| Uuid::now_v7()).collect();
    if shuffled_and_doubled {
        let mut messages: Vec<WireMessage> = Vec::new();
        for id in &aggregates {
            messages.extend((1..=LENGTH).map(|sequence| message(*id, sequence, "apply")));
        }
        messages.extend(messages.clone());
        fastrand::shuffle(&mut messages);
        for message in messages {
            let mut headers = async_nats::HeaderMap::new();
            for (name, value) in message
                .headers
                .iter()
                .filter(|(name, _)| *name != MESSAGE_ID)
            {
                headers.insert(name.as_str(), value.as_str());
            }
            let subject = format!("{}.ThingHappened", outbox.name.subject_prefix);
            outbox
                .jetstream
                .publish_with_headers(subject, headers, message.payload)
                .await
                .unwrap()
                .await
                .unwrap();
        }
    } else {
        for sequence in 1..=LENGTH {
            join_all(
                aggregates
                    .iter()
                    .map(|id| outbox.append_payload(*id, sequence, json!("apply"))),
            )
            .await;
        }
        drain(&outbox.relay()).await;
    }

    let instances = join_all((0..3).map(|_| inbox.run(|config| config.prefetch = 16))).await;
    let total = LENGTH * aggregates.len() as i64;
    await_count(&inbox.db, "SELECT count(*) FROM effects", total).await;
    let mut durable: PullConsumer = outbox
        .jetstream
        .get_consumer_from_stream("test-service", &*outbox.name.name)
        .await
        .unwrap();
    eventually(WAIT_TIMEOUT, "all is acknowledged", async || {
        let info = durable.info().await.unwrap();
        (info.num_pending + info.num_ack_pending as u64 == 0).ok_or(info.num_ack_pending)
    })
    .await;
    join_all(instances.into_iter().map(Running::stop)).await;

    for id in aggregates {
        assert_eq!(inbox.effects(id).await, (1..=LENGTH).collect::<Vec<_>>());
        assert_eq!(inbox.parked(id).await, []);
    }
    assert_eq!(inbox.dead_letters().await, []);
}

test_with_both_choices!(three_instances_apply_every_event_once_and_in_order);
async fn three_instances_apply_every_event_once_and_in_order(transactions: Transactions) {
    consume_with_three_instances(transactions, false).await;
}

test_with_both_choices!(three_instances_reorder_and_deduplicate_a_shuffled_stream);
async fn three_instances_reorder_and_deduplicate_a_shuffled_stream(transactions: Transactions) {
    consume_with_three_instances(transactions, true).await;
}

test_with_both_choices!(an_event_whose_predecessor_is_lost_meanwhile_waits_for_it);
/// The inbox is restored between the call and the commit.
async fn an_event_whose_predecessor_is_lost_meanwhile_waits_for_it(transactions: Transactions) {
    let inbox = Inbox::new().await.with(transactions);
    let consumer = inbox.consumer();
    let id = Uuid::now_v7();
    let first = message(id, 1, "apply");
    let second = message(id, 2, "call_until_released");
    deliver(&consumer, std::slice::from_ref(&first)).await;
    let restore = async {
        inbox.await_calls(2).await;
        for table in ["effects", "processed_events", "inbox_sequences"] {
            run(&inbox.db, &format!("DELETE FROM {table}")).await;
        }
        inbox.handler.released.notify_one();
    };
    let (delivered, ()) = tokio::join!(consumer.deliver(std::slice::from_ref(&second)), restore);
    assert_eq!(
        (delivered.unwrap(), inbox.effects(id).await),
        (vec![Parked], vec![])
    );
    assert_eq!(deliver(&consumer, &[first]).await, [Applied]);
    // Releases the repeated call in advance.
    inbox.handler.released.notify_one();
    retry_until_applied(&inbox, &consumer, id, &[1, 2]).await;
}

#[derive(serde::Serialize, serde::Deserialize)]
struct Updated<const IS_STOCK: bool>;

impl<const IS_STOCK: bool> DomainEvent for Updated<IS_STOCK> {
    const AGGREGATE: &'static str = if IS_STOCK { "stock" } else { "product" };
    const TYPE: &'static str = "Updated";
}

impl<const IS_STOCK: bool> outbox_core::Handler<Updated<IS_STOCK>> for Recorder {
    async fn handle(
        &self,
        tx: &mut Transaction,
        event: &Received<Updated<IS_STOCK>>,
    ) -> Result<(), HandlerError> {
        let event = Received::new(event.envelope.clone(), Instruction::Apply);
        ExternalHandler::handle(self, tx, &event, &()).await
    }
}

#[tokio::test]
async fn a_handler_gets_no_event_of_another_aggregate_type() {
    let inbox = Inbox::new().await;
    let message = with_header(
        message(Uuid::now_v7(), 1, "apply"),
        "ce-aggregatetype",
        Some("quote"),
    );
    deliver(&inbox.consumer(), &[message]).await;
    assert_eq!(
        inbox.dead_letters().await,
        [(
            "ThingHappened has no handler for the aggregate type quote".into(),
            1
        )]
    );
}

#[tokio::test]
async fn aggregates_of_two_types_may_share_a_key() {
    let inbox = Inbox::new().await;
    let key = Uuid::now_v7();
    let handlers = Handlers::new()
        .on::<Updated<false>>(Recorder::default())
        .on::<Updated<true>>(Recorder::default())
        .ignoring(&[]);
    let consumer = outbox_core::testing::TestInbox::new(inbox.db.clone(), handlers)
        .await
        .unwrap();
    assert_eq!(
        consumer.deliver(key, 1, &Updated::<false>).await.unwrap(),
        Applied
    );
    assert_eq!(
        consumer.deliver(key, 2, &Updated::<false>).await.unwrap(),
        Applied
    );
    assert_eq!(
        consumer.deliver(key, 1, &Updated::<true>).await.unwrap(),
        Applied
    );
    assert_eq!(inbox.effects(key).await, [1, 2, 1]);
}
