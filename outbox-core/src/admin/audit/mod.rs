//! Audits services for lost and doubled events: compares business rows with the outbox, the outbox
//! with the stream, and the stream with each subscriber's inbox.
//!
//! It only reads. An event in transit looks lost between two reads, so a finding counts only if
//! further checks confirm it.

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
use crate::admin::error::OperatorError;
use crate::admin::operator::Operator;
use crate::nats::broker::Broker;

/// The maximum time for one check: a database that loses its network never replies.
const CHECK_TIMEOUT: Duration = Duration::from_secs(30 * 60);

/// Compares each service with its subscribers, and notes each subscriber or producer whose database
/// is not among `services`. The services keep published events for `outbox_retention`.
/// Findings are checked again after one, two and three times `recheck_delay`.
pub async fn audit(
    services: &[Operator],
    outbox_retention: Duration,
    recheck_delay: Duration,
    broker: &Broker,
) -> Result<Audit, OperatorError> {
    let services = &distinct(services).await?;
    broker.connected().await?;
    let mut audit = check(services, outbox_retention, broker).await?;
    for round in 1..=3 {
        if audit.findings.is_empty() {
            break;
        }
        tokio::time::sleep(round * recheck_delay).await;
        let before: HashSet<_> = audit
            .findings
            .into_iter()
            .map(|f| (f.kind, f.service, f.id))
            .collect();
        audit = check(services, outbox_retention, broker).await?;
        audit
            .findings
            .retain(|f| before.contains(&(f.kind, f.service.clone(), f.id.clone())));
    }
    audit.findings.sort();
    Ok(audit)
}

/// Leaves out a database that two settings name with the same URL. Fails if two different URLs lead
/// to one service.
async fn distinct(operators: &[Operator]) -> Result<Vec<Operator>, OperatorError> {
    let mut distinct: Vec<Operator> = Vec::new();
    for operator in operators {
        operator.check().await?;
        // DATABASE_URL is often one of DATABASE_URL_*.
        if operator.setting.starts_with("DATABASE_URL_")
            && distinct.iter().any(|known| known.has_same_url(operator))
        {
            continue;
        }
        for known in &distinct {
            known.differs_from(operator).await?;
        }
        distinct.push(operator.clone());
    }
    Ok(distinct)
}

async fn check(
    operators: &[Operator],
    outbox_retention: Duration,
    broker: &Broker,
) -> Result<Audit, OperatorError> {
    let comparison = async {
        let mut audit = Audit::default();
        let mut services = Vec::new();
        for operator in operators {
            services.push(AuditedService::of(operator, outbox_retention).await?);
        }
        let is_published = |name: &str| {
            services
                .iter()
                .flat_map(|service| &service.stream)
                .any(|spec| spec.name == name)
        };
        for service in &services {
            compare_rows(&mut audit, service)
                .await
                .map_err(|error| service.context(error))?;
            if let Some(spec) = &service.stream {
                compare_flow(&mut audit, service, spec, &services, broker).await?;
            }
            for (durable, stream) in service
                .subscriptions
                .iter()
                .filter(|(_, stream)| !is_published(stream))
            {
                audit.missing_producers.insert(stream.clone());
                audit.note(format!(
                    "{durable} consumes {stream} and is not compared: name the database of its producer"
                ));
            }
        }
        Ok(audit)
    };
    tokio::time::timeout(CHECK_TIMEOUT, comparison)
        .await
        .unwrap_or(Err(OperatorError::TimedOut(CHECK_TIMEOUT)))
}
