//! One of the services of an audit.

use std::time::{Duration, Instant};

use outbox_core::StreamSpec;
use outbox_core::db::{interval, read_source};
use outbox_core::internal::shared::Timestamp;
use sqlx::PgPool;
use time::OffsetDateTime;

use crate::admin::error::OperatorError;
use crate::admin::operator::{Operator, consumed_streams};

/// How much the clocks of a service and of its database may differ.
pub(crate) const CLOCK_SKEW: Duration = Duration::from_secs(300);

pub(crate) struct AuditedService<'a> {
    operator: &'a Operator,
    pub(crate) db: &'a PgPool,
    pub(crate) name: String,
    /// The stream that the service publishes to; `None` if the service only consumes.
    pub(crate) stream: Option<StreamSpec>,
    /// The durable consumer's name and the stream's name, for each subscription.
    pub(crate) subscriptions: Vec<(String, String)>,
    /// How long its outbox keeps published events.
    outbox_retention: Duration,
    pub(crate) audit_started_at: Instant,
    /// Retention or a purge may have deleted the events from before this time. `None` if neither has
    /// ever deleted an event.
    pub(crate) deleted_before: Option<Timestamp>,
}

impl<'a> AuditedService<'a> {
    pub(crate) async fn of(
        operator: &'a Operator,
        outbox_retention: Duration,
        audit_started_at: Instant,
    ) -> Result<Self, OperatorError> {
        let db = &operator.db;
        Ok(Self {
            operator,
            db,
            name: operator.service().await?,
            stream: read_source(db)
                .await
                .map_err(|error| operator.context(error))?,
            subscriptions: consumed_streams(db)
                .await
                .map_err(|error| operator.context(error))?,
            outbox_retention,
            audit_started_at,
            deleted_before: sqlx::query_scalar(DELETED_BEFORE)
                .fetch_optional(db)
                .await
                .map_err(|error| operator.context(error))?,
        })
    }

    /// Explains a finding about an event from before `deleted_before`.
    ///
    /// Suppose that the service keeps its events for two days, and the audit expects 14. The events
    /// of twelve days then look lost. They stay findings, because the database does not know the
    /// service's setting, and so a real loss of those events would look the same.
    pub(crate) fn retention_hint(&self) -> String {
        format!(
            "Some findings are older than every event of {name}, so the likely cause is retention. The audit \
             assumes an OUTBOX_RETENTION of {}. If {name} has or had a shorter one, run the audit again with that value.",
            crate::admin::format_duration(self.outbox_retention),
            name = self.name,
        )
    }

    pub(crate) fn context(&self, error: impl Into<OperatorError>) -> OperatorError {
        self.operator.context(error)
    }

    /// Returns the *horizon*: the time after which neither retention nor a purge has deleted any
    /// event. An event that is missing from the outbox counts as lost only if it is younger.
    pub(crate) async fn horizon(&self) -> Result<OffsetDateTime, sqlx::Error> {
        let Timestamp(horizon) = sqlx::query_scalar(HORIZON)
            .bind(interval(self.outbox_retention))
            .bind(interval(CLOCK_SKEW))
            .fetch_one(self.db)
            .await?;
        Ok(horizon)
    }
}

/// Takes the start of the retention period $1 or the latest cutoff of `outboxctl purge`, whichever
/// is later, and adds the margin $2 for clock skew.
const HORIZON: &str = "
SELECT greatest(now() - $1::interval, max((details ->> 'cutoff')::timestamptz)) + $2::interval
FROM operator_actions
WHERE command = 'purge'";

/// Retention deletes the oldest events first, so whatever it has deleted is older than what is left.
const DELETED_BEFORE: &str = "
SELECT coalesce((SELECT min(published_at) FROM outbox_deliveries), now())
FROM outbox_retention_watermark
WHERE stream_sequence > 0";
