//! Standard error behind a queue. A reader that hangs, a closed pipe and a full disk cost lines of the log; they never
//! stop a request, a shutdown or the process.

use std::backtrace::{Backtrace, BacktraceStatus};
use std::io::{self, Write};
use std::sync::LazyLock;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{Sender, channel};
use std::time::{Duration, Instant};
use std::{panic, thread};

use crate::telemetry::metrics::LOG_DROPPED;

/// The number of bytes that may wait for their reader.
const QUEUE_LIMIT: usize = 1024 * 1024;

/// How long [`Stderr::flush`] waits for the reader.
const FLUSHED_WITHIN: Duration = Duration::from_millis(500);

static QUEUED_BYTES: AtomicUsize = AtomicUsize::new(0);

static QUEUE: LazyLock<Sender<Vec<u8>>> = LazyLock::new(|| {
    let (queue, lines) = channel::<Vec<u8>>();
    let writing = move || {
        for line in lines {
            if io::stderr().write_all(&line).is_err() {
                count_dropped_line();
            }
            QUEUED_BYTES.fetch_sub(line.len(), Ordering::AcqRel);
        }
    };
    // Without a thread, the queue has no reader and refuses every line.
    let _ = thread::Builder::new().name("stderr".to_owned()).spawn(writing);
    queue
});

/// Takes each write as one line. Drops and counts the line if the queue is full or standard error refuses it.
#[derive(Debug)]
pub(crate) struct Stderr;

impl Write for Stderr {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let is_full = QUEUED_BYTES.fetch_add(line.len(), Ordering::AcqRel) > QUEUE_LIMIT;
        if is_full || QUEUE.send(line.to_vec()).is_err() {
            QUEUED_BYTES.fetch_sub(line.len(), Ordering::AcqRel);
            count_dropped_line();
        }
        Ok(line.len())
    }

    /// Waits for the reader, but not for ever. Call it before the process ends.
    fn flush(&mut self) -> io::Result<()> {
        let started = Instant::now();
        while QUEUED_BYTES.load(Ordering::Acquire) > 0 && started.elapsed() < FLUSHED_WITHIN {
            thread::sleep(Duration::from_millis(1));
        }
        Ok(())
    }
}

fn count_dropped_line() {
    metrics::counter!(LOG_DROPPED).increment(1);
}

/// Writes the last words of a program.
pub(crate) fn print_error(line: &str) {
    let _ = Stderr.write_all(format!("{line}\n").as_bytes());
    let _ = Stderr.flush();
}

/// Sends the message of each panic through the queue too, because Rust's own hook waits for the reader.
pub(crate) fn queue_panic_messages() {
    panic::set_hook(Box::new(|panic| {
        let backtrace = Backtrace::capture();
        let message = match backtrace.status() {
            BacktraceStatus::Captured => format!("{panic}\n{backtrace}\n"),
            _ => format!("{panic}\n"),
        };
        let _ = Stderr.write_all(message.as_bytes());
    }));
}
