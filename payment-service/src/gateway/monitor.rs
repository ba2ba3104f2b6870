//! Every five seconds, the monitor looks for money that needs an operator, and updates the gauge
//! behind the alert ChargesNotRefunded.
//!
//! The monitor never calls the gateway, so the alert stays up to date while the gateway is down.

use std::time::Duration;

use outbox_core::{AggregateId, DomainEvent, Progress, with_db_timeout};
use service_kit::AppState;
use sqlx::PgPool;
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use crate::events::{PaymentCaptured, PaymentDeclined};
use crate::metrics::UNREFUNDED_CHARGES;
use crate::orders::{self, OrderCreated};

const INTERVAL: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

pub async fn run(AppState { db, health, .. }: AppState, shutdown: CancellationToken) {
    crate::metrics::describe();
    // The alert PaymentsDeclined compares how much these two counters have increased. Both must
    // therefore exist from the start: if a counter first appeared with the value 50, Prometheus
    // would see no increase, and would miss those 50 events.
    for event_type in [PaymentCaptured::TYPE, PaymentDeclined::TYPE] {
        metrics::counter!("outbox_appended_total", "event_type" => event_type).increment(0);
    }
    let work = async {
        loop {
            let result = with_db_timeout(run_once(&db)).await;
            health.report("payment monitor", &result);
            tokio::time::sleep(result.map_or(RETRY_INTERVAL, |()| INTERVAL)).await;
        }
    };
    shutdown.run_until_cancelled(work).await;
}

async fn run_once(db: &PgPool) -> Result<(), outbox_core::Error> {
    // An error here is returned only at the end, because the gauge must stay up to date even while
    // the marking fails.
    let marked = mark_dead_letters(db).await;
    let problems = sqlx::query_scalar!(r#"SELECT count(*) AS "count!" FROM outboxctl_problems()"#);
    metrics::gauge!(UNREFUNDED_CHARGES).set(problems.fetch_one(db).await? as f64);
    marked
}

/// Marks each charge intent whose event will not commit without an operator, which raises the
/// alert. Suppose that the gateway has charged order 42, but a bug makes `handle` fail until the
/// event is a *dead letter*. The customer has then paid, and only the intent says so.
///
/// The service does not refund such a charge, because a retry of the event can still pay the
/// order. Nothing removes the mark, so the alert lasts until the payment replaces the intent, or
/// until an operator writes the intent off.
async fn mark_dead_letters(db: &PgPool) -> Result<(), outbox_core::Error> {
    // Nearly every intent is replaced by its payment within a second. The query leaves such
    // young intents out, so it usually finds nothing.
    let events = sqlx::query!(
        r#"
        SELECT payment_id, aggregate_id, aggregate_sequence FROM charge_intents
        WHERE closed_at IS NULL AND NOT is_dead_letter AND requested_at < now() - interval '1 second'
        "#,
    )
    .map(|intent| {
        let order = AggregateId::new(OrderCreated::AGGREGATE, intent.aggregate_id);
        (intent.payment_id, order, intent.aggregate_sequence)
    })
    .fetch_all(db)
    .await?;
    if events.is_empty() {
        return Ok(());
    }
    // `Finished` counts too, because an operator may have discarded the dead letter already.
    let progress = orders::subscription().progress_of(db, &events).await?;
    let payment_ids: Vec<Uuid> = std::iter::zip(events, progress)
        .filter(|(_, progress)| *progress != Progress::Open)
        .map(|((payment_id, _, _), _)| payment_id)
        .collect();
    // If the payment exists, the intent is only a leftover from a concurrent duplicate of the
    // event. The payment accounts for the money, so the intent can go.
    sqlx::query!(
        r#"
        WITH leftovers AS (
            DELETE FROM charge_intents USING payments WHERE payment_id = ANY ($1) AND payments.id = payment_id
            RETURNING payment_id
        )
        UPDATE charge_intents SET is_dead_letter = true
        WHERE payment_id = ANY ($1) AND payment_id NOT IN (SELECT payment_id FROM leftovers)
        "#,
        &payment_ids,
    )
    .execute(db)
    .await?;
    Ok(())
}
