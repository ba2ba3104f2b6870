//! Lets concurrent requests share one transaction, and keeps one bad request from failing the others.

use std::error::Error as StdError;
use std::fmt;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures::FutureExt;
use futures::future::BoxFuture;
use tracing::{Instrument, Span};

use super::{Error, Outbox};
use crate::db::batcher::{BatchError, Batcher};
use crate::db::{is_refusal, with_db_timeout};
use crate::telemetry::health::error_chain;

/// If somebody holds a lock that one request needs, the whole group would wait for it. With this
/// limit the group fails instead, and only that request goes on waiting, in its own transaction.
const GROUP_LOCK_TIMEOUT: &str = "SET LOCAL lock_timeout = '100ms'; ";

/// Gathers concurrent requests into groups, and runs your function once for each group, so that the
/// requests pay for one commit.
///
/// You write an ordinary transaction that takes a slice of requests, and returns one result for each,
/// in their order. A request that comes alone is a slice of one, and waits for nobody. The requests
/// that arrive while earlier groups are still running form the next group, of at most 250.
///
/// # If a group fails
///
/// If your function returns an error of its own or panics, or if the database refuses a statement or
/// the commit, the function runs again for each request alone. So a plain `return Err(OutOfStock)`
/// refuses only the requests that get that error alone too. For the same reason, change nothing
/// outside the transaction.
///
/// Nothing runs again after an I/O error, a timeout or an outage, because the group may have
/// committed, or more transactions would only add to the load. Each request of the group then gets
/// [`Error::Group`]. Keep the database's error as the `source` of yours, so that the library can
/// recognise these cases.
///
/// # What a group shares
///
/// A setting such as a tenant's would hold for the whole group, so use none. The log lines and spans of a
/// group belong to none of its requests.
///
/// Begin your transaction on the `Outbox` that your function gets. A group then waits at most 100 ms for
/// a lock, while a request that runs alone waits as long as any other transaction, and no group is
/// repeated after its commit. A statement straight on the pool has neither protection.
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
    writer: Arc<Writer<T, R, E>>,
    /// `None` if each request is a group of its own.
    batcher: Option<Groups<T, R, E>>,
}

/// Each request comes with its span, in which it runs if it is alone.
type Groups<T, R, E> = Batcher<(T, Span), Reply<T, R>, E>;

/// The application's function, and the outbox that it writes to.
struct Writer<T, R, E> {
    outbox: Outbox,
    write: Write<T, R, E>,
}

type Write<T, R, E> = for<'a> fn(&'a Outbox, &'a [T]) -> BoxFuture<'a, Result<Vec<R>, E>>;

/// What a group has done with one of its requests.
enum Reply<T, R> {
    Done(R),
    /// The group has rolled back, and the error does not say which request is at fault.
    RepeatAlone(T),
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
        let writer = Arc::new(Writer { outbox, write });
        let shared = Arc::clone(&writer);
        let batcher = Batcher::spawn(move |requests| Arc::clone(&shared).write_group(requests));
        Self {
            writer,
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
            return self.writer.write_alone(request).await;
        };
        match batcher.submit((request, Span::current())).await {
            Ok(Reply::Done(result)) => Ok(result),
            Ok(Reply::RepeatAlone(request)) => self.writer.write_alone(request).await,
            Err(BatchError::Alone(error)) => Err(error),
            Err(error) => Err(Error::Group(error.into()).into()),
        }
    }
}

impl<T, R, E: StdError + From<Error> + 'static> Writer<T, R, E> {
    async fn write_group(
        self: Arc<Self>,
        mut group: Vec<(T, Span)>,
    ) -> Result<Vec<Reply<T, R>>, E> {
        if group.len() == 1 {
            let (request, span) = group.swap_remove(0);
            let result = self.write_alone(request).instrument(span).await?;
            return Ok(vec![Reply::Done(result)]);
        }
        let requests: Vec<T> = group.into_iter().map(|(request, _)| request).collect();
        let has_committed = Arc::new(AtomicBool::new(false));
        let outbox = Outbox {
            settings: format!("{}{GROUP_LOCK_TIMEOUT}", self.outbox.settings).into(),
            has_committed: Some(Arc::clone(&has_committed)),
            ..self.outbox.clone()
        };
        let result = AssertUnwindSafe(self.run(&outbox, &requests));
        let error = match result.catch_unwind().await {
            Ok(Ok(results)) => return Ok(results.into_iter().map(Reply::Done).collect()),
            Ok(Err(error)) => error,
            Err(_panic) => Error::Group(Box::new(BatchError::<Error>::Panicked)).into(),
        };
        // If the function has failed after its commit, a repeat would apply each request twice.
        if has_committed.load(Ordering::Relaxed) || !is_refusal(&error) {
            return Err(error);
        }
        tracing::debug!(
            error = error_chain(&error),
            "a group has failed; each of its requests gets its own transaction"
        );
        Ok(requests.into_iter().map(Reply::RepeatAlone).collect())
    }

    async fn write_alone(&self, request: T) -> Result<R, E> {
        let mut results = self.run(&self.outbox, &[request]).await?;
        assert_eq!(results.len(), 1, "each request needs one result");
        Ok(results.swap_remove(0))
    }

    async fn run(&self, outbox: &Outbox, requests: &[T]) -> Result<Vec<R>, E> {
        let write = (self.write)(outbox, requests);
        with_db_timeout(write.map(Ok::<_, Error>)).await?
    }
}

impl<T, R, E> fmt::Debug for GroupCommit<T, R, E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("GroupCommit").finish_non_exhaustive()
    }
}
