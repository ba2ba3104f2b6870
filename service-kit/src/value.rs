//! Parsers for the values of settings.

use std::net::SocketAddr;
use std::time::Duration;

use jiff::{Span, SpanRelativeTo, Unit};

use crate::start::StartError;

/// 365.25 days and 30.44 days. jiff gives a year or a month no length without a date.
const YEAR: Duration = Duration::from_secs(31_557_600);
const MONTH: Duration = Duration::from_secs(2_630_016);

/// Reads `250ms`, `30s`, `7d`. Refuses zero, because no setting can use it.
pub fn duration(text: &str) -> Result<Duration, String> {
    let duration = duration_or_zero(text)?;
    if duration.is_zero() {
        return Err("must be more than zero".to_owned());
    }
    Ok(duration)
}

pub fn duration_or_zero(text: &str) -> Result<Duration, String> {
    // Some tools read `5M` as five months, but whoever writes it usually means minutes.
    if text
        .split(|c: char| !c.is_alphabetic())
        .any(|unit| unit == "M")
    {
        let minutes = text.trim().replace('M', "m");
        let months = text.trim().replace('M', "months");
        return Err(format!(
            "write {minutes} for minutes, or {months} for months"
        ));
    }
    if text == "0" {
        return Ok(Duration::ZERO);
    }
    // jiff itself would refuse `1.5d` and `30s 1m`, so it gets only the unit of each part.
    let characters = Vec::from_iter(text.trim().chars());
    let parts = characters.chunk_by(|a, b| !a.is_alphabetic() || b.is_alphabetic());
    let duration = parts
        .map(|part| number_and_unit(&String::from_iter(part)))
        .reduce(|sum, part| sum?.checked_add(part?))
        .flatten()
        .ok_or("must be a number with a unit, such as 250ms, 30s, 5m, 2h or 7d")?;
    (duration <= 100 * YEAR).ok_or("must be at most 100 years")?;
    Ok(duration)
}

fn number_and_unit(text: &str) -> Option<Duration> {
    let text = text.replace(char::is_whitespace, "");
    let (number, unit) = text.split_at(text.find(char::is_alphabetic)?);
    let unit: Span = format!("1{unit}").parse().ok()?;
    let seconds = match (unit.get_years(), unit.get_months()) {
        (1, _) => YEAR.as_secs_f64(),
        (_, 1) => MONTH.as_secs_f64(),
        _ => (unit.total((Unit::Second, SpanRelativeTo::days_are_24_hours()))).ok()?,
    };
    Duration::try_from_secs_f64(number.parse::<f64>().ok()? * seconds).ok()
}

/// Reads the address of a listener.
pub fn address(text: &str) -> Result<SocketAddr, &'static str> {
    text.parse()
        .map_err(|_| "must be an IP address and a port, such as 0.0.0.0:8080 or [::]:8080")
}

/// Resolves a secret: `file:PATH` is the file's current content, and anything else is literal.
/// White space around the secret is removed, because `echo` and most editors add a newline. So is a
/// byte order mark, which some editors on Windows add.
pub fn secret(setting: &str, value: &str) -> Result<String, StartError> {
    let value = trim(value);
    value
        .strip_prefix("file:")
        .map_or_else(|| Ok(value.to_owned()), |path| read_file(setting, path))
}

pub fn read_file(setting: &str, path: &str) -> Result<String, StartError> {
    let text = std::fs::read_to_string(path)
        .map_err(|error| StartError::setting(setting, format!("{path}: {error}")))?;
    Ok(trim(&text).to_owned())
}

fn trim(text: &str) -> &str {
    text.trim_matches(|c: char| c.is_whitespace() || c == '\u{feff}')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_written_with_their_unit() {
        for (text, milliseconds) in [
            ("250ms", 250),
            ("0.3s", 300),
            (" 30 secs ", 30_000),
            ("30s 1m", 90_000),
            ("1h30m", 5_400_000),
            ("1.5d", 129_600_000),
            ("2weeks", 1_209_600_000),
            ("2000µs", 2),
            ("1month", 2_630_016_000),
            ("100years", 3_155_760_000_000),
        ] {
            assert_eq!(duration(text), Ok(Duration::from_millis(milliseconds)));
        }
        assert_eq!(duration_or_zero("0"), Ok(Duration::ZERO));
        for wrong in [
            "",
            "7",
            "0s",
            "-1s",
            "1h 5",
            "1m s",
            "2h ago",
            "soon",
            "100years 1s",
            "9999999999d",
        ] {
            assert!(duration(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn a_capital_m_is_refused_with_both_of_its_meanings() {
        for (text, advice) in [
            ("5M", "write 5m for minutes, or 5months for months"),
            (
                "1h 30 M",
                "write 1h 30 m for minutes, or 1h 30 months for months",
            ),
            ("2M30s", "write 2m30s for minutes, or 2months30s for months"),
        ] {
            assert_eq!(duration(text), Err(advice.to_owned()));
        }
        assert!(duration("5months").is_ok());
    }

    #[test]
    fn white_space_around_a_secret_or_in_its_file_is_removed() {
        let folder = test_support::private_folder("secret").unwrap();
        let path = folder.path().join("key");
        std::fs::write(&path, "\u{feff}\t two words \r\n\n").unwrap();
        for value in [
            " two words\n".to_owned(),
            format!("file:{}\n", path.display()),
        ] {
            assert_eq!(secret("KEY", &value).unwrap(), "two words");
        }
    }
}
