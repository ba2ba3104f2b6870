//! Aggregate batches: consecutive events of one aggregate in one transaction.

use std::ops::RangeInclusive;

use outbox_core::Outcome::{Applied, Dead, Duplicate, Parked};
use outbox_core::config::ConsumerConfig;
use outbox_core::consumer::Consumer;
use outbox_core::nats::WireMessage;
use outbox_core::{
    ExternalHandler, Handler, HandlerError, Handlers, Outbox, Received, Transaction,
};
use test_support::sql::query_value;
use test_support::things::send_bursts_until;
use uuid::Uuid;

use crate::support::{
    Inbox, Instruction, Recorder, Transactions, deliver, message, retry_until_applied,
};

/// The recorder without its external call.
struct Local;

impl Handler<Instruction> for Local {
    async fn handle(
        &self,
        tx: &mut Transaction,
        event: &Received<Instruction>,
    ) -> Result<(), HandlerError> {
        ExternalHandler::handle(&Recorder::default(), tx, event, &()).await
    }
}

fn local_consumer(inbox: &Inbox) -> Consumer {
    Consumer::new(
        Outbox::new(inbox.db.clone()),
        inbox.subscription.clone(),
        Handlers::new()
            .on(Local)
            .ignoring(&[])
            .with_shared_transactions(),
        ConsumerConfig::default(),
    )
    .unwrap()
}

fn messages(aggregate: Uuid, sequences: RangeInclusive<i64>) -> Vec<WireMessage> {
    sequences
        .map(|sequence| message(aggregate, sequence, "apply"))
        .collect()
}

async fn count(inbox: &Inbox, sql: &'static str) -> i64 {
    query_value(&inbox.db, sql).await
}

/// Counts the transactions in which the events of this aggregate have taken effect.
async fn transactions_of(inbox: &Inbox, aggregate: Uuid) -> i64 {
    let query = sqlx::query_scalar(
        "SELECT count(DISTINCT xmin::text) FROM effects WHERE aggregate_id = $1",
    );
    query.bind(aggregate).fetch_one(&inbox.db).await.unwrap()
}

#[tokio::test]
async fn consecutive_events_share_transactions_and_take_effect_once() {
    let inbox = Inbox::new().await;
    let consumer = local_consumer(&inbox);
    let id = Uuid::now_v7();
    let mut last = 0;
    send_bursts_until("events share a transaction", 60, async |sequences| {
        last = *sequences.end();
        let events = messages(id, sequences);
        deliver(&consumer, &events).await;
        retry_until_applied(&inbox, &consumer, id, &Vec::from_iter(1..=last)).await;
        assert_eq!(deliver(&consumer, &events).await, [Duplicate; 60]);
        transactions_of(&inbox, id).await < last
    })
    .await;
    assert_eq!(
        count(&inbox, "SELECT count(*) FROM processed_events").await,
        last
    );
    assert_eq!(
        deliver(&consumer, &[message(id, last - 30, "apply")]).await,
        [Dead]
    );
    assert_eq!(
        deliver(&consumer, &[message(id, last + 1, "apply")]).await,
        [Applied]
    );
}

#[tokio::test]
async fn events_with_an_external_call_get_a_transaction_each() {
    let inbox = Inbox::new().await.with(Transactions::Shared);
    let consumer = inbox.consumer();
    let id = Uuid::now_v7();
    deliver(&consumer, &messages(id, 1..=20)).await;
    retry_until_applied(&inbox, &consumer, id, &Vec::from_iter(1..=20)).await;
    assert_eq!(transactions_of(&inbox, id).await, 20);
}

#[tokio::test]
async fn a_bad_event_in_a_batch_holds_back_only_the_later_ones() {
    let inbox = Inbox::new().await;
    for instruction in [
        "fail_to_apply",
        "reject_when_applied",
        "panic",
        "ignore_failed_statement",
        "unknown",
    ] {
        let consumer = local_consumer(&inbox);
        let id = Uuid::now_v7();
        let mut events = messages(id, 1..=20);
        events[3] = message(id, 4, instruction);
        assert_eq!(
            deliver(&consumer, &events).await[4..],
            [Parked; 16],
            "{instruction}"
        );
        retry_until_applied(&inbox, &consumer, id, &[1, 2, 3]).await;
    }
}

#[tokio::test]
async fn parked_events_form_a_batch_up_to_the_next_gap() {
    let inbox = Inbox::new().await;
    let consumer = local_consumer(&inbox);
    send_bursts_until("parked events share a transaction", 40, async |_| {
        let id = Uuid::now_v7();
        for sequences in [2..=40, 42..=43, 1..=1] {
            deliver(&consumer, &messages(id, sequences)).await;
        }
        retry_until_applied(&inbox, &consumer, id, &Vec::from_iter(1..=40)).await;
        assert_eq!(inbox.parked(id).await.len(), 2);
        transactions_of(&inbox, id).await < 40
    })
    .await;
}

#[tokio::test]
async fn two_instances_with_the_same_run_apply_it_once() {
    let inbox = Inbox::with_real_lock_timeouts().await;
    let [one, other] = [local_consumer(&inbox), local_consumer(&inbox)];
    let id = Uuid::now_v7();
    let events = messages(id, 1..=60);
    // The loser may time out on the aggregate's lock, and the broker would then redeliver.
    let _ = tokio::join!(one.deliver(&events), other.deliver(&events));
    deliver(&one, &events).await;
    retry_until_applied(&inbox, &one, id, &Vec::from_iter(1..=60)).await;
}

#[tokio::test]
async fn events_behind_a_gap_are_parked_together() {
    let inbox = Inbox::new().await;
    assert_eq!(
        deliver(&inbox.consumer(), &messages(Uuid::now_v7(), 2..=41)).await,
        [Parked; 40]
    );
    assert_eq!(
        count(
            &inbox,
            "SELECT count(*) FROM parked_events WHERE reason = 'gap'"
        )
        .await,
        40
    );
    assert!(
        count(
            &inbox,
            "SELECT count(DISTINCT xmin::text) FROM parked_events"
        )
        .await
            < 40
    );
}
