//! Why a process cannot work: the reasons of its parts, and an error as one line.

use std::collections::BTreeMap;
use std::error::Error;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use sqlx::error::DatabaseError;

/// Work that fails for a shorter time does not make the process unready, because a retry repairs most failures.
const STEADY_AFTER: Duration = Duration::from_secs(3);

/// Readiness ignores a failure if this time passes without another try, because the work has nothing left to do.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(30);

/// The reasons why a process is not ready. All clones share them.
#[derive(Debug, Clone, Default)]
pub struct Health(Arc<Mutex<BTreeMap<String, Failure>>>);

#[derive(Debug)]
struct Failure {
    reason: String,
    /// For work that is tried again.
    retries: Option<Retries>,
}

#[derive(Debug, Clone, Copy)]
struct Retries {
    first_failed: Instant,
    last_failed: Instant,
    is_logged: bool,
}

impl Health {
    /// Makes the process not ready until `part` recovers.
    pub fn fail(&self, part: &str, reason: impl Into<String>) {
        self.lock().insert(part.to_owned(), Failure { reason: reason.into(), retries: None });
    }

    /// Reports whether the work of `part` succeeded, if the process tries it again after a failure. If the work fails for
    /// some seconds, the process is not ready until it succeeds. The log has a line for its failure and its success.
    pub fn report<T, E: Error>(&self, part: &str, result: &Result<T, E>) {
        match result {
            Ok(_) => self.recover(part),
            Err(error) => self.report_failure(part, error_chain(error)),
        }
    }

    /// The work of `part` failed; see [`Health::report`].
    pub fn report_failure(&self, part: &str, reason: impl Into<String>) {
        let (reason, now) = (reason.into(), Instant::now());
        let mut failures = self.lock();
        let before = failures.get(part).and_then(|failure| failure.retries);
        let mut retries = before.unwrap_or(Retries { first_failed: now, last_failed: now, is_logged: false });
        retries.last_failed = now;
        if !retries.is_logged && retries.is_steady() {
            tracing::warn!(reason, "{part} fails; the process tries again until it succeeds");
            retries.is_logged = true;
        }
        failures.insert(part.to_owned(), Failure { reason, retries: Some(retries) });
    }

    /// Ends the failure of `part`.
    pub fn recover(&self, part: &str) {
        let ended = self.lock().remove(part);
        if let Some(Retries { first_failed, is_logged: true, .. }) = ended.and_then(|failure| failure.retries) {
            tracing::info!(failed_seconds = first_failed.elapsed().as_secs_f64(), "{part} succeeds again");
        }
    }

    /// Did the last work of `part` fail?
    pub fn is_failing(&self, part: &str) -> bool {
        self.lock().contains_key(part)
    }

    /// The reasons by part; empty when the process is ready.
    pub fn reasons(&self) -> BTreeMap<String, String> {
        self.lock().iter().filter_map(|(part, failure)| Some((part.clone(), failure.text()?))).collect()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, Failure>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Failure {
    /// `None` if a retry may still repair it, or if no work is left that could fail.
    fn text(&self) -> Option<String> {
        let Some(retries) = self.retries else { return Some(self.reason.clone()) };
        let is_shown = retries.is_steady() && retries.last_failed.elapsed() < FORGOTTEN_AFTER;
        is_shown.then(|| format!("fails for {} s: {}", retries.first_failed.elapsed().as_secs(), self.reason))
    }
}

impl Retries {
    fn is_steady(&self) -> bool {
        self.first_failed.elapsed() >= STEADY_AFTER
    }
}

/// An error with its causes, on one line. It leaves out a cause that the error already quotes, and the line of
/// PostgreSQL's own source that sqlx adds to a message.
pub fn error_chain(error: &dyn Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        let reason = error.to_string();
        if !text.contains(&reason) {
            text = format!("{text}: {reason}");
        }
        if let Some(refusal) = error.downcast_ref::<Box<dyn DatabaseError>>() {
            text = text.replace(&reason, refusal.message());
        }
        cause = error.source();
    }
    text
}
