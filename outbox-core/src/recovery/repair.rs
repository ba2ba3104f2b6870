//! Brings back the rows that the database has lost, from the events that the stream has kept.

use std::collections::{HashMap, HashSet};
use std::panic::AssertUnwindSafe;
use std::sync::Mutex;

use futures::FutureExt;
use futures::future::BoxFuture;
use sqlx::{FromRow, PgConnection};
use uuid::Uuid;

use crate::db::{column, with_db_timeout};
use crate::event::{AggregateId, CAUSED_BY_MESSAGE, Envelope, StreamSpec};
use crate::handler::BoxError;
use crate::outbox::barrier::Writer;
use crate::outbox::{Outbox, Transaction};
use crate::relay::outbox_row::OutboxRow;
use crate::telemetry::error_chain;
use crate::util::sync::lock;

/// How many aggregates one query lists.
const PAGE_SIZE: i64 = 500;

/// Repairs the rows of one aggregate type after the database has lost committed changes.
///
/// Suppose that order 42 is committed and its event is published. Then the database fails over to a
/// standby that was a moment behind. The new primary has no order 42, although other services act on
/// its event. The library finds that event in the stream, and gives it to your repairer, which
/// inserts the order again.
///
/// A repairer gets only the events that no handler will append again. If a handler had marked order
/// 42 as paid, the library delivers that handler's event again, so that the handler also repeats
/// whatever else it did. Without a repairer, every other lost change stays an open incident until
/// an operator has made the change by hand.
///
/// The library knows a handler's events by their attribute `outboxcause`. But a timeout that was
/// lost together with its request cannot come again, so you also get the events of that timeout's
/// handler. For example, you get `StockReserved` and then `ReservationExpired`, for which you cancel
/// the timeout that you have just scheduled again.
///
/// A handler may look for a row before you have brought it back. So for a minute after each restart
/// of the database, and for as long as a lost change is not back, a `Reject` from `handle` is
/// retried. A `Reject` from `call` makes a dead letter at once.
///
/// Register your repairer with [`Runtime::with_repairer`](crate::Runtime::with_repairer).
/// It runs so rarely that you should test it with every event that you publish, as the repository's
/// `order-service/src/tests.rs` does.
///
/// # Examples
///
/// ```
/// use outbox_core::{BoxError, Envelope, Repairer, Transaction};
///
/// #[derive(serde::Deserialize)]
/// struct PriceChanged {
///     cents: i64,
/// }
///
/// struct Prices;
///
/// impl Repairer for Prices {
///     const AGGREGATE: &'static str = "price";
///
///     async fn repair(&self, tx: &mut Transaction, event: &Envelope) -> Result<(), BoxError> {
///         // `payload` checks only the version, so it would accept any event that has `cents`.
///         if event.event_type != "PriceChanged" {
///             return Err(format!("cannot repair {}", event.event_type).into());
///         }
///         let PriceChanged { cents } = event.payload(1)?;
///         sqlx::query(
///             "INSERT INTO prices (sku, cents, version) VALUES ($1, $2, $3)
///              ON CONFLICT (sku) DO UPDATE SET cents = $2, version = $3",
///         )
///         .bind(&event.aggregate.key)
///         .bind(cents)
///         .bind(event.sequence)
///         .execute(&mut **tx)
///         .await?;
///         Ok(())
///     }
/// }
/// ```
pub trait Repairer: Send + Sync + 'static {
    /// The aggregate type, as in [`DomainEvent::AGGREGATE`](crate::DomainEvent::AGGREGATE).
    const AGGREGATE: &'static str;

    /// Makes the change that `event` reports. Do not append the event: the outbox has it already.
    ///
    /// You get the lost events of one aggregate in sequence order. Write everything that the original
    /// transaction wrote, and [schedule](crate::timeouts::schedule) or cancel its timeouts again.
    ///
    /// The events of one aggregate share `tx`, and no other aggregate does. So if you set the acting
    /// user with `SET LOCAL`, set it for every event, or event 2 is repaired with the user of event 1.
    /// A deferred trigger runs only after the last event.
    ///
    /// A statement may take 30 s, and the whole transaction 35 s, as in a handler.
    ///
    /// # Errors
    /// After an error, the transaction rolls back and the aggregate stays blocked. The library tries
    /// again every few seconds, logs the error once, and shows it in `/health/status`.
    fn repair(
        &self,
        tx: &mut Transaction,
        event: &Envelope,
    ) -> impl Future<Output = Result<(), BoxError>> + Send;
}

/// Which writes fail while the database lacks changes whose events are published.
///
/// This applies once each repair has been tried. Until then, changes pause for all aggregates.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum LossScope {
    /// Only changes of the aggregates that have lost something.
    #[default]
    Aggregates,
    /// Every transaction, except those of handlers. Choose this if a rule of yours spans aggregates.
    /// For example, while a lost booking is missing, a new booking could take the same room.
    AllWrites,
}

/// [`Repairer`] as a trait object.
trait ErasedRepairer: Send + Sync {
    fn repair<'a>(
        &'a self,
        tx: &'a mut Transaction,
        event: &'a Envelope,
    ) -> BoxFuture<'a, Result<(), BoxError>>;
}

impl<R: Repairer> ErasedRepairer for R {
    /// Turns a panic of the repairer into an error. Otherwise the panic would end the process, and
    /// would do so again after each restart, because the same change is still waiting for repair.
    fn repair<'a>(
        &'a self,
        tx: &'a mut Transaction,
        event: &'a Envelope,
    ) -> BoxFuture<'a, Result<(), BoxError>> {
        AssertUnwindSafe(Repairer::repair(self, tx, event))
            .catch_unwind()
            .map(|result| result.unwrap_or_else(|_| Err("the repairer panicked".into())))
            .boxed()
    }
}

/// The repairers of a service, by aggregate type.
pub(crate) struct Repairers {
    outbox: Outbox,
    by_type: HashMap<&'static str, Box<dyn ErasedRepairer>>,
    /// The errors that are logged and have not ended. Without this set, a repairer that lacks one
    /// event would log the same error for a thousand orders, and again every five seconds.
    logged_errors: Mutex<HashSet<String>>,
}

/// One aggregate that could not be repaired.
#[derive(Debug, thiserror::Error)]
#[error("cannot repair {} {}: {}", aggregate.kind, aggregate.key, error_chain(&**cause))]
pub(crate) struct RepairError {
    aggregate: AggregateId,
    cause: BoxError,
}

impl Repairers {
    pub fn new(outbox: &Outbox) -> Self {
        Self {
            // With a limit of its own, a repair does not queue behind the handlers that wait for it.
            outbox: outbox.with_connection_limit(1),
            by_type: HashMap::new(),
            logged_errors: Mutex::default(),
        }
    }

    pub fn has(&self, aggregate_type: &str) -> bool {
        self.by_type.contains_key(aggregate_type)
    }

    pub fn add<R: Repairer>(&mut self, repairer: R) {
        self.by_type.insert(R::AGGREGATE, Box::new(repairer));
    }

    pub fn is_empty(&self) -> bool {
        self.by_type.is_empty()
    }

    /// Tries once to repair each aggregate that has lost changes. An aggregate that fails does not
    /// stop the others. The inner error is the first such failure.
    pub async fn run_once(&self, stream: &StreamSpec) -> sqlx::Result<Result<(), RepairError>> {
        let mut result = Ok(());
        let mut errors = HashSet::new();
        for (kind, repairer) in &self.by_type {
            let mut after = String::new();
            loop {
                let page = sqlx::query_scalar(LOST_KEYS)
                    .bind(kind)
                    .bind(&after)
                    .bind(PAGE_SIZE);
                let keys: Vec<String> = with_db_timeout(page.fetch_all(&self.outbox.db)).await?;
                let Some(last) = keys.last() else { break };
                after = last.clone();
                for key in keys {
                    let aggregate = AggregateId::new(kind, key);
                    let repair = repair_aggregate(&**repairer, &self.outbox, stream, &aggregate);
                    if let Err(cause) = with_db_timeout(repair).await {
                        let error = error_chain(&*cause);
                        self.log_once(&aggregate, &error);
                        errors.insert(error);
                        result = result.and(Err(RepairError { aggregate, cause }));
                    }
                }
            }
        }
        *lock(&self.logged_errors) = errors;
        Ok(result)
    }

    fn log_once(&self, aggregate: &AggregateId, error: &str) {
        if lock(&self.logged_errors).insert(error.to_owned()) {
            tracing::error!(
                aggregate_type = aggregate.kind,
                aggregate_id = aggregate.key,
                error,
                "cannot repair an aggregate; it refuses changes, and the repairer tries again until it succeeds"
            );
        }
    }
}

/// An event whose change the database lacks.
#[derive(FromRow)]
struct LostEvent {
    #[sqlx(flatten)]
    row: OutboxRow,
    /// A handler has appended the event, and that handler's message or timeout comes again.
    is_left_to_handler: bool,
}

/// Repairs the aggregate's lost changes up to the first that a handler will make again. Suppose that
/// order 42 has lost `OrderCreated`, `OrderPaid` and `OrderCancelled`. This pass inserts the order,
/// the handler of `PaymentCaptured` then pays it, and a later pass cancels it.
async fn repair_aggregate(
    repairer: &dyn ErasedRepairer,
    outbox: &Outbox,
    stream: &StreamSpec,
    aggregate: &AggregateId,
) -> Result<(), BoxError> {
    let mut tx = outbox.begin_as(Writer::Repairer).await?;
    let lost: Vec<LostEvent> = sqlx::query_as(LOCK_LOST_EVENTS)
        .bind(&aggregate.kind)
        .bind(&aggregate.key)
        .bind(CAUSED_BY_MESSAGE)
        .fetch_all(&mut *tx)
        .await?;
    let events: Vec<OutboxRow> = lost
        .into_iter()
        .take_while(|event| !event.is_left_to_handler)
        .map(|event| event.row)
        .collect();
    // There is nothing to do if the next lost change is left to a handler, or if another instance
    // has already repaired the aggregate.
    if events.is_empty() {
        return Ok(());
    }
    for event in &events {
        let envelope = Envelope::read(&event.to_message(stream)?)?;
        repairer
            .repair(tx.with_context(&envelope.context), &envelope)
            .await?;
    }
    if !tx.events.is_empty() {
        return Err("a repairer must not append events".into());
    }
    resolve_lost_changes(&mut tx, Some(&column(&events, |event| event.id))).await?;
    tx.commit().await?;
    tracing::info!(
        aggregate_type = aggregate.kind,
        aggregate_id = aggregate.key,
        events = events.len(),
        "repaired an aggregate from its events"
    );
    Ok(())
}

/// Records that the rows have the changes of these recovered events again, or of all if `None`.
pub async fn resolve_lost_changes(
    tx: &mut PgConnection,
    event_ids: Option<&[Uuid]>,
) -> sqlx::Result<()> {
    sqlx::query(RESOLVE).bind(event_ids).execute(tx).await?;
    Ok(())
}

const LOST_KEYS: &str = "
    SELECT DISTINCT aggregate_id FROM recovered_events JOIN outbox_events USING (event_id)
    WHERE resolved_at IS NULL AND aggregate_type = $1 AND aggregate_id > $2
    ORDER BY aggregate_id
    LIMIT $3";

/// The lock makes each change happen once, because a handler that repeats a change updates the same
/// row of `recovered_events`.
///
/// An event's cause is a message ($3), the id of a timeout, or absent. The `CASE` keeps a cause that
/// is no UUID from failing the cast.
const LOCK_LOST_EVENTS: &str = r#"
    SELECT event_id, aggregate_type, aggregate_id, aggregate_sequence, event_type, event_version,
           payload::text, headers, to_char(created_at AT TIME ZONE 'UTC', 'YYYY-MM-DD"T"HH24:MI:SS.US"Z"') AS time,
           CASE WHEN cause ~ '^[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}$'
                THEN EXISTS (SELECT FROM inbox_timeouts timeout WHERE timeout.event_id = cause::uuid)
                ELSE cause IS NOT DISTINCT FROM $3 END AS is_left_to_handler
    FROM outbox_events JOIN recovered_events USING (event_id), jsonb_extract_path_text(headers, 'outboxcause') AS cause
    WHERE (aggregate_type, aggregate_id) = ($1, $2) AND resolved_at IS NULL
    ORDER BY aggregate_sequence
    FOR UPDATE OF recovered_events"#;

/// Also advances `outbox_sequences`, because the restore has taken that counter back too. If it
/// stayed at 2 after event 3 of order 42 is back, the next append would get sequence 3 again.
const RESOLVE: &str = "
    WITH resolved AS (
        UPDATE recovered_events SET resolved_at = now()
        WHERE resolved_at IS NULL AND ($1::uuid[] IS NULL OR event_id = ANY ($1))
        RETURNING event_id
    )
    INSERT INTO outbox_sequences AS stored
    SELECT aggregate_type, aggregate_id, max(aggregate_sequence)
    FROM resolved JOIN outbox_events USING (event_id)
    GROUP BY aggregate_type, aggregate_id
    ON CONFLICT (aggregate_type, aggregate_id) DO UPDATE
    SET last_sequence = greatest(stored.last_sequence, excluded.last_sequence)";
