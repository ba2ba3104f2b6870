//! Fixtures that several groups of tests share.

mod inbox;
mod lock_timeouts;
mod messages;
mod recorder;
mod transactions;

use test_support::eventually;
use test_support::things::{TestOutbox, WAIT_TIMEOUT};

pub use self::inbox::{Inbox, Running, deliver, quick, retry_until_applied, retry_until_dead};
pub use self::lock_timeouts::lengthen_lock_timeouts;
pub use self::messages::{message, message_with, with_header};
pub use self::recorder::{Instruction, Recorder, SHORT_ACK_WAIT};
pub use self::transactions::Transactions;
pub(crate) use self::transactions::test_with_both_choices;

/// Waits until `expected` deliveries match `condition`.
pub async fn await_count(outbox: &TestOutbox, condition: &str, expected: i64) {
    let sql = format!("SELECT count(*) FROM outbox_deliveries WHERE {condition}");
    test_support::await_count(&outbox.db, &sql, expected).await;
}

/// Waits until a statement in the outbox's database waits for a lock. `what` names it in a failure.
pub async fn await_blocked(outbox: &TestOutbox, what: &str) {
    let blocked = "SELECT FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'";
    eventually(WAIT_TIMEOUT, what, async || {
        sqlx::query(blocked).fetch_one(&outbox.db).await
    })
    .await;
}
