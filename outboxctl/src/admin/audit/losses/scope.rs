//! Which events of an outbox a subscription should get.

use std::time::Duration;

use outbox_core::StreamSpec;
use outbox_core::internal::shared::{Timestamp, covers, overlaps};
use sqlx::FromRow;
use time::OffsetDateTime;

use super::backlog::Backlog;

/// How long a release may take from its registration until the durable consumer has its filter.
const START_DURATION: Duration = Duration::from_secs(60);

/// A subscription, as its running releases have declared it.
#[derive(FromRow)]
pub(super) struct Scope {
    pub durable: String,
    pub stream: String,
    /// The subject filter of each release.
    pub filters: Vec<String>,
    pub is_ordered: bool,
    /// `None` for the beginning of the stream.
    start_time: Option<Timestamp>,
    /// Since when the oldest release has run without a break.
    running_since: Timestamp,
}

impl Scope {
    /// Returns true if the subscription takes any events of this outbox.
    pub fn reads(&self, outbox: &StreamSpec) -> bool {
        let subjects = outbox.subjects();
        self.stream == outbox.name
            && self
                .filters
                .iter()
                .any(|filter| overlaps(filter, &subjects))
    }

    /// Every release must want the subject. If only the new release of a deploy does, the broker has
    /// rightly skipped such events until a moment ago.
    pub fn wants(&self, subject: &str) -> bool {
        self.filters.iter().all(|filter| covers(filter, subject))
    }

    /// Returns true if the subscription begins after an event with these times. A subscription that
    /// starts at a time in the past also does without the events that had expired when it first ran.
    pub fn starts_after(
        &self,
        created_at: Option<Timestamp>,
        published_at: OffsetDateTime,
        backlog: &Backlog,
    ) -> bool {
        self.start_time.is_some()
            && (created_at < self.start_time || backlog.had_expired_before_durable(published_at))
    }

    /// Returns true if an earlier release may have had a narrower filter at `time`. Nothing records
    /// the filters of the past. But only an unordered subscription can choose its filter, and there
    /// was no earlier filter if the present release has created the durable consumer.
    pub fn may_have_been_narrower_at(&self, time: OffsetDateTime, backlog: &Backlog) -> bool {
        let start = self.running_since.0..self.running_since.0 + START_DURATION;
        let has_created_durable = backlog
            .durable_created
            .is_some_and(|at| start.contains(&at));
        !self.is_ordered && !has_created_durable && time < start.end
    }
}
