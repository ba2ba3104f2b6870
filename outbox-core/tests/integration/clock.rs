//! The clock of the database steps by hours. To the SQL it is the same if the stored times move
//! instead.

use test_support::sql::{run, run_with};
use test_support::things::{TestOutbox, drain};
use uuid::Uuid;

#[tokio::test]
async fn after_the_clock_is_set_back_no_event_waits_for_the_old_time() {
    let outbox = TestOutbox::new().await;
    let [leased, scheduled, new] = [(); 3].map(|()| Uuid::now_v7());
    for id in [leased, scheduled, new] {
        outbox.append(id, 1).await;
    }
    outbox.lease_to_a_frozen_relay(leased, 1, "30s").await;
    run_with(&outbox.db, "UPDATE outbox_deliveries SET next_attempt_at = now() + interval '1 minute' WHERE aggregate_id = $1::text", scheduled).await;
    run(&outbox.db, "UPDATE outbox_deliveries SET created_at = created_at + interval '3 hours', scheduled_at = scheduled_at + interval '3 hours',
             next_attempt_at = next_attempt_at + interval '3 hours', lock_until = lock_until + interval '3 hours'").await;
    assert_eq!(drain(&outbox.relay()).await.published, 3);
}
