//! Aggregate batches, an optimisation for a busy aggregate. You can read the main path without this
//! module.
//!
//! On the main path, each event waits for the commit of its predecessor, so 200 events of one
//! aggregate need 200 commits in a row. If those events may share a transaction (see
//! `Handlers::with_shared_transactions`) and have no external call, an *aggregate batch* applies
//! them in one transaction.
//!
//! A batch that fails changes nothing. The batch's events then take the main path one by one, where
//! the failure policy applies to the event at fault.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use sqlx::{PgConnection, Row};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use tracing::Instrument;

use crate::consumer::commit::{Committer, LOCK_TIMEOUT};
use crate::consumer::counters::count_outcome;
use crate::consumer::inbox::{self, InFlight, ParkedClaim, Verdict};
use crate::consumer::ordering::WaitingLines;
use crate::consumer::step::Outcome;
use crate::crash_point;
use crate::db::with_db_timeout;
use crate::event::{Envelope, WireMessage};
use crate::handler::HandlerError;
use crate::outbox::barrier::Writer;
use crate::util::sync::lock;

/// The smallest batch. Fewer events are faster on the main path, where they share their commits
/// with other aggregates.
pub const MIN_EVENTS: usize = 16;
const MAX_EVENTS: usize = 250;

/// After this time a batch takes no further event, and commits what it has applied. The batch thus
/// releases its locks well before the inbox of another instance gives up waiting for them.
pub const MAX_DURATION: Duration = Duration::from_millis(250);

/// How long no batch starts after a batch has failed. Suppose that event 100 is bad. Without a
/// pause, event 1 would start a batch that fails at event 100, then event 2 would do the same, and
/// so on.
const PAUSE_AFTER_FAILURE: Duration = Duration::from_secs(1);

pub struct AggregateBatches {
    committer: Arc<Committer>,
    /// Lets only one batch run at a time, which leaves the other connections to other aggregates.
    slot: Semaphore,
    paused_until: Mutex<Instant>,
    stopped: CancellationToken,
}

impl AggregateBatches {
    pub fn new(committer: Arc<Committer>, stopped: CancellationToken) -> Self {
        Self {
            committer,
            slot: Semaphore::new(1),
            paused_until: Mutex::new(Instant::now()),
            stopped,
        }
    }

    /// Applies `first` together with the events that wait behind it, if there are enough of them.
    /// Each event that takes effect gets its `batch_outcome`. If `first` has no `batch_outcome`
    /// afterwards, the caller goes on with the main path.
    pub async fn apply(&self, first: &Arc<InFlight>, lines: &WaitingLines) {
        let may_start = self.may_join(first)
            && *lock(&self.paused_until) <= Instant::now()
            && !self.stopped.is_cancelled();
        let Some(_slot) = self.slot.try_acquire().ok().filter(|_| may_start) else {
            return;
        };
        let mut batch = Vec::new();
        let result = Box::pin(with_db_timeout(async {
            let mut waiting = lines.waiting(&first.event.aggregate);
            if first.parked.is_some() {
                waiting.extend(self.parked_after(&first.event).await?);
            }
            batch = self.select(first, waiting);
            if batch.len() < MIN_EVENTS {
                return Ok(());
            }
            self.commit(&mut batch).await
        }));
        if let Err(error) = result.await {
            // The other events keep their spans, and get an outcome on the main path.
            for unclaimed in batch.iter().filter(|in_flight| in_flight.is_unclaimed()) {
                unclaimed.span.record("outcome", "rolled_back");
            }
            // Any event may have caused the error, so the line must not get the ids of `first`.
            tracing::debug!(
                parent: None,
                %error,
                aggregate_id = first.event.aggregate.key,
                "a batch failed; its events are applied singly"
            );
            *lock(&self.paused_until) = Instant::now() + PAUSE_AFTER_FAILURE;
        }
    }

    fn may_join(&self, in_flight: &InFlight) -> bool {
        let handlers = &self.committer.handlers;
        let route = handlers.find(&in_flight.event);
        in_flight.may_share_transaction(handlers)
            && route
                .is_none_or(|route| !route.is_external && route.limits.remaining_pause().is_none())
    }

    /// Returns `first` and its consecutive successors, up to the first event that is missing or may
    /// not join a batch. For example, if `first` is event 5 and events 6, 7 and 9 wait, the result
    /// is events 5, 6 and 7.
    fn select(&self, first: &Arc<InFlight>, mut waiting: Vec<Arc<InFlight>>) -> Vec<Arc<InFlight>> {
        waiting.sort_by_key(|in_flight| in_flight.event.sequence);
        let mut batch = vec![Arc::clone(first)];
        for next in waiting {
            let is_next = next.event.source == first.event.source
                && next.event.sequence - first.event.sequence == batch.len() as i64;
            if is_next && batch.len() < MAX_EVENTS && self.may_join(&next) {
                batch.push(next);
            }
        }
        batch
    }

    /// Reads the later events of the aggregate that are parked behind a gap. These events need no
    /// lease, because they have no due time, so no parked loop claims them.
    async fn parked_after(&self, event: &Envelope) -> sqlx::Result<Vec<Arc<InFlight>>> {
        let Committer {
            outbox, consumer, ..
        } = &*self.committer;
        let query = inbox::aggregate_query(PARKED_AFTER, consumer, event)
            .bind(event.sequence)
            .bind(MAX_EVENTS as i64);
        let messages: Vec<WireMessage> = query
            .try_map(|row| sqlx::FromRow::from_row(&row))
            .fetch_all(&outbox.db)
            .await?;
        let read = |message| {
            let event = Envelope::read(&message).ok()?;
            Some(Arc::new(InFlight::new(
                consumer,
                message,
                event,
                Some(ParkedClaim::default()),
            )))
        };
        Ok(messages.into_iter().filter_map(read).collect())
    }

    async fn commit(&self, batch: &mut Vec<Arc<InFlight>>) -> Result<(), HandlerError> {
        let Committer {
            outbox,
            consumer,
            handlers,
            wake_parked_loop,
            ..
        } = &*self.committer;
        let mut tx = outbox
            .begin_as(Writer::Handler {
                lock_timeout: LOCK_TIMEOUT,
            })
            .await?;
        if !matches!(
            inbox::lock(&mut tx, consumer, &batch[0].event)
                .await?
                .verdict(&batch[0].event),
            Verdict::Next
        ) {
            return Ok(());
        }
        let states = inbox::load(
            &mut *tx,
            consumer,
            &Vec::from_iter(batch.iter().map(|in_flight| &*in_flight.event)),
        )
        .await?;
        let started_at = Instant::now();
        let mut applied = 0;
        for (in_flight, state) in std::iter::zip(batch.iter_mut(), states) {
            let is_done = matches!(state.verdict(&in_flight.event), Verdict::AlreadyDone(_));
            if is_done
                || state.must_wait(handlers, &in_flight.event)
                || started_at.elapsed() > MAX_DURATION
            {
                break;
            }
            // The span starts only now, because a batch may read many events that it does not apply.
            if in_flight.is_unclaimed()
                && let Some(unclaimed) = Arc::get_mut(in_flight)
            {
                unclaimed.start_span(consumer, outbox.trace_link);
            }
            if let Some(route) = handlers.find(&in_flight.event) {
                let run_handler = async {
                    let event = Arc::clone(&in_flight.event);
                    let decoded = route.handler.call(event, None).await?;
                    route.handler.handle(&mut tx, vec![&decoded], true).await
                };
                // This is the task of the first event, whose ids the handler would otherwise log.
                run_handler.instrument(in_flight.span.clone()).await?;
            }
            applied += 1;
        }
        batch.truncate(applied);
        record(&mut tx, &self.committer, batch).await?;
        crash_point!("consumer.after_effect");
        tx.commit().await?;
        crash_point!("consumer.after_commit");
        for in_flight in batch {
            let _ = in_flight.batch_outcome.set(Outcome::Applied);
            count_outcome(&self.committer, Outcome::Applied, Some(&in_flight.event));
            if in_flight.is_unclaimed() {
                in_flight.end_span(&Ok(Outcome::Applied));
            }
        }
        wake_parked_loop.notify();
        Ok(())
    }
}

/// Records the batch in the inbox. Unlike `inbox::record`, this statement need not compare
/// `last_sequence`, because the caller has checked the sequence under the aggregate's lock.
///
/// Fails if the events may have taken effect before a restore, because only the main path compares
/// a handler's new events with those that it had published.
async fn record(
    tx: &mut PgConnection,
    committer: &Committer,
    batch: &[Arc<InFlight>],
) -> Result<(), HandlerError> {
    let batch: Vec<_> = batch.iter().map(|in_flight| &**in_flight).collect();
    let events = batch.iter().map(|in_flight| &in_flight.event);
    let skipped = events.filter(|event| committer.handlers.find(event).is_none());
    let skipped = skipped.map(|event| event.id).collect();
    let row = inbox::record_query(RECORD_BATCH, &committer.consumer, &batch, skipped)
        .fetch_one(tx)
        .await?;
    if row.try_get("follows_restore")? {
        Err("the events may have taken effect before a restore".into())
    } else {
        Ok(())
    }
}

/// Events with a payload of 64 KiB or more are left out, which bounds the memory of a batch.
const PARKED_AFTER: &str = "
    SELECT stream_sequence, subject, headers, payload FROM parked_events
    WHERE (consumer, source, aggregate_type, aggregate_id) = ($1, $2, $3, $4)
      AND aggregate_sequence > $5 AND aggregate_sequence < $5 + $6
      AND reason = 'gap' AND octet_length(payload) < 65536";

const RECORD_BATCH: &str = "
    WITH batch AS (
        SELECT * FROM unnest($2::uuid[], $3::text[], $4::text[], $5::text[], $6::bigint[], $7::timestamptz[], $8::bigint[])
            AS event (id, source, type, key, sequence, time, stream_sequence)
    ), advanced AS (
        -- The row exists. Unlike an UPDATE, this form always finds the row through the primary key.
        INSERT INTO inbox_sequences
            (consumer, source, aggregate_type, aggregate_id, last_sequence, last_event_id, last_event_time)
        SELECT $1, source, type, key, sequence, id, time FROM batch ORDER BY sequence DESC LIMIT 1
        ON CONFLICT (consumer, source, aggregate_type, aggregate_id) DO UPDATE
        SET (last_sequence, last_event_id, last_event_time)
            = (excluded.last_sequence, excluded.last_event_id, excluded.last_event_time)
    ), processed AS (
        INSERT INTO processed_events
            (consumer, event_id, source, aggregate_type, aggregate_id, aggregate_sequence, stream_sequence, is_skipped)
        SELECT $1, id, source, type, key, sequence, stream_sequence, id = ANY ($10) FROM batch
    )
    SELECT inbox_unpark($1, $2, $3, $4, $5, $6),
           EXISTS (SELECT FROM recovered_events WHERE event_id >= $9) AS follows_restore";
