//! The failing components of a process, each with its reason.

use std::collections::BTreeMap;
use std::error::Error;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use tokio::sync::watch;

use crate::db::DbErrorClass;
use crate::util::error::error_chain;
use crate::util::sync::lock;

/// A shorter failure is not shown, because a retry repairs most failures.
const GRACE_PERIOD: Duration = Duration::from_secs(3);

/// A failure that is not reported again expires, because no work is left that could succeed.
const FAILURE_TTL: Duration = Duration::from_secs(40);

/// The failing components of a process. All clones share them.
#[derive(Debug, Clone, Default)]
pub struct Health {
    failures: Arc<Mutex<BTreeMap<String, Failure>>>,
    warnings: Arc<Mutex<BTreeMap<String, String>>>,
    /// Changes with each reported error of class [`DbErrorClass::Session`].
    pub(crate) session_errors: watch::Sender<()>,
}

#[derive(Debug)]
struct Failure {
    reason: String,
    started_at: Instant,
    reported_at: Instant,
    /// Shown at once and until it recovers.
    is_sticky: bool,
    is_logged: bool,
}

impl Health {
    /// Shows `component` as failed until it recovers.
    pub fn fail(&self, component: &str, reason: impl Into<String>) {
        self.update(component, reason.into(), |failure| failure.is_sticky = true);
    }

    /// Reports the result of work that is retried. A failure is shown and logged once it has lasted
    /// 3 s.
    pub fn report<T, E: Error + 'static>(&self, component: &str, result: &Result<T, E>) {
        match result {
            Ok(_) => self.recover(component),
            Err(error) => {
                self.report_failure(component, error_chain(error), DbErrorClass::of(error))
            }
        }
    }

    /// Reports a failure as [`Health::report`] does. `class` is that of its database error, if it
    /// has one.
    #[doc(hidden)]
    pub fn report_failure(
        &self,
        component: &str,
        reason: impl Into<String>,
        class: Option<DbErrorClass>,
    ) {
        if class == Some(DbErrorClass::Session) {
            self.session_errors.send_replace(());
        }
        self.update(component, reason.into(), |failure| {
            if !failure.is_logged && failure.started_at.elapsed() >= GRACE_PERIOD {
                // The line is about the component, so it gets no ids from the current span.
                tracing::warn!(
                    parent: None,
                    reason = failure.reason,
                    "{component} fails; the process tries again until it succeeds"
                );
                failure.is_logged = true;
            }
        });
    }

    /// Ends the failure of `component`.
    pub fn recover(&self, component: &str) {
        if let Some(Failure {
            started_at,
            is_logged: true,
            ..
        }) = lock(&self.failures).remove(component)
        {
            tracing::info!(
                parent: None,
                failed_seconds = started_at.elapsed().as_secs_f64(),
                "{component} succeeds again"
            );
        }
    }

    /// Returns true if the last report of `component` was a failure.
    pub fn is_failing(&self, component: &str) -> bool {
        lock(&self.failures).contains_key(component)
    }

    /// The failure reasons by component; empty if healthy.
    pub fn reasons(&self) -> BTreeMap<String, String> {
        let mut reasons = BTreeMap::new();
        for (component, failure) in lock(&self.failures).iter() {
            let age = failure.started_at.elapsed();
            if failure.is_sticky {
                reasons.insert(component.clone(), failure.reason.clone());
            } else if age >= GRACE_PERIOD && failure.reported_at.elapsed() < FAILURE_TTL {
                reasons.insert(
                    component.clone(),
                    format!("fails for {} s: {}", age.as_secs(), failure.reason),
                );
            }
        }
        reasons
    }

    /// Sets or clears the warning of `component`, and logs a new one. A warning is for something that
    /// works but that an operator should know about, such as a test account in place of a real one.
    pub fn set_warning(&self, component: &str, warning: Option<&str>) {
        let mut warnings = lock(&self.warnings);
        let Some(warning) = warning else {
            warnings.remove(component);
            return;
        };
        let previous = warnings.insert(component.to_owned(), warning.to_owned());
        if previous.as_deref() != Some(warning) {
            tracing::warn!("{warning}");
        }
    }

    /// The warnings by component. A process with warnings is still healthy.
    pub fn warnings(&self) -> BTreeMap<String, String> {
        lock(&self.warnings).clone()
    }

    fn update(&self, component: &str, reason: String, change: impl FnOnce(&mut Failure)) {
        let now = Instant::now();
        let new = Failure {
            reason: String::new(),
            started_at: now,
            reported_at: now,
            is_sticky: false,
            is_logged: false,
        };
        let mut failures = lock(&self.failures);
        let failure = failures.entry(component.to_owned()).or_insert(new);
        failure.reason = reason;
        failure.reported_at = now;
        change(failure);
    }
}
