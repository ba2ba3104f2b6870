//! Lets concurrent requests share one transaction, and keeps one bad request from failing the others.

use std::error::Error as StdError;
use std::fmt;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::sync::Semaphore;
use tokio::time::timeout;
use tracing::{Instrument, Span};

use super::progress::RunProgress;
use super::{Error, Outbox};
use crate::db::batcher::{BatchError, Batcher};
use crate::db::{is_refusal, lower_timeouts_sql, may_be_lock_timeout, with_db_timeout};
use crate::telemetry::error_chain;

/// A group that has not reached its commit after this time rolls back, so that one slow request does
/// not hold the others up.
const GROUP_TIMEOUT: Duration = Duration::from_secs(1);

/// - If somebody holds a lock that one request needs, the whole group would wait for it.
/// - A statement would run on after `GROUP_TIMEOUT`, and keep its locks. Its own timeout is a little
///   longer, or a function that ignores an error in a savepoint could commit without that step.
/// - A process that freezes would keep the locks of all its requests.
const GROUP_LIMITS: [(&str, Duration); 3] = [
    ("lock_timeout", Duration::from_millis(100)),
    ("statement_timeout", Duration::from_millis(1100)),
    (
        "idle_in_transaction_session_timeout",
        Duration::from_secs(3),
    ),
];

/// How long a request that runs alone waits for a lock in its first try.
const BRIEF_TRY: Duration = Duration::from_millis(25);

/// How long a request waits for its second try to begin. Meanwhile it holds no connection. With a
/// lock timeout of two seconds, the request still ends before service-kit's `HTTP_RESPONSE_TIMEOUT`.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(5);

/// Limits how many requests wait for a lock at once. Without the limit:
///
/// 1. An import locks one product, which ten customers a second try to order.
/// 2. Each of those requests keeps its connection while it waits, so soon they hold all connections.
/// 3. The orders for other products wait too, although they need no lock.
#[derive(Debug)]
pub(super) struct SecondTries {
    connections: Semaphore,
    lock_timeout: Duration,
}

impl SecondTries {
    pub fn new(connections: u32, lock_timeout: Duration) -> Self {
        Self {
            connections: Semaphore::new(connections.div_ceil(2) as usize),
            lock_timeout,
        }
    }
}

/// Gathers concurrent requests into groups, and runs your function once for each group, so that the
/// requests pay for one commit.
///
/// You write an ordinary transaction that takes a slice of requests, and returns one result for each,
/// in their order. A request that comes alone is a slice of one, and waits for nobody. The requests
/// that arrive while earlier groups are still running form the next group, of at most 250.
///
/// # If a group fails
///
/// The function runs again for each request alone if it returns an error of its own or panics, if the
/// database refuses a statement or the commit, if the group waits 100 ms for a lock, or if it has not
/// reached its commit after a second. So a plain `return Err(OutOfStock)` refuses only the requests
/// that get that error alone too. For the same reason, change nothing outside the transaction.
///
/// Nothing runs again if the group may have committed, or in an outage, when more transactions would
/// only add to the load. Each request of the group then gets [`Error::Group`].
///
/// # If a request needs a lock
///
/// With a handle from [`Outbox::for_requests`], such as that of service-kit, a request that runs alone
/// first waits only 25 ms for a lock. If that is not enough, your function runs once more, and waits for the
/// handle's whole lock timeout. Such second tries may use half of the handle's connections, and a request
/// fails if it gets none of those within five seconds. With any other handle, a request that runs alone
/// waits like any transaction.
///
/// Keep the database's error as the `source` of yours, so that the library can recognise an outage
/// and a lock timeout.
///
/// # What a group shares
///
/// A setting such as a tenant's would hold for the whole group, so use none. The log lines and spans of a
/// group belong to none of its requests.
///
/// Begin your transaction on the `Outbox` that your function gets. A statement straight on the pool has
/// none of these time limits, and is repeated if your function fails after it. PostgreSQL applies no
/// time limit to a commit either, so end your function with `SET CONSTRAINTS its_name IMMEDIATE` if a
/// deferred trigger can be slow.
///
/// # Examples
///
/// ```
/// # #[derive(serde::Serialize, serde::Deserialize)]
/// # struct UserRegistered { user_id: uuid::Uuid }
/// # impl outbox_core::DomainEvent for UserRegistered {
/// #     const AGGREGATE: &'static str = "user";
/// #     const TYPE: &'static str = "UserRegistered";
/// # }
/// use outbox_core::{Error, EventContext, GroupCommit, Outbox};
/// use uuid::Uuid;
///
/// async fn register(outbox: &Outbox, requests: &[EventContext]) -> Result<Vec<Uuid>, Error> {
///     let ids: Vec<Uuid> = requests.iter().map(|_| Uuid::now_v7()).collect();
///     let mut tx = outbox.begin_new(&EventContext::new("register")).await?;
///     sqlx::query("INSERT INTO users (id) SELECT unnest($1)").bind(&ids).execute(&mut *tx).await?;
///     for (context, &user_id) in requests.iter().zip(&ids) {
///         tx.with_context(context).append(user_id, 1, &UserRegistered { user_id })?;
///     }
///     tx.commit().await?;
///     Ok(ids)
/// }
///
/// # async fn example(outbox: Outbox) -> Result<(), Error> {
/// // Create it once, and share it between your requests.
/// let users = GroupCommit::new(outbox, |outbox, requests| Box::pin(register(outbox, requests)));
/// let user_id = users.submit(EventContext::new("request-1")).await?;
/// # Ok(())
/// # }
/// ```
pub struct GroupCommit<T, R, E> {
    runner: Arc<Runner<T, R, E>>,
    /// `None` if each request is a group of its own.
    batcher: Option<Groups<T, R, E>>,
}

/// Each request comes with its span, in which it runs if it is alone.
type Groups<T, R, E> = Batcher<(T, Span), Reply<T, R, E>, E>;

/// The application's function, and the outbox that it writes to.
struct Runner<T, R, E> {
    outbox: Outbox,
    write: Write<T, R, E>,
}

type Write<T, R, E> = for<'a> fn(&'a Outbox, &'a [T]) -> BoxFuture<'a, Result<Vec<R>, E>>;

/// What a group has done with one of its requests.
enum Reply<T, R, E> {
    Done(R),
    /// The group has rolled back, and the error does not say which request is at fault.
    RepeatAlone(T),
    /// The request was alone, and its brief try has ended with this error of a lock.
    MetLock(T, E),
}

/// How a run of the application's function has failed.
enum Failure<E> {
    /// Nothing has committed, and another run may succeed.
    Repeatable(E),
    Final(E),
}

impl<T, R, E> GroupCommit<T, R, E>
where
    T: Send + Sync + 'static,
    R: Send + 'static,
    E: StdError + From<Error> + Send + Sync + 'static,
{
    /// Spawns the task that gathers the requests for `write`. Dropping the value cancels that task and
    /// its running groups.
    pub fn new(outbox: Outbox, write: Write<T, R, E>) -> Self {
        let runner = Arc::new(Runner { outbox, write });
        let shared = Arc::clone(&runner);
        let batcher = Batcher::spawn(move |requests| Arc::clone(&shared).write_group(requests));
        Self {
            runner,
            batcher: Some(batcher),
        }
    }

    /// Makes each request a group of its own, which runs at once, in the caller's task.
    #[must_use]
    pub fn with_groups_of_one(self) -> Self {
        Self {
            batcher: None,
            ..self
        }
    }

    /// Returns the result of `request` when its transaction has ended. If you stop waiting, the
    /// other requests of its group are not affected, and your own may or may not commit.
    ///
    /// # Errors
    /// The error that your function has returned for this request alone, or [`Error::Group`]. A run of
    /// your function has the time limit of [`with_db_timeout`].
    pub async fn submit(&self, request: T) -> Result<R, E> {
        let Some(batcher) = &self.batcher else {
            return self.runner.write_alone(request).await;
        };
        match batcher.submit((request, Span::current())).await {
            Ok(Reply::Done(result)) => Ok(result),
            Ok(Reply::RepeatAlone(request)) => self.runner.write_alone(request).await,
            Ok(Reply::MetLock(request, error)) => self.runner.second_try(request, error).await,
            Err(BatchError::Alone(error)) => Err(error),
            Err(error) => Err(Error::Group(error.into()).into()),
        }
    }
}

impl<T, R, E: StdError + From<Error> + 'static> Runner<T, R, E> {
    async fn write_group(self: Arc<Self>, group: Vec<(T, Span)>) -> Result<Vec<Reply<T, R, E>>, E> {
        let (mut requests, spans): (Vec<T>, Vec<Span>) = group.into_iter().unzip();
        if let [span] = &spans[..] {
            let request = requests.swap_remove(0);
            return match self.first_try(&request).instrument(span.clone()).await {
                Ok(result) => Ok(vec![Reply::Done(result)]),
                Err(Failure::Final(error)) => Err(error),
                // The second try is left to the caller's task, where it holds up no group.
                Err(Failure::Repeatable(error)) => Ok(vec![Reply::MetLock(request, error)]),
            };
        }
        match self.run_group(&requests).await {
            Ok(results) => Ok(results.into_iter().map(Reply::Done).collect()),
            Err(Failure::Final(error)) => Err(error),
            Err(Failure::Repeatable(error)) => {
                tracing::debug!(
                    error = error_chain(&error),
                    "a group has failed; each of its requests gets its own transaction"
                );
                Ok(requests.into_iter().map(Reply::RepeatAlone).collect())
            }
        }
    }

    async fn write_alone(&self, request: T) -> Result<R, E> {
        match self.first_try(&request).await {
            Ok(result) => Ok(result),
            Err(Failure::Final(error)) => Err(error),
            Err(Failure::Repeatable(error)) => self.second_try(request, error).await,
        }
    }

    /// Runs the function for one request. The try is brief if the handle allows a second one.
    async fn first_try(&self, request: &T) -> Result<R, Failure<E>> {
        let progress = RunProgress::default();
        let brief = self.outbox.second_tries.is_some().then_some(BRIEF_TRY);
        let result = self.run_alone(request, brief, &progress).await;
        result.map_err(|error| {
            if may_be_lock_timeout(&error) && !progress.may_have_committed() {
                Failure::Repeatable(error)
            } else {
                Failure::Final(error)
            }
        })
    }

    /// Lets the request wait in PostgreSQL's own queue for the lock, where it keeps its place. Returns
    /// `error`, that of the first try, if the request gets no second one.
    async fn second_try(&self, request: T, error: E) -> Result<R, E> {
        let Some(tries) = &self.outbox.second_tries else {
            return Err(error);
        };
        let Ok(_permit) = timeout(QUEUE_TIMEOUT, tries.connections.acquire()).await else {
            return Err(error);
        };
        let progress = RunProgress::default();
        self.run_alone(&request, Some(tries.lock_timeout), &progress)
            .await
    }

    async fn run_group(&self, requests: &[T]) -> Result<Vec<R>, Failure<E>> {
        let progress = RunProgress::default();
        let run = AssertUnwindSafe(self.run(requests, &GROUP_LIMITS, &progress));
        let error = tokio::select! {
            biased;
            () = progress.overdue(GROUP_TIMEOUT) => Error::Group("it is too slow".into()).into(),
            result = run.catch_unwind() => match result {
                Ok(Ok(results)) => return Ok(results),
                Ok(Err(error)) => error,
                Err(_panic) => Error::Group(Box::new(BatchError::<Error>::Panicked)).into(),
            },
        };
        // If the function has failed after its commit, a repeat would apply each request twice.
        if progress.may_have_committed() || !is_refusal(&error) {
            return Err(Failure::Final(error));
        }
        Err(Failure::Repeatable(error))
    }

    async fn run_alone(
        &self,
        request: &T,
        lock_timeout: Option<Duration>,
        progress: &RunProgress,
    ) -> Result<R, E> {
        let limit = lock_timeout.map(|limit| ("lock_timeout", limit));
        let requests = std::slice::from_ref(request);
        let mut results = self.run(requests, limit.as_slice(), progress).await?;
        assert_eq!(results.len(), 1, "each request needs one result");
        Ok(results.swap_remove(0))
    }

    async fn run(
        &self,
        requests: &[T],
        limits: &[(&str, Duration)],
        progress: &RunProgress,
    ) -> Result<Vec<R>, E> {
        let outbox = Outbox {
            settings: format!("{}{}", self.outbox.settings, lower_timeouts_sql(limits)).into(),
            progress: progress.clone(),
            ..self.outbox.clone()
        };
        let write = (self.write)(&outbox, requests);
        with_db_timeout(write.map(Ok::<_, Error>)).await?
    }
}

impl<T, R, E> fmt::Debug for GroupCommit<T, R, E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("GroupCommit").finish_non_exhaustive()
    }
}
