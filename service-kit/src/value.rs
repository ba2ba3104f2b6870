//! Parsers for the values of settings.

use std::net::SocketAddr;
use std::time::Duration;

use crate::start::StartError;

/// Reads `250ms`, `30s`, `7d`. Refuses zero, because no setting can use it.
pub fn duration(text: &str) -> Result<Duration, String> {
    let duration = duration_or_zero(text)?;
    if duration.is_zero() {
        return Err("must be more than zero".to_owned());
    }
    Ok(duration)
}

pub fn duration_or_zero(text: &str) -> Result<Duration, String> {
    // humantime reads `5M` as five months, but whoever writes it usually means minutes.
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
    let duration = humantime::parse_duration(text).map_err(|error| error.to_string())?;
    // humantime's year has 365.25 days.
    if duration > Duration::from_hours(36_525 * 24) {
        return Err("must be at most 100 years".to_owned());
    }
    Ok(duration)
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
        assert_eq!(duration("250ms"), Ok(Duration::from_millis(250)));
        assert_eq!(duration("30s"), Ok(Duration::from_secs(30)));
        assert_eq!(duration("7d"), Ok(Duration::from_secs(7 * 86_400)));
        assert!(duration("100years").is_ok());
        for wrong in ["", "7", "0s", "-1s", "soon", "100years 1s", "9999999999d"] {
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
