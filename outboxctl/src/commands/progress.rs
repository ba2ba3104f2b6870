//! Progress and cancellation of long-running commands.

use std::io::{self, IsTerminal, Write};
use std::time::{Duration, Instant};

use futures::FutureExt;
use tokio_util::sync::CancellationToken;

const LOG_INTERVAL: Duration = Duration::from_secs(5);

/// Rewrites one line at a terminal; elsewhere adds a line from time to time.
pub struct Progress {
    done: &'static str,
    is_terminal: bool,
    has_line: bool,
    shown_at: Instant,
}

impl Progress {
    /// `done` is a verb such as "removed".
    pub fn new(done: &'static str) -> Self {
        Self {
            done,
            is_terminal: io::stderr().is_terminal(),
            has_line: false,
            shown_at: Instant::now(),
        }
    }

    pub fn show(&mut self, count: i64, of: Option<i64>) {
        let of = of.map(|of| format!(" of {of}")).unwrap_or_default();
        let line = format!("{} {count}{of}", self.done);
        // A closed standard error must not stop the work.
        if self.is_terminal {
            self.has_line = true;
            let _ = write!(io::stderr(), "\r{line}");
        } else if self.shown_at.elapsed() > LOG_INTERVAL {
            self.shown_at = Instant::now();
            let _ = writeln!(io::stderr(), "{line}");
        }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        if self.has_line {
            let _ = writeln!(io::stderr());
        }
    }
}

/// Cancelled by SIGINT or SIGTERM, so that a command can stop between two steps.
pub fn cancel_on_signal() -> CancellationToken {
    let token = CancellationToken::new();
    let guard = token.clone().drop_guard();
    tokio::spawn(service_kit::stop_signal().map(|()| drop(guard)));
    token
}
