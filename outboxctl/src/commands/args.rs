//! Arguments that several commands share.

use service_kit::config::duration;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;
use uuid::Uuid;

use crate::admin::{self, DryRun, Operator, OperatorError, Selection, TimeBound};
use crate::format::shell_word;

#[derive(clap::Args)]
pub struct Confirm {
    /// Apply the change. Without this flag, the command only shows what it would do.
    #[arg(long)]
    yes: bool,
}

impl Confirm {
    pub fn dry_run(&self) -> DryRun {
        if self.yes { DryRun::No } else { DryRun::Yes }
    }
}

#[derive(clap::Args)]
pub struct Selector {
    /// Ids of the events to select.
    #[arg(value_name = "ID", value_parser = parse_id, conflicts_with_all = &Selector::ARGS[1..])]
    ids: Vec<Uuid>,
    /// Select the events of this aggregate, such as order/42.
    #[arg(long, value_name = "[TYPE/]KEY")]
    aggregate: Option<String>,
    /// Select the events of this type, such as OrderCreated.
    #[arg(long = "type", value_name = "TYPE")]
    event_type: Option<String>,
    /// Select events stored at this time or later. Give a time with its offset, or an age such as 2h.
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    since: Option<TimeBound>,
    /// Select events stored before this time.
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    until: Option<TimeBound>,
}

impl Selector {
    pub const ARGS: [&str; 5] = ["ids", "aggregate", "event_type", "since", "until"];

    /// Requires a selector or one of `others`, so that no command affects everything by accident.
    pub fn required(others: &[&'static str]) -> clap::ArgGroup {
        clap::ArgGroup::new("selection")
            .required(true)
            .multiple(true)
            .args(Self::ARGS)
            .args(others)
    }

    pub async fn resolve(self, operator: &Operator) -> Result<Selection, OperatorError> {
        let resolve = async |bound| match bound {
            Some(bound) => operator.at(bound).await.map(Some),
            None => Ok(None),
        };
        Ok(Selection {
            ids: (!self.ids.is_empty()).then_some(self.ids),
            aggregate: stored_aggregate(operator, self.aggregate).await?,
            event_type: self.event_type,
            since: resolve(self.since).await?,
            until: resolve(self.until).await?,
        })
    }
}

/// Returns the value of `--aggregate` as the database spells it.
pub async fn stored_aggregate(
    operator: &Operator,
    typed: Option<String>,
) -> Result<Option<String>, OperatorError> {
    match typed {
        Some(typed) => admin::full_name(&[operator], &typed).await.map(Some),
        None => Ok(None),
    }
}

#[derive(clap::Args)]
pub struct Limit {
    /// Maximum number of rows to list.
    #[arg(long, default_value_t = 50, value_parser = 1..)]
    pub limit: i64,
}

impl Limit {
    /// How many rows to read for [`Output::list`](crate::output::Output::list).
    pub fn plus_one(&self) -> i64 {
        self.limit.saturating_add(1)
    }
}

pub fn parse_id(text: &str) -> Result<Uuid, &'static str> {
    text.trim().parse().map_err(|_| {
        "not a UUID. Select an aggregate with --aggregate, or give any kind of id to outboxctl show"
    })
}

/// Says how to go on if nothing has these ids or this aggregate, because all kinds of id look alike.
pub fn other_kind_of_id(ids: Option<&[Uuid]>, aggregate: Option<&str>) -> Option<String> {
    Some(match ids.and_then(<[Uuid]>::first) {
        Some(id) => format!(
            "If {id} is the id of an aggregate, such as an order, write --aggregate before it. \
             To search for any kind of id: outboxctl show {id}"
        ),
        None => format!(
            "To search for any kind of id, and in every table: outboxctl show {}",
            shell_word(aggregate?)
        ),
    })
}

fn parse_time(text: &str) -> Result<TimeBound, String> {
    // jiff ends a day before 9999-12-31, which people write for "no end".
    if let Ok(time) = OffsetDateTime::parse(text, &Rfc3339) {
        return Ok(TimeBound::At(time));
    }
    // The web UI ends a time with "UTC".
    if let Ok(time) = text.trim().replace(" UTC", "Z").parse::<jiff::Timestamp>() {
        let time = OffsetDateTime::from_unix_timestamp_nanos(time.as_nanosecond());
        return time.map(TimeBound::At).map_err(|error| error.to_string());
    }
    duration(text).map(TimeBound::Ago).map_err(|_| {
        "must be a time with an offset, such as 2026-01-31T12:00:00Z, or an age such as 30m, 2h or 7d".to_owned()
    })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_time_has_an_offset_or_is_an_age() {
        assert_eq!(
            parse_time("2h"),
            Ok(TimeBound::Ago(Duration::from_secs(7200)))
        );
        for time in [
            "1970-01-01T00:00:00Z",
            "1970-01-01T01:00:00+01:00",
            " 1970-01-01 00:00:00+00 ",
            "1970-01-01 05:30:00.000000+05:30",
            "1970-01-01 00:00:00.000 UTC",
        ] {
            let epoch = TimeBound::At(OffsetDateTime::UNIX_EPOCH);
            assert_eq!(parse_time(time), Ok(epoch), "{time}");
        }
        assert!(parse_time("9999-12-31T23:59:59Z").is_ok());
        for wrong in [
            "",
            "yesterday",
            "2h ago",
            "-2h",
            "1970-01-01",
            "1970-01-01T00:00:00",
        ] {
            assert!(parse_time(wrong).is_err(), "{wrong}");
        }
    }
}
