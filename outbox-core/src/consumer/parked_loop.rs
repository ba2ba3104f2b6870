//! The parked loop: takes due events from `parked_events`, and gives them to the processor.
//!
//! It claims only what can start soon, so that waiting events stay in the database, where they cost
//! nothing and any instance can take them. Each poll goes through the [`queues`], those with the
//! fewest failures first:
//!
//! 1. It skips a queue that belongs to another release, or whose handler is paused.
//! 2. It claims as many events as the handler's window has room for.
//! 3. For retries, it claims no more than the handler's retry budget allows.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::task::JoinSet;
use tokio::time::{sleep_until, timeout};
use uuid::Uuid;

use super::inbox::Outcome;
use super::process::{ConsumerError, Processor};
use super::queues::{self, Capacity, Lease, Queue};
use super::registry::Route;
use crate::db::with_db_timeout;
use crate::util::sync::resume_panic;

/// The interval while due events wait for the retry budget or for room in their window.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The interval while no event is due soon. This instance wakes its own loop, so the poll only
/// finds what another instance or an operator has made due.
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(4);

/// After a success the loop waits this long for more of them. A poll for each event would cost as
/// much as the event, and events that are claimed together also share their lookups.
const REFILL_LINGER: Duration = Duration::from_millis(50);

const ERROR_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The payloads that one window holds in memory.
const MAX_WINDOW_BYTES: usize = 8 * 1024 * 1024;

/// Retries without an external call wait only for a connection. More of them would delay the next
/// one.
const MAX_LOCAL_RETRIES: usize = 8;

pub(super) struct ParkedLoop {
    processor: Arc<Processor>,
    lease: Lease,
    renewed_at: Instant,
    tasks: JoinSet<Finished>,
    in_flight: HashMap<Uuid, WindowSlot>,
}

type Finished = (Uuid, Result<Outcome, ConsumerError>);

struct WindowSlot {
    window: Window,
    bytes: usize,
}

/// Events in flight that share a limit. Each handler has one window for first attempts and one for
/// retries, so that slow events hold back neither another handler nor a first attempt.
#[derive(Clone, PartialEq)]
struct Window {
    /// `None` for the types without a handler.
    event_type: Option<&'static str>,
    is_retry: bool,
}

impl ParkedLoop {
    pub fn new(processor: Arc<Processor>) -> Self {
        let lease = Lease {
            id: Uuid::now_v7(),
            duration: processor.config.ack_wait,
        };
        Self {
            processor,
            lease,
            renewed_at: Instant::now(),
            tasks: JoinSet::new(),
            in_flight: HashMap::new(),
        }
    }

    /// Runs until the processor stops, and then finishes the events in flight, under their lease.
    pub async fn run(mut self) {
        while !self.processor.stopped.is_cancelled() {
            let next_poll = self.poll().await;
            self.processor.report("parked events", &next_poll);
            self.wait(next_poll.unwrap_or(ERROR_POLL_INTERVAL)).await;
        }
        while !self.tasks.is_empty() {
            let renewed = self.renew_lease().await.map_err(ConsumerError::from);
            self.processor.report("parked events", &renewed);
            if let Ok(Some(task)) = timeout(self.max_interval(), self.tasks.join_next()).await {
                let (event_id, _) = resume_panic(task);
                self.in_flight.remove(&event_id);
            }
        }
    }

    /// Processes the due events of each queue, up to one window, and returns their number. The
    /// caller sets the pace, so this draws on no retry budget.
    pub async fn run_once(mut self) -> Result<usize, ConsumerError> {
        for queue in self.queues().await? {
            let capacity = Capacity {
                events: queue.due,
                bytes: MAX_WINDOW_BYTES,
            };
            self.start(&queue, capacity).await?;
        }
        let mut processed = 0;
        for (_, result) in self.tasks.join_all().await {
            result?;
            processed += 1;
        }
        Ok(processed)
    }

    /// Starts what may start now. Returns the time until the next poll.
    async fn poll(&mut self) -> Result<Duration, ConsumerError> {
        self.renew_lease().await?;
        let mut next_poll = self.max_interval();
        for queue in self.queues().await? {
            let route = self.route(&queue);
            if let Some(pause) = route
                .as_ref()
                .and_then(|route| route.limits.remaining_pause())
            {
                next_poll = next_poll.min(pause);
                continue;
            }
            next_poll =
                next_poll.min(Duration::from_secs_f64(queue.due_in_seconds).max(MIN_POLL_INTERVAL));

            let mut capacity = self.free_capacity(&queue);
            if let Some(route) = route.filter(|_| queue.failures > 0) {
                capacity.events = route.limits.withdraw_retries(capacity.events);
            }
            self.start(&queue, capacity).await?;
        }
        Ok(next_poll)
    }

    /// Returns after `interval`, or earlier if there may be more to claim.
    async fn wait(&mut self, interval: Duration) {
        let mut deadline = tokio::time::Instant::now() + interval;
        loop {
            let task = tokio::select! {
                Some(task) = self.tasks.join_next() => task,
                () = self.processor.parked_due().notified() => break,
                () = self.processor.stopped.cancelled() => break,
                () = sleep_until(deadline) => break,
            };
            // A success frees room and refills the budget. After an error, polling at once would be
            // a busy loop.
            if !self.finish(resume_panic(task)) {
                continue;
            }
            if self.tasks.is_empty() {
                break;
            }
            deadline = deadline.min(tokio::time::Instant::now() + REFILL_LINGER);
        }
        while let Some(task) = self.tasks.try_join_next() {
            self.finish(resume_panic(task));
        }
    }

    /// Returns true if the event took effect.
    fn finish(&mut self, (event_id, result): Finished) -> bool {
        self.in_flight.remove(&event_id);
        self.processor.report("inbox", &result);
        matches!(result, Ok(Outcome::Applied))
    }

    /// The queues that this instance may take from.
    async fn queues(&self) -> sqlx::Result<Vec<Queue>> {
        let subscription = &self.processor.subscription;
        let mut queues =
            with_db_timeout(queues::list(self.processor.db(), &subscription.durable)).await?;
        queues.retain(|queue| {
            let is_unclaimed = !queue.has_handler && !subscription.keeps_unknown_types;
            self.route(queue).is_some() || is_unclaimed
        });
        Ok(queues)
    }

    fn route(&self, queue: &Queue) -> Option<Arc<Route>> {
        self.processor
            .handlers()
            .find_version(&queue.event_type, queue.event_version)
            .cloned()
    }

    fn window(&self, queue: &Queue) -> Window {
        Window {
            event_type: self.route(queue).map(|route| route.event_type),
            is_retry: queue.failures > 0,
        }
    }

    /// How much of `queue` fits into its window now.
    fn free_capacity(&self, queue: &Queue) -> Capacity {
        let window = self.window(queue);
        let concurrency = self
            .route(queue)
            .filter(|route| route.is_external)
            .map(|route| route.limits.concurrency);
        let size = match (concurrency, window.is_retry) {
            // While some events commit, the next ones are ready for their calls.
            (Some(concurrency), false) => concurrency.saturating_mul(2),
            (Some(concurrency), true) => concurrency,
            (None, false) => usize::MAX,
            (None, true) => MAX_LOCAL_RETRIES,
        };
        let mut free = Capacity {
            events: size.min(self.processor.config.prefetch),
            bytes: MAX_WINDOW_BYTES,
        };
        for event in self
            .in_flight
            .values()
            .filter(|event| event.window == window)
        {
            free.events = free.events.saturating_sub(1);
            free.bytes = free.bytes.saturating_sub(event.bytes);
        }
        Capacity {
            events: if free.bytes == 0 {
                0
            } else {
                free.events.min(queue.due)
            },
            ..free
        }
    }

    /// Claims events, and spawns a task for each.
    async fn start(&mut self, queue: &Queue, capacity: Capacity) -> sqlx::Result<()> {
        if capacity.events == 0 {
            return Ok(());
        }
        let consumer = self.processor.consumer();
        let in_flight: Vec<Uuid> = self.in_flight.keys().copied().collect();
        let claim = queues::claim(
            self.processor.db(),
            consumer,
            queue,
            capacity,
            &self.lease,
            &in_flight,
        );
        let window = self.window(queue);
        for claimed in with_db_timeout(claim).await? {
            let bytes = claimed.message.payload.len();
            self.in_flight.insert(
                claimed.event_id,
                WindowSlot {
                    window: window.clone(),
                    bytes,
                },
            );
            let work = self.processor.submit(claimed.message, Some(claimed.state));
            self.tasks
                .spawn(async move { (claimed.event_id, work.await) });
        }
        Ok(())
    }

    async fn renew_lease(&mut self) -> sqlx::Result<()> {
        if self.renewed_at.elapsed() < self.lease.duration / 4 {
            return Ok(());
        }
        let started_at = Instant::now();
        let in_flight: Vec<Uuid> = self.in_flight.keys().copied().collect();
        if !in_flight.is_empty() {
            let consumer = self.processor.consumer();
            with_db_timeout(queues::renew(
                self.processor.db(),
                consumer,
                &self.lease,
                &in_flight,
            ))
            .await?;
        }
        self.renewed_at = started_at;
        Ok(())
    }

    /// Short enough to renew the lease in time.
    fn max_interval(&self) -> Duration {
        MAX_POLL_INTERVAL
            .min(self.lease.duration / 2)
            .min(self.processor.config.backoff.max)
            .max(MIN_POLL_INTERVAL)
    }
}
