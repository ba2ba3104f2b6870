//! One of the services of an audit.

use std::time::Duration;

use sqlx::PgPool;
use time::OffsetDateTime;

use crate::admin::error::OperatorError;
use crate::admin::operator::Operator;
use crate::consumer::releases::subscriptions;
use crate::db::read_source;
use crate::db::{Timestamp, interval};
use crate::event::StreamSpec;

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
}

impl<'a> AuditedService<'a> {
    pub(crate) async fn of(
        operator: &'a Operator,
        outbox_retention: Duration,
    ) -> Result<Self, OperatorError> {
        let db = &operator.db;
        Ok(Self {
            operator,
            db,
            name: operator.service().await?,
            stream: read_source(db)
                .await
                .map_err(|error| operator.context(error))?,
            subscriptions: subscriptions(db)
                .await
                .map_err(|error| operator.context(error))?,
            outbox_retention,
        })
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
