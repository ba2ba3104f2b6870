//! A command's answer: text for people, JSON for programs, and an exit code.

use std::io::{self, ErrorKind, Write};
use std::process::ExitCode;

use serde::Serialize;
use serde_json::Value;

/// What a command found or did, in both forms.
#[derive(Debug)]
pub(crate) struct Answer {
    json: Value,
    text: String,
    has_problem: bool,
}

impl Answer {
    pub(crate) fn new(json: &impl Serialize, text: String) -> Self {
        // It cannot fail: every key is a string, and no serialiser here returns an error.
        let json = serde_json::to_value(json).unwrap_or_default();
        Self { json, text, has_problem: false }
    }

    /// Replaces the text.
    pub(crate) fn with_text(self, text: String) -> Self {
        Self { text, ..self }
    }

    /// With a problem, the exit code is 1.
    pub(crate) fn with_problem(self, has_problem: bool) -> Self {
        Self { has_problem: self.has_problem || has_problem, ..self }
    }

    /// Prints the answer; in colour only at a terminal. A reader that closes the pipe, as `head` does, has seen
    /// enough.
    pub(crate) fn print(&self, as_json: bool) -> ExitCode {
        let mut out = anstream::stdout();
        let printed = if as_json { writeln!(out, "{:#}", self.json) } else { write!(out, "{}", self.text) };
        match printed.and_then(|()| out.flush()) {
            Err(error) if error.kind() != ErrorKind::BrokenPipe => {
                print_error(&format!("cannot write to standard output: {error}"));
                ExitCode::FAILURE
            }
            _ => ExitCode::from(u8::from(self.has_problem)),
        }
    }
}

/// Writes one line to standard error.
pub(crate) fn print_error(line: &str) {
    // `eprintln!` would panic if standard error were closed.
    let _ = writeln!(io::stderr(), "outboxctl: {line}");
}
