//! Audits services for lost and doubled events: compares business rows with the outbox, the outbox
//! with the stream, and the stream with each subscriber's inbox.
//!
//! The audit only reads, and the services keep running meanwhile. So an event that was published a
//! moment ago, and is not applied yet, looks just like a lost one. To tell them apart, the audit
//! repeats its check up to three times, and reports only what it has found every time.
//!
//! This *full audit* is for an operator who reads its output. `losses` has the one for a schedule.

mod finding;
mod flow;
pub(super) mod losses;
mod rows;
mod service;

use std::collections::HashSet;
use std::mem::replace;
use std::time::{Duration, Instant};

use self::finding::MAX_FINDINGS;
pub use self::finding::{Audit, Finding, FindingKind};
use self::flow::compare_flow;
pub use self::losses::{Loss, LossAudit, SubscriptionAudit, audit_losses};
use self::rows::compare_rows;
use self::service::AuditedService;
use crate::admin::error::OperatorError;
use crate::admin::operator::Operator;
use outbox_core::Broker;

/// The time limit of one check. Without it, the audit would wait for ever for a database whose
/// network has failed in the middle of a query.
const CHECK_TIMEOUT: Duration = Duration::from_secs(30 * 60);

/// Compares each service with its subscribers. A subscriber or a producer whose database is not
/// among `services` cannot be compared, and gets a note in the result.
///
/// `outbox_retention` is how long the services keep published events, so an older event may be
/// missing from its outbox. With a `recheck_delay` of 2 s, findings are checked again after waits
/// of 2, 4 and 6 s.
pub async fn audit(
    services: &[Operator],
    outbox_retention: Duration,
    recheck_delay: Duration,
    broker: &Broker,
) -> Result<Audit, OperatorError> {
    let started_at = Instant::now();
    let services = &distinct(services).await?;
    broker.connected().await?;
    let mut audit = check(services, outbox_retention, started_at, broker).await?;
    for round in 1..=3 {
        if audit.findings.is_empty() {
            break;
        }
        tokio::time::sleep(round * recheck_delay).await;
        let before = replace(
            &mut audit,
            check(services, outbox_retention, started_at, broker).await?,
        );
        let found = before.findings.iter().map(|f| (f.kind, &f.service, &f.id));
        let found: HashSet<_> = found.collect();
        // A backlog may have crowded a real loss out of the earlier list, so a list that was cut
        // short clears nothing.
        audit
            .findings
            .retain(|f| before.has_more_like(f) || found.contains(&(f.kind, &f.service, &f.id)));
    }
    if audit.findings.is_empty() {
        audit.likely_causes.clear();
    }
    if audit.findings.iter().any(|it| audit.has_more_like(it)) {
        audit.note(format!(
            "only the first {MAX_FINDINGS} findings of each kind and service are listed"
        ));
    }
    audit.findings.sort();
    Ok(audit)
}

/// Leaves out a database that two settings name with the same URL and schema. Fails if two
/// different URLs lead to one service.
async fn distinct(operators: &[Operator]) -> Result<Vec<Operator>, OperatorError> {
    let mut distinct: Vec<Operator> = Vec::new();
    'operators: for operator in operators {
        operator.check().await?;
        for known in &distinct {
            // `DATABASE_URL` often has the same value as one of the `DATABASE_URL_*` variables,
            // which is no mistake.
            if operator.setting.starts_with("DATABASE_URL_")
                && known.has_same_tables(operator).await?
            {
                continue 'operators;
            }
            known.differs_from(operator).await?;
        }
        distinct.push(operator.clone());
    }
    Ok(distinct)
}

async fn check(
    operators: &[Operator],
    outbox_retention: Duration,
    started_at: Instant,
    broker: &Broker,
) -> Result<Audit, OperatorError> {
    let comparison = async {
        let mut audit = Audit::default();
        let mut services = Vec::new();
        for operator in operators {
            services.push(AuditedService::of(operator, outbox_retention, started_at).await?);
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
