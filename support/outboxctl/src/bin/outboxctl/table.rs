//! Tables for people: rows under headers, each with details below it.

use std::fmt::{self, Display};

use anstyle::Style;

use crate::text::{BAD, BOLD, COLUMNS, DIM, GOOD, WARNING, detail, printable};

/// The space between two columns.
const GAP: usize = 2;

/// One place of a table.
#[derive(Debug, Clone)]
pub(crate) struct Cell {
    text: String,
    style: Style,
}

impl<T: Display> From<T> for Cell {
    fn from(value: T) -> Self {
        Self { text: printable(value), style: Style::new() }
    }
}

impl Cell {
    fn width(&self) -> usize {
        self.text.chars().count()
    }
}

/// A cell for a value that may be missing.
pub(crate) fn optional(value: &Option<impl Display>) -> Cell {
    value.as_ref().map_or_else(|| Cell { text: "–".to_owned(), style: DIM }, Cell::from)
}

/// The state of an event.
pub(crate) fn state(state: &str) -> Cell {
    let style = match state {
        "failed" | "dead letter" => BAD,
        "blocked" | "scheduled" | "parked" => WARNING,
        "published" | "processed" => GOOD,
        _ => Style::new(),
    };
    Cell { style, ..Cell::from(state) }
}

/// Columns as wide as their widest cell. If the table would not fit a terminal, its widest column gets less, and a
/// cell that is longer gets a line of its own.
#[derive(Debug)]
pub(crate) struct Table<const N: usize> {
    headers: [&'static str; N],
    rows: Vec<Row<N>>,
    is_wide: bool,
}

#[derive(Debug)]
struct Row<const N: usize> {
    cells: [Cell; N],
    details: String,
}

impl<const N: usize> Table<N> {
    pub(crate) fn new(headers: [&'static str; N]) -> Self {
        Self { headers, rows: Vec::new(), is_wide: false }
    }

    /// Each row on one line, however long.
    pub(crate) fn wide(self) -> Self {
        Self { is_wide: true, ..self }
    }

    pub(crate) fn of<T>(headers: [&'static str; N], items: &[T], cells: impl Fn(&T) -> [Cell; N]) -> Self {
        let mut table = Self::new(headers);
        items.iter().for_each(|item| table.row(cells(item)));
        table
    }

    pub(crate) fn row(&mut self, cells: [Cell; N]) {
        self.rows.push(Row { cells, details: String::new() });
    }

    /// Adds a line below the last row.
    pub(crate) fn detail(&mut self, line: impl Display) {
        if let Some(row) = self.rows.last_mut() {
            row.details += &detail(line);
        }
    }

    fn widths(&self) -> [usize; N] {
        let width = |column: usize| {
            let cells = self.rows.iter().map(|row| row.cells[column].width());
            cells.chain([self.headers[column].len()]).max().unwrap_or_default()
        };
        let mut widths: [usize; N] = std::array::from_fn(width);
        let too_much = (widths.iter().sum::<usize>() + GAP * (N - 1)).saturating_sub(COLUMNS);
        if !self.is_wide
            && too_much > 0
            && let Some(widest) = (0..N).max_by_key(|column| widths[*column])
        {
            widths[widest] = widths[widest].saturating_sub(too_much).max(self.headers[widest].len());
        }
        widths
    }
}

impl<const N: usize> Display for Table<N> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let widths = self.widths();
        let headers = self.headers.map(|header| Cell { text: header.to_uppercase(), style: BOLD });
        let header = Row { cells: headers, details: String::new() };
        for Row { cells, details } in std::iter::once(&header).chain(&self.rows) {
            for (column, cell) in cells.iter().enumerate() {
                let Cell { text, style } = cell;
                let (is_last, is_too_long) = (column + 1 == N, cell.width() > widths[column]);
                if is_last && is_too_long {
                    f.write_str("\n  ")?;
                }
                write!(f, "{style}{text}{style:#}")?;
                if is_last {
                    continue;
                }
                if is_too_long {
                    let next = widths[..=column].iter().map(|width| width + GAP).sum();
                    write!(f, "\n{:next$}", "")?;
                } else {
                    write!(f, "{:1$}", "", widths[column] - cell.width() + GAP)?;
                }
            }
            write!(f, "\n{details}")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_are_aligned_and_control_characters_are_not_printed() {
        let mut table = Table::new(["a", "state"]);
        table.row(["x\u{1b}[2Jy\n".into(), state("failed")]);
        table.detail("why\nit is");
        table.row(["longer than that".into(), state("ready")]);
        let plain = anstream::adapter::strip_str(&table.to_string()).to_string();
        assert_eq!(plain, "A                 STATE\nx [2Jy            failed\n  why it is\nlonger than that  ready\n");
    }

    #[test]
    fn a_long_cell_gets_a_line_of_its_own_unless_the_table_is_wide() {
        let (long, type_name) = ("x".repeat(70), "T".repeat(60));
        let mut table = Table::new(["worker", "leased", "expired"]);
        table.row([(&long).into(), 1.into(), 0.into()]);
        table.row(["short".into(), 2.into(), 0.into()]);
        let lines: Vec<String> = table.to_string().lines().map(str::to_owned).collect();
        assert!(lines.iter().all(|line| line.chars().count() <= COLUMNS + BOLD.to_string().len() * 6), "{lines:#?}");
        assert_eq!(lines[1], long);
        assert_eq!(table.wide().to_string().lines().count(), 3);

        let mut table = Table::new(["event", "type"]);
        table.row(["0197a5c0-0000-7000-8000-000000000001".into(), (&type_name).into()]);
        assert!(table.to_string().ends_with(&format!("\n  {type_name}\n")), "{table}");
    }
}
