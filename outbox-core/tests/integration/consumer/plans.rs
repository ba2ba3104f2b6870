//! The inbox's cached query plans must stay good while its tables grow.

use sqlx::{Executor, raw_sql};
use test_support::sql::query_value;

use crate::support::Inbox;

/// The two functions that every event passes through.
const ONE_EVENT: &str = "
    SELECT FROM inbox_load('billing', ARRAY[gen_random_uuid()], '{/shop}', '{order}', '{42}', '{1}', '{Placed v1}');
    SELECT inbox_unpark('billing', ARRAY[gen_random_uuid()], '{/shop}', '{order}', '{42}', '{1}')";

const PARK_OTHER_EVENTS: &str = "
    INSERT INTO parked_events (consumer, event_id, source, aggregate_type, aggregate_id, aggregate_sequence,
                               event_type, subject, headers, payload, reason)
    SELECT 'billing', gen_random_uuid(), '/shop', 'order', 'other-' || n, 2, 'Paid', 'shop.Paid', '{}', '', 'gap'
    FROM generate_series(1, 1000) AS n";

const ROWS_READ: &str = "
    SELECT seq_tup_read + idx_tup_fetch FROM pg_stat_xact_user_tables
    WHERE relid = 'parked_events'::regclass";

#[tokio::test]
async fn an_event_reads_no_other_parked_events_with_a_plan_for_the_empty_table() {
    let inbox = Inbox::new().await;
    // One transaction keeps one connection with its plans, and hides the new rows from autovacuum.
    let mut tx = inbox.db.begin().await.unwrap();
    tx.execute(raw_sql(ONE_EVENT)).await.unwrap();
    tx.execute(PARK_OTHER_EVENTS).await.unwrap();

    tx.execute(raw_sql(ONE_EVENT)).await.unwrap();

    let rows_read: i64 = query_value(&mut *tx, ROWS_READ).await;
    assert_eq!(rows_read, 0);
}
