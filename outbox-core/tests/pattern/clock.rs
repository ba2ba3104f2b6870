//! The clock of the database steps by hours. To the SQL it is the same if the stored times move instead.

use outbox_core::tools::DatabaseClock;
use uuid::Uuid;

use test_support::things::{Outbox, drain};

#[tokio::test]
async fn after_the_clock_is_set_back_no_event_waits_for_the_old_time() {
    let outbox = Outbox::new().await;
    let [leased, scheduled, new] = [(); 3].map(|()| Uuid::now_v7());
    for id in [leased, scheduled, new] {
        outbox.append(id, 1).await;
    }
    outbox.lease_to_a_frozen_relay(leased, 1, "30s").await;
    sqlx::query("UPDATE outbox_deliveries SET next_attempt_at = now() + interval '1 minute' WHERE aggregate_id = $1")
        .bind(scheduled)
        .execute(&outbox.db)
        .await
        .unwrap();
    let mut clock = DatabaseClock::new(outbox.db.clone());
    assert_eq!(clock.look().await.unwrap(), None);

    sqlx::query(
        "UPDATE outbox_deliveries SET created_at = created_at + interval '3 hours',
             next_attempt_at = next_attempt_at + interval '3 hours', lock_until = lock_until + interval '3 hours'",
    )
    .execute(&outbox.db)
    .await
    .unwrap();
    assert_eq!(drain(&outbox.relay()).await.published, 0);
    let step = clock.look().await.unwrap().expect("the clock has stepped");
    assert!((-10_801.0..-10_700.0).contains(&step), "{step}");
    assert_eq!(drain(&outbox.relay()).await.published, 3);
    assert_eq!(clock.look().await.unwrap(), None, "one step is told once");
}
