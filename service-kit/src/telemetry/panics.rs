//! Prints the message of a panic through the log's queue.
//!
//! Rust's default hook writes straight to standard error. If nobody reads the log, that write
//! blocks the thread that has panicked, so on two cores, two panics would stop all requests.

use std::backtrace::{Backtrace, BacktraceStatus};
use std::io::Write;
use std::panic::{PanicHookInfo, set_hook, take_hook};
use std::sync::Weak;

use tokio::runtime::{Handle, RuntimeFlavor};
use tracing_appender::non_blocking::NonBlocking;

use super::logs;

/// Installs a hook that prints each panic, and then calls the application's hook, if it has one.
///
/// A hook stays for the life of the process, but `queue` ends when `Service::serve` returns. From
/// then on, the default hook prints the message.
pub fn install_hook(queue: Weak<NonBlocking>) {
    // `take_hook` leaves the default hook behind, so its second call returns that one. If the
    // comparison ever missed that the two are the same, a panic would merely be printed twice.
    let previous_hook = take_hook();
    let default_hook = take_hook();
    let has_own_hook = !std::ptr::eq(&*previous_hook, &*default_hook);
    set_hook(Box::new(move |panic| {
        match queue.upgrade() {
            Some(queue) => {
                let message = describe(panic, has_own_hook);
                let _ = logs::writer(&queue).write_all(message.as_bytes());
            }
            None => default_hook(panic),
        }
        if has_own_hook {
            allow_blocking(|| previous_hook(panic));
        }
    }));
}

fn describe(panic: &PanicHookInfo<'_>, has_own_hook: bool) -> String {
    let thread = std::thread::current();
    let name = thread.name().unwrap_or("<unnamed>");
    // An application's hook may call the default hook, which holds the standard library's lock on
    // backtraces while it writes. If that write blocks, a capture here would block too. So we leave
    // the backtrace to the application's hook.
    let backtrace = if has_own_hook {
        Backtrace::disabled()
    } else {
        Backtrace::capture()
    };
    match backtrace.status() {
        BacktraceStatus::Captured => format!("thread '{name}' {panic}\n{backtrace}\n"),
        _ => format!("thread '{name}' {panic}\n"),
    }
}

/// An application's hook may block too. Sentry's hook, for example, ends by calling the default
/// hook. So a worker thread of tokio first hands its other tasks over to a new thread.
///
/// Anywhere else, `block_in_place` may panic, and a panic within a hook aborts the process.
fn allow_blocking(hook: impl FnOnce()) {
    let is_multi_thread = |runtime: Handle| runtime.runtime_flavor() == RuntimeFlavor::MultiThread;
    if Handle::try_current().is_ok_and(is_multi_thread) && tokio::runtime::worker_index().is_some()
    {
        tokio::task::block_in_place(hook);
    } else {
        hook();
    }
}
