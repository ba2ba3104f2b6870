//! The progress of a long command, on standard error.

use std::io::{self, IsTerminal, Write};
use std::time::{Duration, Instant};

/// How often a line of progress appears if standard error is not a terminal.
const PERIOD: Duration = Duration::from_secs(5);

/// Rewrites one line at a terminal; elsewhere adds a line from time to time.
pub(crate) struct Meter {
    done: &'static str,
    is_terminal: bool,
    has_line: bool,
    shown_at: Instant,
}

impl Meter {
    /// `done` says what happened to what is counted, such as "removed".
    pub(crate) fn new(done: &'static str) -> Self {
        Self { done, is_terminal: io::stderr().is_terminal(), has_line: false, shown_at: Instant::now() }
    }

    pub(crate) fn show(&mut self, count: i64, of: Option<i64>) {
        let of = of.map(|of| format!(" of {of}")).unwrap_or_default();
        let line = format!("{} {count}{of}", self.done);
        // A closed standard error must not stop the work.
        if self.is_terminal {
            self.has_line = true;
            let _ = write!(io::stderr(), "\r{line}");
        } else if self.shown_at.elapsed() > PERIOD {
            self.shown_at = Instant::now();
            let _ = writeln!(io::stderr(), "{line}");
        }
    }
}

impl Drop for Meter {
    fn drop(&mut self) {
        if self.has_line {
            let _ = writeln!(io::stderr());
        }
    }
}
