//! Formatting for the CLI and the web UI.

use std::fmt::Display;
use std::time::Duration;

use serde_json::Value;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

/// Untrusted bytes as text. Invalid UTF-8 becomes `\xff`. Characters that could control a terminal
/// or disguise text become `\u{1b}`. Line feeds and tabs stay.
pub fn escape(bytes: impl AsRef<[u8]>) -> String {
    let mut text = String::new();
    for chunk in bytes.as_ref().utf8_chunks() {
        for character in chunk.valid().chars() {
            if is_deceptive(character) {
                text.extend(character.escape_unicode())
            } else {
                text.push(character)
            }
        }
        text += &chunk.invalid().escape_ascii().to_string();
    }
    text
}

fn is_deceptive(character: char) -> bool {
    (character.is_control() && !matches!(character, '\n' | '\t'))
        || matches!(character, '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2060}'..='\u{206f}' | '\u{feff}')
}

/// Like [`escape`], on one line.
pub fn escape_line(text: impl Display) -> String {
    escape(text.to_string())
        .replace('\n', "\\n")
        .replace('\t', "\\t")
}

/// Quotes `text` for a command that an operator pastes into a shell. Publishers choose types and
/// keys, so they may contain anything.
pub fn shell_word(text: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_./".contains(c);
    if text.chars().all(is_plain) {
        return text.to_owned();
    }
    // Between plain quotes, the escape that we print for such a character would be another key.
    if escape_line(text) != text {
        return format!("$'{}'", text.as_bytes().escape_ascii());
    }
    format!("'{}'", text.replace('\'', r"'\''"))
}

/// The strings and numbers of a serialized row, by name.
pub fn fields(row: &impl serde::Serialize) -> Vec<(String, String)> {
    let Ok(Value::Object(fields)) = serde_json::to_value(row) else {
        return Vec::new();
    };
    fields
        .into_iter()
        .filter_map(|(name, value)| match value {
            Value::String(text) => Some((name, text)),
            Value::Number(number) => Some((name, number.to_string())),
            _ => None,
        })
        .collect()
}

pub fn url(path: &str, query: &[(&str, &str)]) -> String {
    format!(
        "{path}?{}",
        serde_urlencoded::to_string(query).unwrap_or_default()
    )
}

pub fn rate(events_per_minute: i64) -> String {
    format!("{:.1}/s", events_per_minute as f64 / 60.0)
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
    let Ok(time) = OffsetDateTime::parse(text, &Rfc3339) else {
        return text.to_owned();
    };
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
    outbox_core::internal::shared::format_duration(rounded)
}

/// The time from one step to another: `4.2 ms`, `12.3 s`, and from a minute on as a [`duration`].
pub fn elapsed(seconds: f64) -> String {
    match seconds {
        ..1.0 => format!("{:.1} ms", seconds * 1e3),
        ..60.0 => format!("{seconds:.1} s"),
        _ => duration(seconds),
    }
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
        assert_eq!(
            time("2026-01-02T03:04:05.678901+00:00"),
            "2026-01-02T03:04:05Z"
        );
        assert_eq!(time("infinity"), "infinity");
    }

    #[test]
    fn a_duration_is_shown_to_the_second_or_millisecond() {
        assert_eq!(
            [0.0421, 8.059, 3723.9].map(duration),
            ["42ms", "8s", "1h 2m 3s"]
        );
    }

    #[test]
    fn a_late_step_is_not_shown_in_milliseconds() {
        assert_eq!(
            [0.0042, 12.337, 125.5].map(elapsed),
            ["4.2 ms", "12.3 s", "2m 5s"]
        );
    }

    #[test]
    fn a_size_is_shown_in_its_largest_unit() {
        assert_eq!(
            [0, 1023, 1536, 5 << 40].map(size),
            ["0 B", "1023 B", "1.5 KiB", "5.0 TiB"]
        );
    }
}
