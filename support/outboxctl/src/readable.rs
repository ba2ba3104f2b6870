//! Numbers, times and foreign text in a form that people read.

use std::fmt::Display;
use std::time::Duration;

use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

/// Text from events and errors without control characters, which could break a table or command the terminal.
pub fn printable(text: impl Display) -> String {
    text.to_string().chars().map(|c| if c.is_control() { ' ' } else { c }).collect()
}

/// A time to the second, in UTC.
pub fn time(text: &str) -> String {
    match text.split_at_checked(19) {
        Some((to_the_second, rest)) if !rest.is_empty() => format!("{to_the_second}Z"),
        _ => text.to_owned(),
    }
}

/// The time from `text` until now, in its largest unit: `5s`, `3m`, `2h`, `4d`.
pub fn age(text: &str) -> String {
    let Ok(time) = OffsetDateTime::parse(text, &Rfc3339) else { return text.to_owned() };
    let seconds = (OffsetDateTime::now_utc() - time).whole_seconds().max(0);
    match seconds {
        0..60 => format!("{seconds}s"),
        60..3_600 => format!("{}m", seconds / 60),
        3_600..86_400 => format!("{}h", seconds / 3_600),
        _ => format!("{}d", seconds / 86_400),
    }
}

/// A duration to the second, or to the millisecond if it is shorter than a second.
pub fn duration(seconds: f64) -> String {
    let duration = Duration::from_secs_f64(seconds.max(0.0));
    let rounded = match duration.as_secs() {
        0 => Duration::from_millis(duration.as_millis() as u64),
        seconds => Duration::from_secs(seconds),
    };
    humantime::format_duration(rounded).to_string()
}

/// A number of bytes, such as `1.5 MiB`.
pub fn size(bytes: u64) -> String {
    let mut size = bytes as f64;
    for unit in ["B", "KiB", "MiB", "GiB"] {
        if size < 1024.0 {
            let digits = usize::from(unit != "B");
            return format!("{size:.digits$} {unit}");
        }
        size /= 1024.0;
    }
    format!("{size:.1} TiB")
}

/// "1 event", "2 events".
pub fn events(count: i64) -> String {
    counted(count, "event")
}

/// "1 dead letter", "2 dead letters".
pub fn counted(count: i64, what: &str) -> String {
    format!("{count} {what}{}", if count == 1 { "" } else { "s" })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_is_shown_to_the_second() {
        assert_eq!(time("2026-01-02T03:04:05.678901+00:00"), "2026-01-02T03:04:05Z");
        assert_eq!(time("infinity"), "infinity");
    }

    #[test]
    fn a_duration_is_shown_to_the_second_or_millisecond() {
        assert_eq!([0.0421, 8.059, 3723.9].map(duration), ["42ms", "8s", "1h 2m 3s"]);
    }

    #[test]
    fn a_size_is_shown_in_its_largest_unit() {
        assert_eq!([0, 1023, 1536, 5 << 40].map(size), ["0 B", "1023 B", "1.5 KiB", "5.0 TiB"]);
    }
}
