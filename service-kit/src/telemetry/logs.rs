//! A lossy log queue, so that a blocked standard error never blocks the service.

use std::io::{self, Write};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tracing_appender::non_blocking::{NonBlocking, NonBlockingBuilder, WorkerGuard};

use super::metrics::LOG_DROPPED;

pub fn queue() -> (NonBlocking, WorkerGuard) {
    NonBlockingBuilder::default()
        .buffered_lines_limit(4096)
        .finish(CountingStderr)
}

/// Returns the writer for one line, and counts queue overflows.
pub fn writer(queue: &NonBlocking) -> NonBlocking {
    static COUNTED: AtomicUsize = AtomicUsize::new(0);
    let dropped = queue.error_counter().dropped_lines();
    metrics::counter!(LOG_DROPPED)
        .increment(dropped.saturating_sub(COUNTED.fetch_max(dropped, Ordering::Relaxed)) as u64);
    queue.clone()
}

/// Uses a thread, because the guard of a full queue prints to standard output, which may block too.
pub fn flush(guard: Option<WorkerGuard>) {
    let (sender, receiver) = std::sync::mpsc::channel::<()>();
    std::thread::spawn(|| drop((guard, sender)));
    let _ = receiver.recv_timeout(Duration::from_millis(500));
}

/// tracing-appender ignores write errors.
struct CountingStderr;

impl Write for CountingStderr {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        io::stderr()
            .write(line)
            .inspect_err(|_| metrics::counter!(LOG_DROPPED).increment(1))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
