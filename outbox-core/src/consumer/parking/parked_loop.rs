//! The parked loop, which gives parked events their next attempt. The broker does not deliver a
//! parked event again, because its message is acknowledged. So this loop claims the due events from
//! `parked_events` and gives them to the processor, where they take the same path as new events.
//!
//! The loop claims only events that can start soon. The others stay in the database, where they
//! cost no memory and any instance can take them. If 100,000 events are parked during an outage,
//! the loop holds only as many of them as the handler's limits allow to run.
//!
//! [`store`] groups the parked events into *queues*, by event type, version and number of
//! failures. Each poll goes through the queues, beginning with those that have the fewest failures:
//!
//! 1. The poll skips a queue if its events wait for another release, or if the handler is paused.
//! 2. The poll claims as many events as the handler's *window* has room for. A window limits the
//!    parked events that one handler has in flight.
//! 3. From a queue of retries, the poll claims no more than the handler's retry budget allows.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::task::JoinSet;
use tokio::time::sleep_until;
use uuid::Uuid;

use super::leases::ParkedLeases;
use super::store::{self, Capacity, Queue};
use super::unhandled::UnhandledReport;
use crate::consumer::handlers::Route;
use crate::consumer::inbox::ParkedClaim;
use crate::consumer::process::Processor;
use crate::consumer::releases::{event_types, other_filters};
use crate::consumer::step::{ConsumerError, Outcome};
use crate::db::with_db_timeout;
use crate::util::sync::resume_panic;

/// The poll interval while due events wait for the retry budget or for room in their window.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The poll interval while no event is due soon. The interval can be long, because this instance
/// wakes its own loop whenever it makes an event due. The poll only has to find the events that
/// another instance or an operator has made due.
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(4);

/// After an event has succeeded, the loop waits this long for further successes before it refills
/// the window. A poll after each event would cost as much as the event itself, and events that are
/// claimed together also share their lookups.
const REFILL_LINGER: Duration = Duration::from_millis(50);

const ERROR_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The total size of the payloads that one window may hold in memory.
const MAX_WINDOW_BYTES: usize = 8 * 1024 * 1024;

/// The size of the retry window of a handler that has no external call. Such retries wait only for
/// a database connection, so a larger window would only make the next retry wait longer.
const MAX_LOCAL_RETRIES: usize = 8;

pub struct ParkedLoop {
    processor: Arc<Processor>,
    leases: Arc<ParkedLeases>,
    tasks: JoinSet<Finished>,
    in_flight: HashMap<Uuid, WindowSlot>,
    unhandled: UnhandledReport,
}

type Finished = (Uuid, Result<Outcome, ConsumerError>);

struct WindowSlot {
    window: Window,
    bytes: usize,
}

/// Names a group of claimed events that share a limit on their number and size. Each event type has
/// one window for first attempts and one for retries. So slow retries hold back neither the first
/// attempts of their own type nor the events of another type.
#[derive(Clone, PartialEq)]
struct Window {
    /// `None` for the event types without a handler, which share their windows.
    event_type: Option<&'static str>,
    is_retry: bool,
}

impl ParkedLoop {
    pub fn new(processor: Arc<Processor>) -> Self {
        Self {
            leases: Arc::new(ParkedLeases::new(processor.config.ack_wait)),
            processor,
            tasks: JoinSet::new(),
            in_flight: HashMap::new(),
            unhandled: UnhandledReport::default(),
        }
    }

    /// Runs until the processor stops, and then finishes the events in flight.
    pub async fn run(mut self) {
        let keep_leases = self.keep_leases();
        let work = async {
            while !self.processor.stopped.is_cancelled() {
                let next_poll = self.poll().await;
                self.processor.report("parked events", &next_poll);
                self.wait(next_poll.unwrap_or(ERROR_POLL_INTERVAL)).await;
            }
            while let Some(task) = self.tasks.join_next().await {
                self.finish(&resume_panic(task));
            }
        };
        tokio::select! {
            () = work => {}
            never = keep_leases => never,
        }
    }

    /// Processes up to 100 due events of each queue, and returns the number of processed events.
    /// The retry budget does not apply, because the caller sets the pace.
    pub async fn run_once(mut self) -> Result<usize, ConsumerError> {
        let keep_leases = self.keep_leases();
        let work = async {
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
        };
        tokio::select! {
            processed = work => processed,
            never = keep_leases => never,
        }
    }

    /// Returns the future that renews the leases. The future runs concurrently with the polls, so
    /// that a slow poll cannot make a renewal late.
    fn keep_leases(&self) -> impl Future<Output = !> + use<> {
        let processor = Arc::clone(&self.processor);
        let leases = Arc::clone(&self.leases);
        async move { leases.keep(processor.db(), processor.consumer()).await }
    }

    /// Claims and starts the events that may start now. Returns the time until the next poll.
    async fn poll(&mut self) -> Result<Duration, ConsumerError> {
        // A copy of the database has the original's parked events, and would repeat their calls.
        if !self.processor.admission().get().allows_writes() {
            return Ok(MIN_POLL_INTERVAL);
        }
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
            if let Some(route) = route.filter(|_| queue.failures > 0 && queue.due > 0) {
                capacity.events = route.limits.withdraw_retries(capacity.events);
            }
            self.start(&queue, capacity).await?;
        }
        Ok(next_poll)
    }

    /// Returns after `interval`, or earlier if there may be more events to claim. Meanwhile this
    /// function collects the tasks that have finished.
    async fn wait(&mut self, interval: Duration) {
        let mut deadline = tokio::time::Instant::now() + interval;
        loop {
            let task = tokio::select! {
                Some(task) = self.tasks.join_next() => task,
                () = self.processor.wake_parked_loop().notified() => break,
                () = self.processor.stopped.cancelled() => break,
                () = sleep_until(deadline) => break,
            };
            let finished = resume_panic(task);
            self.finish(&finished);
            // Only a success brings the next poll forward, because a success frees room in the
            // window and adds tokens to the retry budget. Polling at once after each error would be
            // a busy loop.
            if !matches!(finished, (_, Ok(Outcome::Applied))) {
                continue;
            }
            if self.tasks.is_empty() {
                break;
            }
            deadline = deadline.min(tokio::time::Instant::now() + REFILL_LINGER);
        }
        while let Some(task) = self.tasks.try_join_next() {
            self.finish(&resume_panic(task));
        }
    }

    /// Frees the event's place in its window, and stops renewing the event's lease.
    fn finish(&mut self, (event_id, result): &Finished) {
        self.in_flight.remove(event_id);
        self.leases.forget(*event_id);
        self.processor.report("inbox", result);
    }

    /// Lists the queues whose events this release handles or skips, and reports the others. An event
    /// that is skipped must still be processed, or its successors would wait for ever.
    async fn queues(&mut self) -> sqlx::Result<Vec<Queue>> {
        let processor = &self.processor;
        let list = store::list(processor.db(), processor.consumer());
        let (left, own): (Vec<_>, _) = with_db_timeout(list)
            .await?
            .into_iter()
            .partition(|queue| self.must_wait(queue));
        self.unhandled
            .update(processor.consumer(), processor.handlers(), &left);
        Ok(own)
    }

    fn must_wait(&self, queue: &Queue) -> bool {
        let Queue {
            event_type,
            event_version,
            known,
            ..
        } = queue;
        match other_filters::filter_of(event_type) {
            Some(filter) => other_filters::must_wait(&self.processor.subscription, filter, *known),
            None => event_types::must_wait(
                self.processor.handlers(),
                event_type,
                *event_version,
                *known,
            ),
        }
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

    /// Returns how many events and bytes of `queue` fit into the queue's window now.
    fn free_capacity(&self, queue: &Queue) -> Capacity {
        let window = self.window(queue);
        let concurrency = self
            .route(queue)
            .filter(|route| route.is_external)
            .map(|route| route.limits.concurrency);
        let size = match (concurrency, window.is_retry) {
            // Twice the concurrency, so that the next events are ready to make their calls while
            // the previous events commit.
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
        let claim = store::claim(
            self.processor.db(),
            consumer,
            queue,
            capacity,
            self.leases.id,
            self.leases.duration,
            &in_flight,
        );
        let claimed_at = Instant::now();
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
            let parked = ParkedClaim {
                state: claimed.state,
                lease: Some(self.leases.hold(claimed.event_id, claimed_at)),
            };
            let work = self.processor.submit(claimed.message, Some(parked));
            self.tasks
                .spawn(async move { (claimed.event_id, work.await) });
        }
        Ok(())
    }

    /// The longest time between two polls. A service that is configured with a short backoff or a
    /// short lease expects quick retries and takeovers, so its loop also polls more often.
    fn max_interval(&self) -> Duration {
        MAX_POLL_INTERVAL
            .min(self.leases.duration / 2)
            .min(self.processor.config.backoff.max)
            .max(MIN_POLL_INTERVAL)
    }
}
