//! The events that an action touches, as a table.

use outboxctl::{Scope, TypeScope};

use crate::table::{Cell, Table, optional};
use crate::text::{time, warning};

/// The scope by type, and in all.
pub(crate) fn scope(scope: &Scope) -> String {
    if scope.total.events == 0 {
        return String::new();
    }
    let mut table = Table::new(["type", "events", "aggregates", "oldest", "newest"]);
    for part in &scope.types {
        table.row(cells(optional(&part.event_type), part));
    }
    if scope.types.len() > 1 {
        table.row(cells("all".into(), &scope.total));
    }
    table.to_string()
}

fn cells(name: Cell, part: &TypeScope) -> [Cell; 5] {
    let time = |text: &Option<String>| optional(&text.as_deref().map(time));
    [name, part.events.into(), part.aggregates.into(), time(&part.oldest), time(&part.newest)]
}

/// The last line of a dry run that would change `count` things.
pub(crate) fn nothing_changed(count: i64) -> String {
    match count {
        0 => "Nothing was changed: there is nothing to do.\n".to_owned(),
        _ => warning("Nothing was changed. Add --yes to do it."),
    }
}
