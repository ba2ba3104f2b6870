//! Helpers for locks and tasks.

use std::sync::{Mutex, MutexGuard, PoisonError};

/// Locks `mutex`, even if a panic has poisoned it. That is safe because no critical section of this
/// crate leaves its data inconsistent.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Returns the result of a subtask, or panics if the subtask has panicked or was cancelled. Tokio
/// catches the panic of a spawned task, so without this the supervisor would never learn of it.
pub(crate) fn resume_panic<T>(result: Result<T, tokio::task::JoinError>) -> T {
    result.unwrap_or_else(|error| {
        std::panic::resume_unwind(
            error
                .try_into_panic()
                .unwrap_or_else(|error| Box::new(error)),
        )
    })
}
