//! Audits two services for lost and doubled events: compares business rows with the outbox, the outbox with the
//! stream, and the stream with the other service's inbox.
//!
//! It only reads. An event in transit looks lost between two reads, so a finding counts only if further checks
//! confirm it.

mod finding;
mod flow;
mod rows;
mod service;

use std::collections::HashSet;
use std::time::Duration;

pub use self::finding::{Audit, Finding, FindingKind};
use self::flow::compare_flow;
use self::rows::compare_rows;
use self::service::AuditedService;
use crate::Broker;
use crate::admin::error::OperatorError;
use crate::admin::operator::Operator;

/// The maximum time for one check: a database that loses its network never replies.
const CHECK_TIMEOUT: Duration = Duration::from_secs(30 * 60);

/// Compares two services, in both directions. The services keep published events for `outbox_retention`.
/// Findings are checked again after one, two and three times `recheck_delay`.
pub async fn audit(
    services: [&Operator; 2],
    outbox_retention: Duration,
    recheck_delay: Duration,
    broker: &Broker,
) -> Result<Audit, OperatorError> {
    for service in services {
        service.check().await?;
    }
    services[0].differs_from(services[1]).await?;
    broker.connected().await?;
    let mut audit = check(services, outbox_retention, broker).await?;
    for round in 1..=3 {
        if audit.findings.is_empty() {
            break;
        }
        tokio::time::sleep(round * recheck_delay).await;
        let before: HashSet<_> = audit.findings.into_iter().map(|f| (f.kind, f.service, f.id)).collect();
        audit = check(services, outbox_retention, broker).await?;
        audit.findings.retain(|f| before.contains(&(f.kind, f.service.clone(), f.id.clone())));
    }
    audit.findings.sort();
    Ok(audit)
}

async fn check(services: [&Operator; 2], outbox_retention: Duration, broker: &Broker) -> Result<Audit, OperatorError> {
    let comparison = async {
        let mut audit = Audit::default();
        let one = AuditedService::of(services[0], outbox_retention).await?;
        let other = AuditedService::of(services[1], outbox_retention).await?;
        for side in [&one, &other] {
            compare_rows(&mut audit, side).await.map_err(|error| side.context(error))?;
        }
        compare_flow(&mut audit, &one, &other, broker).await?;
        compare_flow(&mut audit, &other, &one, broker).await?;
        Ok(audit)
    };
    tokio::time::timeout(CHECK_TIMEOUT, comparison).await.unwrap_or(Err(OperatorError::TimedOut(CHECK_TIMEOUT)))
}
