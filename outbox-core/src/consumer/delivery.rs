//! A delivery in five steps: decode, load the state, prepare, apply, and acknowledge, which is the loop's.

use std::collections::HashSet;
use std::panic::AssertUnwindSafe;
use std::sync::atomic::AtomicUsize;
use std::time::Instant;

use futures::FutureExt;
use futures::future::join_all;
use sqlx::PgPool;
use tracing::Instrument;

use super::durable::Subscription;
use super::inbox;
use super::item::{ConsumerError, Delivery, Item, Panicked, Step, WasParked};
use super::outage::{Interruption, Outage};
use super::parking::{self, Due};
use crate::config::ConsumerConfig;
use crate::crash_point;
use crate::database::{Fault, with_second_try};
use crate::event::{Envelope, WireMessage};
use crate::handler::{BatchHandler, HandlerError};
use crate::health::Health;
use crate::measure;
use crate::trace::TraceLink;
use crate::wakeup::Wakeup;

/// Consumes one stream into one database: gives each event its effect once, in the order of its aggregate.
///
/// Any number of instances may share both. For a second stream, in the same process or not, make a second
/// consumer with a [`Subscription`] of its own.
#[derive(Debug)]
pub struct Consumer<H> {
    pub(super) subscription: Subscription,
    pub(super) config: ConsumerConfig,
    pub(super) health: Health,
    /// Failures of the database, in which events take effect.
    pub(super) database: Outage,
    /// Failures of the systems that `prepare` calls.
    systems: Outage,
    /// How many messages it handles now.
    pub(super) in_hand: AtomicUsize,
    pub(super) interrupted: Interruption,
    pub(super) db: PgPool,
    pub(super) handler: H,
    pub(super) wakeup: Option<Wakeup>,
    pub(super) trace_link: TraceLink,
}

impl<H: BatchHandler> Consumer<H> {
    /// A consumer of `subscription` whose inbox is in `db`, where the tables of [`crate::migrations`] must be.
    pub fn new(db: PgPool, subscription: Subscription, handler: H, config: ConsumerConfig) -> Self {
        let (database, systems) = (Outage::default(), Outage::default());
        let (health, trace_link) = (Health::default(), TraceLink::default());
        let (in_hand, interrupted) = (AtomicUsize::new(0), Interruption::default());
        Self {
            subscription,
            config,
            health,
            database,
            systems,
            in_hand,
            interrupted,
            db,
            handler,
            wakeup: None,
            trace_link,
        }
    }

    /// Notifies a relay after each commit, for a handler that appends events of its own.
    #[must_use]
    pub fn with_wakeup(self, wakeup: Wakeup) -> Self {
        Self { wakeup: Some(wakeup), ..self }
    }

    /// Joins the spans of this consumer to the traces of the requests that caused its events.
    #[must_use]
    pub fn with_trace_link(self, trace_link: TraceLink) -> Self {
        Self { trace_link, ..self }
    }

    /// Handles messages as if the broker had delivered them, and then every parked event that they made due.
    /// Returns what became of each message, in the order of `batch`. Every result is committed, so the messages
    /// may be acknowledged.
    ///
    /// # Errors
    /// [`ConsumerError`]: some of the messages may have been handled. Deliver the same batch again.
    pub async fn deliver(&self, batch: &[WireMessage]) -> Result<Vec<Delivery>, ConsumerError> {
        if batch.is_empty() {
            return Ok(Vec::new());
        }
        let started = Instant::now();
        let (deliveries, mut woken) = self.handle(batch.iter().map(|message| (message, None)).collect()).await?;
        while woken > 0 {
            (_, woken) = self.handle_parked(self.config.batch).await?;
        }
        metrics::histogram!(measure::INBOX_BATCH).record(batch.len() as f64);
        metrics::histogram!(measure::INBOX_BATCH_SECONDS).record(started.elapsed());
        Ok(deliveries)
    }

    /// Handles parked events that are due, at most [`ConsumerConfig::batch`] of them. Returns how many it took.
    ///
    /// # Errors
    /// [`ConsumerError`]: the events become due again after [`ConsumerConfig::ack_wait`].
    pub async fn deliver_parked(&self) -> Result<usize, ConsumerError> {
        let (deliveries, _woken) = self.handle_parked(self.config.batch).await?;
        Ok(deliveries.len())
    }

    /// Handles up to `most` parked events that are due. Returns what became of each, and how many became due.
    pub(super) async fn handle_parked(&self, most: usize) -> Result<(Vec<Delivery>, u64), ConsumerError> {
        let (consumer, config) = (self.name(), &self.config);
        let taking = || parking::take_due(&self.db, consumer, most, config.ack_wait, config.gap_deadline);
        let due = with_second_try(taking).await?;
        // A missing event had no time to arrive while the broker or the database was unreachable.
        let is_steady = self.interrupted.is_longer_ago_than(config.gap_deadline);
        let parked = |due: &Due| WasParked { attempts: due.attempts, is_overdue: due.is_overdue && is_steady };
        self.handle(due.iter().map(|due| (&due.message, Some(parked(due)))).collect()).await
    }

    /// How many failures used up no attempt since an event was last handled.
    pub(super) fn failures(&self) -> u32 {
        self.database.failures().max(self.systems.failures())
    }

    /// Reports whether the handler can handle events of every type.
    pub(super) fn report_outage(&self) {
        let part = format!("handler of {}", self.health_part());
        match self.database.reason().or_else(|| self.systems.reason()) {
            Some(reason) => self.health.report_failure(&part, reason),
            None => self.health.recover(&part),
        }
    }

    /// The key of everything that the inbox stores for this consumer.
    pub(super) fn name(&self) -> &str {
        &self.subscription.durable
    }

    /// Handles a batch in rounds of one event of each aggregate, because an event is next only after the one
    /// before it has taken effect. Returns what became of each, and how many parked events became due.
    async fn handle(
        &self,
        batch: Vec<(&WireMessage, Option<WasParked>)>,
    ) -> Result<(Vec<Delivery>, u64), ConsumerError> {
        let mut deliveries = vec![Delivery::Dead; batch.len()];
        let mut waiting = self.decode(batch).await?;
        let mut woken = 0;
        while !waiting.is_empty() {
            let (mut round, later) = one_of_each_aggregate(waiting);
            self.load_state(&mut round).await?;
            self.prepare(&mut round).await?;
            woken += self.apply_or_set_aside(&mut round).await?;
            for item in &round {
                deliveries[item.place] = item.delivery();
                item.count_delivery(self.name());
            }
            waiting = later;
        }
        Ok((deliveries, woken))
    }

    /// Step 2: finds out which events are duplicates, which are early, and which are next in their aggregates.
    async fn load_state(&self, round: &mut [Item<'_, H>]) -> Result<(), ConsumerError> {
        let envelopes: Vec<&Envelope> = round.iter().map(|item| &item.envelope).collect();
        let states = with_second_try(|| inbox::load_state(&self.db, self.name(), &envelopes)).await?;
        for (item, state) in std::iter::zip(round, states) {
            let (sequence, last) = (item.envelope.aggregate.sequence, state.aggregate.last_sequence);
            let step = std::mem::replace(&mut item.step, Step::Early);
            // A redelivery does not bring the next attempt of a parked event forward.
            let is_its_attempt = |delivery| delivery == Delivery::Parked && item.parked.is_some();
            let on_record = state.on_record(&item.envelope).filter(|delivery| !is_its_attempt(*delivery));
            item.step = match (on_record, state.aggregate.conflict(&item.envelope), step) {
                (Some(delivery), ..) => Step::Settled(delivery),
                (_, Some(reason), _) => Step::Conflicts { reason },
                (.., step @ Step::Rejected { .. }) => step,
                _ if sequence > last + 1 => Step::Early,
                (.., Step::Decoded(Some(event))) => Step::Next(event),
                _ => Step::WithoutEffect,
            };
        }
        Ok(())
    }

    /// Step 3: calls other systems for the events that are next, side by side and outside any transaction.
    async fn prepare(&self, round: &mut [Item<'_, H>]) -> Result<(), ConsumerError> {
        let begun = Instant::now();
        let preparing: Vec<_> = round.iter().enumerate().filter_map(|(n, item)| self.prepare_one(n, item)).collect();
        let results = join_all(preparing).await;
        if !results.is_empty() {
            crash_point!("consumer.after_prepare");
        }
        let is_answer =
            |result: &Result<H::Prepared, HandlerError>| matches!(result, Ok(_) | Err(HandlerError::Reject(_)));
        let answered = results.iter().filter(|(_, result)| is_answer(result)).map(|(n, _)| &round[*n].envelope);
        let answered_types: HashSet<String> = answered.clone().map(|envelope| envelope.event_type.clone()).collect();
        self.systems.record_handled(answered, begun);
        for (n, result) in results {
            let may_give_up = !matches!(result, Err(HandlerError::Undecided(_)));
            let item = &mut round[n];
            let step = std::mem::replace(&mut item.step, Step::Early);
            item.step = match (step, result) {
                (Step::Next(event), Ok(prepared)) => Step::Prepared(event, prepared),
                (_, Err(HandlerError::Reject(reason))) => Step::Rejected { attempts: item.attempts() + 1, reason },
                (_, Err(HandlerError::Retry(error) | HandlerError::Undecided(error))) => match Fault::of(&*error) {
                    // A database failed, so the answers of other systems do not count. If it was our own database, the
                    // consumer cannot park the event either.
                    Some(_) => self.database.judge(item, &*error, begun, false, may_give_up, &self.config),
                    None => {
                        let is_another_handled = answered_types.contains(&item.envelope.event_type);
                        self.systems.judge(item, &*error, begun, is_another_handled, may_give_up, &self.config)
                    }
                },
                (step, Ok(_)) => step,
            };
        }
        Ok(())
    }

    fn prepare_one<'r>(
        &'r self,
        n: usize,
        item: &'r Item<'_, H>,
    ) -> Option<impl Future<Output = (usize, Result<H::Prepared, HandlerError>)> + Send + 'r> {
        let Step::Next(event) = &item.step else { return None };
        Some(async move {
            let preparing = self.handler.prepare(&item.envelope, event).instrument(item.span.clone());
            let preparing = AssertUnwindSafe(preparing).catch_unwind();
            (n, preparing.await.unwrap_or_else(|_panic| Err(Panicked.into())))
        })
    }
}

/// Splits a batch: the first event of each aggregate, in order, and all that comes after those.
fn one_of_each_aggregate<'a, H: BatchHandler>(items: Vec<Item<'a, H>>) -> (Vec<Item<'a, H>>, Vec<Item<'a, H>>) {
    let mut aggregates = HashSet::new();
    let mut is_first =
        |item: &Item<'a, H>| aggregates.insert((item.envelope.source.clone(), item.envelope.aggregate.id));
    items.into_iter().partition(|item| is_first(item))
}
