//! A command's output: text or JSON, and an exit code.

use std::fmt::Display;
use std::io::{self, ErrorKind, Write};
use std::process::ExitCode;

use anstyle::{AnsiColor, Style};
use serde::Serialize;
use textwrap::WordSeparator;
use textwrap::core::Word;

use crate::admin::{DryRun, Impact};
use crate::format::{escape, escape_line, fields, time};

const WIDTH: usize = 80;
const EXCERPT_ROWS: usize = 100;
/// How the commands begin that a message may end with.
const COMMANDS: [&str; 2] = ["outboxctl ", "nats consumer "];
const BOLD: Style = Style::new().bold();
const GREEN: Style = AnsiColor::Green.on_default();
const YELLOW: Style = AnsiColor::Yellow.on_default();
const RED: Style = AnsiColor::Red.on_default();

/// Every method escapes its input.
#[derive(Default)]
pub struct Output {
    json: String,
    text: String,
    is_dry_run: bool,
    has_problem: bool,
    is_cut_short: bool,
}

#[derive(Serialize)]
struct Change<'a, T> {
    what: &'a str,
    dry_run: bool,
    result: &'a T,
}

impl Output {
    pub fn new(json: &impl Serialize) -> Self {
        // Not through `Value`, which would round the numbers of a payload. Serializing these types
        // cannot fail.
        Self {
            json: serde_json::to_string_pretty(json).unwrap_or_default() + "\n",
            ..Self::default()
        }
    }

    /// The output of a command that changes data.
    pub fn change(command: &str, dry_run: DryRun, result: &impl Serialize) -> Self {
        let is_dry_run = dry_run == DryRun::Yes;
        Self {
            is_dry_run,
            ..Self::new(&Change {
                what: command,
                dry_run: is_dry_run,
                result,
            })
        }
    }

    /// The output of a list. `rows` must have been read with a limit of `limit + 1`, so that a row
    /// too many shows that there are more. That row is removed.
    pub fn list(rows: &mut Vec<impl Serialize>, limit: i64) -> Self {
        let is_cut_short = rows.len() as i64 > limit;
        rows.truncate(limit as usize);
        Self {
            is_cut_short,
            ..Self::new(rows)
        }
    }

    /// "would requeue 2 events", or "requeued 2 events".
    pub fn summary(&mut self, verb: &str, past_tense: &str, object: impl Display) {
        self.line(if self.is_dry_run {
            format!("would {verb} {object}")
        } else {
            format!("{past_tense} {object}")
        });
    }

    pub fn line(&mut self, text: impl Display) {
        self.wrap(Style::new(), "", text);
    }

    pub fn hint(&mut self, text: Option<String>) {
        text.into_iter().for_each(|text| self.line(text));
    }

    pub fn heading(&mut self, text: impl Display) {
        self.wrap(BOLD, "", text);
    }

    pub fn success(&mut self, text: impl Display) {
        self.wrap(GREEN, "", text);
    }

    pub fn warning(&mut self, text: impl Display) {
        self.wrap(YELLOW, "", text);
    }

    /// Also sets the exit code to 1.
    pub fn problem(&mut self, text: impl Display) {
        self.has_problem = true;
        self.wrap(RED, "", text);
    }

    pub fn field(&mut self, name: &str, value: impl Display) {
        self.wrap(Style::new(), &format!("  {name:<18} "), value);
    }

    /// Prints the fields of `row` under their JSON names, except nulls and nested values.
    pub fn fields(&mut self, row: &impl Serialize) {
        for (name, value) in fields(row) {
            self.field(&name, value);
        }
    }

    /// Neither wraps nor indents.
    pub fn verbatim(&mut self, bytes: impl AsRef<[u8]>) {
        self.text += &(escape(bytes) + "\n");
    }

    /// Prints nothing without rows. Cells never wrap, so that ids can be copied.
    pub fn table(&mut self, headers: &[&str], rows: impl IntoIterator<Item = Row>) {
        let rows = Vec::from_iter(rows);
        if rows.is_empty() {
            return;
        }
        let mut table = comfy_table::Table::new();
        table
            .load_style(comfy_table::presets::NOTHING)
            .set_header(headers.iter().map(|name| name.to_uppercase()))
            .add_rows(rows.iter().map(|row| &row.cells));
        for column in table.column_iter_mut() {
            column.set_padding((0, 2));
        }
        if !self.text.is_empty() {
            self.line("");
        }
        let mut lines = table.lines();
        self.text += &format!(
            "{BOLD}{}{BOLD:#}\n",
            lines.next().unwrap_or_default().trim_end()
        );
        for (line, Row { style, details, .. }) in lines.zip(rows) {
            self.text += &format!("{style}{}{style:#}\n", line.trim_end());
            details
                .iter()
                .for_each(|detail| self.wrap(Style::new(), "  ", detail));
        }
    }

    /// A table of the first rows that a change affects. Thousands of rows would push the count off
    /// the screen, and their table needs several times the memory of the change itself.
    pub fn excerpt<T>(&mut self, rows: &[T], table: impl FnOnce(&mut Self, &[T])) {
        let (shown, others) = rows.split_at(rows.len().min(EXCERPT_ROWS));
        table(self, shown);
        if !others.is_empty() {
            self.line(format!("and {} more, which --json lists", others.len()));
        }
    }

    pub fn impact(&mut self, impact: &Impact) {
        let rows = impact
            .types
            .iter()
            .chain((impact.types.len() > 1).then_some(&impact.total))
            .map(|part| {
                let [oldest, newest] =
                    [&part.oldest, &part.newest].map(|at| optional(&at.as_deref().map(time)));
                Row::new(&[
                    &part.event_type.as_deref().unwrap_or("all"),
                    &part.events,
                    &part.aggregates,
                    &oldest,
                    &newest,
                ])
            });
        self.table(&["type", "events", "aggregates", "oldest", "newest"], rows);
    }

    fn wrap(&mut self, style: Style, prefix: &str, text: impl Display) {
        let indent = " ".repeat(prefix.len().max(2));
        let options = textwrap::Options::new(WIDTH)
            .initial_indent(prefix)
            .subsequent_indent(&indent)
            .break_words(false)
            .word_separator(WordSeparator::Custom(words))
            .word_splitter(textwrap::WordSplitter::NoHyphenation);
        self.text += &format!(
            "{style}{}{style:#}\n",
            textwrap::fill(&escape_line(text), options)
        );
    }

    /// Uses colour only on a terminal. A closed pipe, as with `head`, is not an error.
    pub fn print(mut self, as_json: bool) -> ExitCode {
        if self.is_dry_run {
            self.warning("Nothing was changed. Add --yes to apply.");
        }
        if self.is_cut_short {
            const NOTICE: &str = "There are more. Raise --limit to see them, or add a filter.";
            // The JSON is a plain array, which has no place for the notice.
            if as_json {
                log(NOTICE);
            }
            self.warning(NOTICE);
        }
        let result = if as_json {
            write!(io::stdout(), "{}", self.json)
        } else {
            write!(anstream::stdout(), "{}", self.text)
        };
        match result {
            Err(error) if error.kind() != ErrorKind::BrokenPipe => {
                log(format!("cannot write to standard output: {error}"));
                ExitCode::FAILURE
            }
            _ => ExitCode::from(u8::from(self.has_problem)),
        }
    }
}

/// Splits a line into words, but keeps the command at its end in one piece. A shell would run the
/// first line of a wrapped command without the arguments on the second.
fn words(line: &str) -> Box<dyn Iterator<Item = Word<'_>> + '_> {
    let start = COMMANDS.iter().filter_map(|name| line.find(name)).min();
    let (prose, command) = line.split_at(start.unwrap_or(line.len()));
    let words = WordSeparator::AsciiSpace.find_words(prose);
    Box::new(words.chain(start.map(|_| Word::from(command))))
}

pub struct Row {
    cells: Vec<String>,
    details: Vec<String>,
    style: Style,
}

impl Row {
    pub fn new(cells: &[&dyn Display]) -> Self {
        Self {
            cells: cells.iter().map(escape_line).collect(),
            details: Vec::new(),
            style: Style::new(),
        }
    }

    /// Adds lines below the row.
    pub fn details(mut self, lines: impl IntoIterator<Item = impl ToString>) -> Self {
        self.details
            .extend(lines.into_iter().map(|line| line.to_string()));
        self
    }

    pub fn all_fields(self, row: &impl Serialize) -> Self {
        self.details(
            fields(row)
                .iter()
                .map(|(name, value)| format!("{name}: {value}")),
        )
    }

    pub fn colored(self, state: &str) -> Self {
        let style = match state {
            "failed" => RED,
            "blocked" | "scheduled" => YELLOW,
            _ => Style::new(),
        };
        Self { style, ..self }
    }
}

pub fn optional(value: &Option<impl ToString>) -> String {
    value.as_ref().map_or("–".to_owned(), ToString::to_string)
}

/// Unlike `eprintln!`, this does not panic if standard error is closed.
pub fn log(line: impl Display) {
    let _ = writeln!(io::stderr(), "outboxctl: {}", escape_line(line));
}
