//! The options `--since` and `--until`.

use clap::Args;
use outboxctl::{Moment, Operator, OperatorError, Selection};
use service_kit::config::duration;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

/// A range of append times.
#[derive(Debug, Args)]
pub(crate) struct TimeRange {
    /// Events appended at this time or later: RFC 3339, or an age such as 2h.
    #[arg(long, value_name = "TIME", value_parser = moment)]
    since: Option<Moment>,
    /// Events appended before this time: RFC 3339, or an age such as 2h.
    #[arg(long, value_name = "TIME", value_parser = moment)]
    until: Option<Moment>,
}

impl TimeRange {
    /// Limits `selection` to this range, by the database's clock.
    pub(crate) async fn limit(&self, operator: &Operator, selection: Selection) -> Result<Selection, OperatorError> {
        let resolve = async |moment: Option<Moment>| match moment {
            Some(moment) => operator.at(moment).await.map(Some),
            None => Ok(None),
        };
        Ok(Selection { since: resolve(self.since).await?, until: resolve(self.until).await?, ..selection })
    }
}

fn moment(text: &str) -> Result<Moment, String> {
    if let Ok(time) = OffsetDateTime::parse(text, &Rfc3339) {
        return Ok(Moment::At(time));
    }
    duration(text)
        .map(Moment::Ago)
        .map_err(|_| "must be a time such as 2026-01-31T12:00:00Z, or an age such as 2h".to_owned())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_time_is_rfc_3339_or_an_age() {
        assert_eq!(moment("2h"), Ok(Moment::Ago(Duration::from_secs(7200))));
        assert_eq!(moment("1970-01-01T00:00:00Z"), Ok(Moment::At(OffsetDateTime::UNIX_EPOCH)));
        assert_eq!(moment("1970-01-01T01:00:00+01:00"), Ok(Moment::At(OffsetDateTime::UNIX_EPOCH)));
        for wrong in ["", "yesterday", "2h ago", "-2h", "1970-01-01", "1970-01-01T00:00:00"] {
            assert!(moment(wrong).is_err(), "{wrong}");
        }
    }
}
