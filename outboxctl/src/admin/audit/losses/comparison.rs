//! Compares one outbox with one inbox. Each step costs more than the one before, and gets fewer
//! events:
//!
//! 1. Read the outbox's ids in pages, and ask the inbox which of them it has not processed. Both
//!    statements read only a primary key. In a healthy system, almost nothing is left.
//! 2. Look for an explanation in the two databases. For example, the event is not published yet, or
//!    is parked. An event without an explanation is a *suspect*.
//! 3. Look for the suspects among the messages that the subscription will still get, and then repeat
//!    step 2. An event that is still a suspect after a few such rounds is lost.
//!
//! The order within step 3 matters. A consumer commits before it acknowledges, so a message that has
//! left the backlog is in the inbox by the time we look there. In the other order, the message could
//! move between our two looks, and we would see it in neither place.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::mem::take;
use std::time::Duration;

use outbox_core::internal::shared::{Timestamp, subject_of};
use outbox_core::{Broker, StreamSpec};
use time::OffsetDateTime;
use tokio::sync::OnceCell;
use uuid::Uuid;

use super::backlog::Backlog;
use super::report::{Fate, SubscriptionAudit};
use super::scope::Scope;
use super::store::{Event, KnownLoss, PAGE_SIZE, Service};
use crate::admin::error::OperatorError;
use crate::admin::stream_messages::{event_id, visit_headers};

/// Step 3 runs whenever there are this many suspects, which bounds the audit's memory.
const MAX_SUSPECTS: usize = 400_000;

/// How often step 3 is repeated. That gives the reconciler a few seconds to repair or report a loss
/// that has only just happened.
const RECHECKS: u32 = 3;

pub(super) struct Comparison<'a> {
    producer: &'a Service,
    spec: &'a StreamSpec,
    consumer: &'a Service,
    scope: &'a Scope,
    broker: &'a Broker,
    /// By the producer's clock.
    started_at: Timestamp,
    /// The backlog as it was when step 2 first needed it.
    first_backlog: OnceCell<Backlog>,
    /// The result of [`Self::read_first_arrivals`], once it has been needed.
    first_arrivals: OnceCell<HashMap<String, i64>>,
    result: SubscriptionAudit,
}

impl<'a> Comparison<'a> {
    pub async fn begin(
        producer: &'a Service,
        spec: &'a StreamSpec,
        consumer: &'a Service,
        scope: &'a Scope,
        broker: &'a Broker,
    ) -> Result<Self, OperatorError> {
        Ok(Self {
            producer,
            spec,
            consumer,
            scope,
            broker,
            started_at: producer.now().await?,
            first_backlog: OnceCell::new(),
            first_arrivals: OnceCell::new(),
            result: SubscriptionAudit {
                subscription: scope.durable.clone(),
                stream: spec.name.clone(),
                producer: spec.service().to_owned(),
                counts: BTreeMap::new(),
                loss: None,
            },
        })
    }

    pub async fn run(
        mut self,
        recheck_delay: Duration,
    ) -> Result<SubscriptionAudit, OperatorError> {
        let mut suspects = Vec::new();
        let mut cursor = Some(Uuid::nil());
        while let Some(page) = self.producer.next_page(&mut cursor).await? {
            let unprocessed = self
                .consumer
                .unprocessed(&self.scope.durable, &page)
                .await?;
            self.result
                .count(Fate::Processed, page.len() - unprocessed.len());
            suspects.extend(self.keep_unexplained(&unprocessed).await?);
            if suspects.len() >= MAX_SUSPECTS {
                self.report_lost(take(&mut suspects), recheck_delay).await?;
            }
        }
        self.report_lost(suspects, recheck_delay).await?;
        Ok(self.result)
    }

    /// Step 2. Counts the events that have an explanation, and returns the others. An event that
    /// retention or an erasure has just deleted is left out.
    async fn keep_unexplained(&mut self, ids: &[Uuid]) -> Result<Vec<Uuid>, OperatorError> {
        let mut suspects = Vec::new();
        for ids in ids.chunks(PAGE_SIZE) {
            let events = self.producer.events(ids, self.started_at).await?;
            let fates = self
                .consumer
                .fates(self.scope, &self.spec.source, &events)
                .await?;
            let mut known_losses = self.producer.known_losses(self.scope).await?;
            known_losses.extend(self.consumer.known_losses(self.scope).await?);
            for (event, mut fate) in events.iter().zip(fates) {
                if fate.is_none() {
                    fate = self.explain_absence(event, &known_losses).await?;
                }
                match fate {
                    Some(fate) => self.result.count(fate, 1),
                    None => suspects.push(event.event_id),
                }
            }
        }
        Ok(suspects)
    }

    /// Says why the inbox has no trace of `event`, or returns `None` if we know of no good reason.
    async fn explain_absence(
        &self,
        event: &Event,
        known_losses: &[KnownLoss],
    ) -> Result<Option<Fate>, OperatorError> {
        let subject = subject_of(&self.spec.subject_prefix, &event.event_type);
        if !self.scope.wants(&subject) {
            return Ok(Some(Fate::NotSubscribed));
        }
        let Some(Timestamp(published_at)) = event.published_at else {
            return Ok(Some(Fate::InOutbox));
        };
        if let Some(loss) = known_losses.iter().find(|loss| loss.covers(event)) {
            return Ok(Some(loss.fate));
        }
        let backlog = self
            .first_backlog
            .get_or_try_init(|| self.read_backlog())
            .await?;
        if self
            .scope
            .starts_after(event.created_at, published_at, backlog)
        {
            return Ok(Some(Fate::NotSubscribed));
        }
        // An event that was published while the audit ran is left to the next run.
        if event.is_new || backlog.is_assumed_to_have(event.stream_sequence as u64) {
            return Ok(Some(Fate::InStream));
        }
        let is_filtered = self.was_filtered_out(event, published_at, backlog).await?;
        Ok(is_filtered.then_some(Fate::NotSubscribed))
    }

    /// Step 3.
    async fn report_lost(
        &mut self,
        mut suspects: Vec<Uuid>,
        recheck_delay: Duration,
    ) -> Result<(), OperatorError> {
        for round in 0..=RECHECKS {
            if suspects.is_empty() {
                return Ok(());
            }
            tokio::time::sleep(round * recheck_delay).await;
            self.remove_waiting(&mut suspects).await?;
            suspects = self.keep_unexplained(&suspects).await?;
        }
        for ids in suspects.chunks(PAGE_SIZE) {
            for event in self.producer.describe(ids).await? {
                self.result.loss.get_or_insert_default().add(event);
            }
        }
        Ok(())
    }

    /// Removes the suspects that have a message in the backlog. This goes by the events' ids and not
    /// by their marks, so it also finds the copy that a replay has sent.
    async fn remove_waiting(&mut self, suspects: &mut Vec<Uuid>) -> Result<(), OperatorError> {
        let waiting = self.read_backlog().await?.sequences;
        if waiting.is_empty() {
            return Ok(());
        }
        let mut unseen: HashSet<Uuid> = suspects.iter().copied().collect();
        visit_headers(
            self.broker,
            &self.spec.name,
            *waiting.start(),
            |_, message| {
                if let Some(id) = event_id(message) {
                    unseen.remove(&id);
                }
            },
        )
        .await?;
        self.result
            .count(Fate::InStream, suspects.len() - unseen.len());
        suspects.retain(|id| unseen.contains(id));
        Ok(())
    }

    async fn read_backlog(&self) -> Result<Backlog, OperatorError> {
        let Scope {
            stream, durable, ..
        } = self.scope;
        let redelivery_after = self
            .consumer
            .checkpoint_of_earlier_epoch(self.scope)
            .await?;
        Ok(Backlog::read(self.broker, stream, durable, redelivery_after).await?)
    }

    /// Returns true if a narrower filter has probably kept `event` away. Suppose that last week's
    /// release widened the filter to take `OrderPaid` too, and that the first `OrderPaid` in the
    /// inbox is message 900. We then take an `OrderPaid` at 500 for filtered out, and one at 950 for
    /// lost.
    async fn was_filtered_out(
        &self,
        event: &Event,
        published_at: OffsetDateTime,
        backlog: &Backlog,
    ) -> Result<bool, OperatorError> {
        let is_waiting = backlog.sequences.contains(&(event.stream_sequence as u64));
        if is_waiting || !self.scope.may_have_been_narrower_at(published_at, backlog) {
            return Ok(false);
        }
        let arrivals = self
            .first_arrivals
            .get_or_try_init(|| self.read_first_arrivals())
            .await?;
        Ok(arrivals
            .get(&event.event_type)
            .is_none_or(|first| event.stream_sequence < *first))
    }

    /// Returns the stream sequence at which the subscription first got each type of event. The inbox
    /// does not store the types, so this takes another pass over the outbox.
    async fn read_first_arrivals(&self) -> Result<HashMap<String, i64>, OperatorError> {
        let mut first_arrivals = HashMap::new();
        let mut cursor = Some(Uuid::nil());
        while let Some(page) = self.producer.next_page(&mut cursor).await? {
            let arrivals = self.consumer.arrivals(&self.scope.durable, &page).await?;
            for (event_type, sequence) in self.producer.first_of_each_type(&arrivals).await? {
                let first = first_arrivals.entry(event_type).or_insert(sequence);
                *first = sequence.min(*first);
            }
        }
        Ok(first_arrivals)
    }
}
