//! The repairs that operators have previewed or started, in the memory of the UI.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use uuid::Uuid;

use super::repair::Preview;
use super::report::RepairReport;
use crate::admin::OperatorError;

/// A new preview pushes out the oldest ones that are not running, to stay within both limits.
const MAX_JOBS: usize = 100;
const MAX_EVENTS: i64 = 100_000;

/// While this many repairs run, a new preview is refused.
const MAX_RUNNING: usize = 10;

/// The newest repairs, oldest first.
#[derive(Clone, Default)]
pub(super) struct Jobs(Arc<Mutex<VecDeque<Arc<Job>>>>);

pub(super) struct Job {
    pub id: Uuid,
    pub preview: Preview,
    progress: Mutex<JobState>,
}

#[derive(Clone, Default)]
pub(super) struct JobState {
    pub has_started: bool,
    /// The number of events that the repair has worked through.
    pub done: usize,
    /// Set once the repair has ended.
    pub result: Option<Result<RepairReport, String>>,
}

impl Jobs {
    pub fn add(&self, preview: Preview) -> Result<Arc<Job>, OperatorError> {
        let mut jobs = lock(&self.0);
        if jobs.iter().filter(|job| job.is_running()).count() >= MAX_RUNNING {
            let reason = "too many repairs are running: wait until one has ended";
            return Err(OperatorError::Refused(reason.to_owned()));
        }
        while !has_room(&jobs, &preview)
            && let Some(oldest) = jobs.iter().position(|job| !job.is_running())
        {
            jobs.remove(oldest);
        }
        let job = Arc::new(Job {
            id: Uuid::new_v4(),
            preview,
            progress: Mutex::default(),
        });
        jobs.push_back(Arc::clone(&job));
        Ok(job)
    }

    pub fn get(&self, id: Uuid) -> Option<Arc<Job>> {
        lock(&self.0).iter().find(|job| job.id == id).cloned()
    }
}

fn has_room(jobs: &VecDeque<Arc<Job>>, preview: &Preview) -> bool {
    let idle = jobs.iter().filter(|job| !job.is_running());
    let events: i64 = idle.map(|job| job.preview.count).sum();
    jobs.len() < MAX_JOBS && events + preview.count <= MAX_EVENTS
}

impl Job {
    /// Returns true for the first caller, who must then run the repair.
    pub fn start(&self) -> bool {
        !std::mem::replace(&mut lock(&self.progress).has_started, true)
    }

    pub fn advance(&self, done: usize) {
        lock(&self.progress).done = done;
    }

    pub fn end(&self, result: Result<RepairReport, String>) {
        lock(&self.progress).result = Some(result);
    }

    pub fn progress(&self) -> JobState {
        lock(&self.progress).clone()
    }

    fn is_running(&self) -> bool {
        let progress = lock(&self.progress);
        progress.has_started && progress.result.is_none()
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
