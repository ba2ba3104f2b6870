//! Lines of text for a terminal: coloured and wrapped.

use std::fmt::Display;

use anstyle::{AnsiColor, Style};
pub(crate) use outboxctl::readable::{age, counted, duration, events, printable, size, time};
use serde_json::Value;
use textwrap::WordSplitter;

pub(crate) const BOLD: Style = Style::new().bold();
pub(crate) const DIM: Style = Style::new().dimmed();
pub(crate) const GOOD: Style = AnsiColor::Green.on_default();
pub(crate) const WARNING: Style = AnsiColor::Yellow.on_default();
pub(crate) const BAD: Style = AnsiColor::Red.on_default();

/// The default width of a terminal window.
pub(crate) const COLUMNS: usize = 80;

/// Where the values of [`field`] begin.
const FIELD_INDENT: &str = "                  ";

/// A line that says that all is well.
pub(crate) fn good(line: impl Display) -> String {
    styled(GOOD, line)
}

/// A line that says what is wrong.
pub(crate) fn bad(line: impl Display) -> String {
    styled(BAD, line)
}

/// A line that the operator should read before acting.
pub(crate) fn warning(line: impl Display) -> String {
    styled(WARNING, line)
}

pub(crate) fn heading(line: impl Display) -> String {
    styled(BOLD, line)
}

/// A line without a colour.
pub(crate) fn line(line: impl Display) -> String {
    wrapped(line, "", "  ")
}

fn styled(style: Style, line: impl Display) -> String {
    format!("{style}{}{style:#}\n", wrapped(line, "", "  ").trim_end())
}

/// An indented line of details below a row of a table.
pub(crate) fn detail(line: impl Display) -> String {
    wrapped(line, "  ", "    ")
}

/// A name and its value.
pub(crate) fn field(name: &str, value: impl Display) -> String {
    let width = FIELD_INDENT.len() - 3;
    wrapped(value, &format!("  {:<width$} ", printable(name)), FIELD_INDENT)
}

/// A name and the JSON text below it, or the plain text if it is no JSON.
pub(crate) fn payload(text: &str) -> String {
    let json: Option<Value> = serde_json::from_str(text).ok();
    let pretty = json.map_or_else(|| text.to_owned(), |json| format!("{json:#}"));
    let lines: String = pretty.lines().map(|line| format!("    {}\n", printable(line))).collect();
    format!("  payload\n{lines}")
}

/// `text` in lines of at most 80 columns. A longer word, such as a URL, keeps a line of its own.
fn wrapped(text: impl Display, first_indent: &str, indent: &str) -> String {
    let options = textwrap::Options::new(COLUMNS).initial_indent(first_indent).subsequent_indent(indent);
    textwrap::fill(&printable(text), options.break_words(false).word_splitter(WordSplitter::NoHyphenation)) + "\n"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_line_is_wrapped_at_80_columns() {
        let text = detail("word ".repeat(40));
        assert!(text.lines().count() == 3 && text.lines().all(|line| line.len() <= COLUMNS), "{text}");
        assert_eq!(field("event", "one\u{1b}[2Jline"), "  event           one [2Jline\n");
    }
}
