//! Durations in messages.

use std::time::Duration;

use jiff::{Span, SpanRound, Unit};

/// Writes a duration as a setting takes it, such as `14d` or `1m 30s`.
pub fn format_duration(duration: Duration) -> String {
    let in_days = SpanRound::new().largest(Unit::Day).days_are_24_hours();
    match Span::try_from(duration).and_then(|span| span.round(in_days)) {
        Ok(span) => format!("{span:#}"),
        // jiff ends at 20,000 years.
        Err(_) => "for ever".to_owned(),
    }
}
