//! Helpers for locks and tasks.

use std::sync::{Mutex, MutexGuard, PoisonError};

/// Ignores poisoning: no critical section of this crate leaves its data inconsistent.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Passes the panic of a subtask on to the supervisor.
pub(crate) fn resume_panic<T>(result: Result<T, tokio::task::JoinError>) -> T {
    result.unwrap_or_else(|error| {
        std::panic::resume_unwind(
            error
                .try_into_panic()
                .unwrap_or_else(|error| Box::new(error)),
        )
    })
}
