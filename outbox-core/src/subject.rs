//! NATS subject filters: `*` matches one token, and `>` all that follow.

/// The type is one token, so that `<prefix>.*` matches every event.
pub(crate) fn of_event(prefix: &str, event_type: &str) -> String {
    format!("{prefix}.{}", event_type.replace('.', "_"))
}

/// Returns true if `filter` matches every subject that `other` matches.
pub(crate) fn covers(filter: &str, other: &str) -> bool {
    compare(filter, other, false)
}

/// Returns true if some subject matches both.
pub(crate) fn overlaps(filter: &str, other: &str) -> bool {
    compare(filter, other, true)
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
        assert_eq!((covers(filter, other), overlaps(filter, other)), expected, "{filter} {other}");
    }
}
