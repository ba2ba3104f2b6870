//! Inboxes with many events, for the tests of bulk repairs.

use sqlx::PgPool;
use test_support::outboxctl::Ctl;
use test_support::things::{TestOutbox, run};

/// A service with the subscription `ledger`, which handles `OrderCreated`.
pub async fn ledger() -> (TestOutbox, Ctl) {
    let outbox = TestOutbox::new().await;
    let ctl = Ctl::of(&outbox).await;
    let subscribe = "INSERT INTO inbox_subscriptions (consumer, stream, handlers)
                     SELECT 'ledger', stream, '{OrderCreated v1}' FROM outbox_source";
    run(&outbox.db, subscribe).await;
    (outbox, ctl)
}

/// A query for well-formed events. `rows` must have the columns `key` and `sequence`.
fn events(rows: &str) -> String {
    format!(
        "SELECT 'ledger', id, source, 'thing', key, sequence, 'OrderCreated', 'things',
                jsonb_build_object('ce-specversion', '1.0', 'ce-id', id, 'ce-source', source, 'ce-type', 'OrderCreated',
                                   'ce-aggregatetype', 'thing', 'ce-subject', key, 'ce-sequence', sequence::text,
                                   'ce-dataschemaversion', '1'),
                convert_to('\"secret of ' || key || '\"', 'UTF8')
         FROM (SELECT gen_random_uuid() AS id, * FROM ({rows}) listed) event, outbox_source"
    )
}

const COLUMNS: &str = "consumer, event_id, source, aggregate_type, aggregate_id, aggregate_sequence, event_type, subject, headers, payload";

/// Makes a dead letter of event 1 of the aggregates `first` to `last`, whose keys are like `0042`.
pub async fn insert_dead_letters(db: &PgPool, first: u32, last: u32) {
    let events = events(&format!(
        "SELECT lpad(n::text, 4, '0') AS key, 1 AS sequence FROM generate_series({first}, {last}) n"
    ));
    let insert = format!(
        "INSERT INTO dead_letters ({COLUMNS}, dead_letter_id, reason)
         SELECT *, gen_random_uuid(), 'the ledger is down' FROM ({events}) event"
    );
    run(db, &insert).await;
}

/// Parks the events `first` to `last` of the aggregate `key`, behind a gap.
pub async fn insert_parked(db: &PgPool, key: &str, first: u32, last: u32) {
    let events = events(&format!(
        "SELECT '{key}'::text AS key, n AS sequence FROM generate_series({first}, {last}) n"
    ));
    let insert = format!(
        "INSERT INTO parked_events ({COLUMNS}, reason) SELECT *, 'gap' FROM ({events}) event"
    );
    run(db, &insert).await;
}
