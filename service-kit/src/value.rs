//! Parsers for the values of settings.

use std::net::SocketAddr;
use std::time::Duration;

use crate::start::StartError;

/// Reads `250ms`, `30s`, `7d`. Refuses zero, because no setting can use it.
pub fn duration(text: &str) -> Result<Duration, String> {
    let duration = humantime::parse_duration(text).map_err(|error| error.to_string())?;
    // humantime's year has 365.25 days.
    let longest = Duration::from_hours(36_525 * 24);
    let is_usable = !duration.is_zero() && duration <= longest;
    is_usable
        .then_some(duration)
        .ok_or_else(|| "must be more than zero and at most 100 years".to_owned())
}

/// Reads the address of a listener.
pub fn address(text: &str) -> Result<SocketAddr, &'static str> {
    text.parse()
        .map_err(|_| "must be an IP address and a port, such as 0.0.0.0:8080 or [::]:8080")
}

/// Resolves a secret: `file:PATH` is the file's current content, and anything else is literal.
pub fn secret(setting: &str, value: &str) -> Result<String, StartError> {
    value
        .strip_prefix("file:")
        .map_or_else(|| Ok(value.to_owned()), |path| read_file(setting, path))
}

pub fn read_file(setting: &str, path: &str) -> Result<String, StartError> {
    let text = std::fs::read_to_string(path)
        .map_err(|error| StartError::setting(setting, format!("{path}: {error}")))?;
    Ok(text.trim_end_matches(['\r', '\n']).to_owned())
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
}
