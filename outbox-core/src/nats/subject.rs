//! Builds subjects, and compares subject filters as the broker does.
//!
//! A subject such as `orders.OrderCreated` consists of *tokens* with dots between them. In a
//! filter, `*` matches exactly one token, and `>` matches one or more tokens at the end.

/// Returns the subject of an event. Dots in the event type become `_`, so that the type is one
/// token and `<prefix>.*` matches every event.
pub fn of_event(prefix: &str, event_type: &str) -> String {
    format!("{prefix}.{}", event_type.replace('.', "_"))
}

/// Returns true if `filter` matches every subject that `other` matches. For example, `orders.*`
/// covers `orders.OrderCreated`, but does not cover `orders.>`.
pub fn covers(filter: &str, other: &str) -> bool {
    compare(filter, other, false)
}

/// Returns true if at least one subject matches both filters.
pub fn overlaps(filter: &str, other: &str) -> bool {
    compare(filter, other, true)
}

/// Returns a filter that matches every subject of both filters, and perhaps more subjects. For
/// example, the union of `orders.OrderCreated` and `orders.OrderCancelled` is `orders.>`. An empty
/// `filter` matches everything.
pub(crate) fn union(filter: &str, other: &str) -> String {
    if filter.is_empty() || covers(filter, other) {
        return filter.to_owned();
    }
    if covers(other, filter) {
        return other.to_owned();
    }
    // The result is the common prefix and `>`. Since `>` needs at least one token, the last token
    // of a filter is never part of that prefix: `a.b.>` would not match `a.b`.
    let prefixes = [filter, other].map(|filter| {
        filter
            .split_inclusive('.')
            .filter(|token| token.ends_with('.'))
    });
    let [one, other] = prefixes;
    let common: String = one
        .zip(other)
        .take_while(|(one, other)| one == other)
        .map(|(token, _)| token)
        .collect();
    format!("{common}>")
}

fn compare(filter: &str, other: &str, other_may_be_wider: bool) -> bool {
    let mut others = other.split('.');
    for token in filter.split('.') {
        match (token, others.next()) {
            (">", Some(_)) => return true,
            (_, Some(">")) => return other_may_be_wider,
            (_, Some("*")) if other_may_be_wider => {}
            (_, Some(other)) if token == "*" || token == other => {}
            _ => return false,
        }
    }
    others.next().is_none()
}

#[test]
fn wildcards_match_as_at_the_broker() {
    for (filter, other, expected) in [
        ("a.>", "a.*.c", (true, true)),
        ("a.*", "a.>", (false, true)),
        ("a.b", "a.*", (false, true)),
        ("a.*", "a.b.c", (false, false)),
        ("a.>", "a", (false, false)),
    ] {
        assert_eq!(
            (covers(filter, other), overlaps(filter, other)),
            expected,
            "{filter} {other}"
        );
    }
}

#[test]
fn a_union_covers_both_filters() {
    for (filter, other, expected) in [
        ("a.b", "a.*", "a.*"),
        ("a.>", "a.b", "a.>"),
        ("a.b.c", "a.b.d", "a.b.>"),
        ("a.b", "a.b.c", "a.>"),
        ("a.b", "c.b", ">"),
        ("", "a.b", ""),
    ] {
        assert_eq!(union(filter, other), expected, "{filter} {other}");
    }
}
