//! The flow of events as database and broker know it, and what needs an operator.

use std::time::Duration;

use outbox_core::admin::{Operator, OperatorError, Status};
use outbox_core::{Broker, admin};
use serde::Serialize;
use tokio::time::timeout;

use crate::broker_status::BrokerStatus;
use crate::problems::problems;

/// The status of a service and of what it uses at the broker.
#[derive(Debug, Serialize)]
pub struct FullStatus {
    /// What the database knows.
    #[serde(flatten)]
    pub database: Status,
    /// What the broker knows.
    pub broker: BrokerStatus,
    /// What needs an operator.
    pub problems: Vec<String>,
}

/// Asks the database, and the broker for `patience` at most. If the broker does not answer, the status says so.
pub async fn full_status(
    operator: &Operator,
    broker: &Broker,
    patience: Duration,
) -> Result<FullStatus, OperatorError> {
    let database = admin::status(operator).await?;
    let stream = if database.stream.is_some() { Some(operator.source().await?) } else { None };
    let asking = timeout(patience, BrokerStatus::ask(broker, stream, &database.subscriptions));
    let broker = asking.await.unwrap_or_else(|_elapsed| BrokerStatus::silent());
    let problems = problems(&database, &broker);
    Ok(FullStatus { database, broker, problems })
}
