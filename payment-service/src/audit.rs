//! `payment-service audit`: reconciles the gateway's charges with the payments. It only reads.

use std::collections::{HashMap, HashSet};
use std::io::Write;
use std::process::ExitCode;
use std::time::Duration;

use outbox_core::db::with_db_timeout;
use outbox_core::telemetry::error_chain;
use serde::Serialize;
use service_kit::config::duration;
use service_kit::{ConnectionSettings, StartError};
use sqlx::PgConnection;
use uuid::Uuid;

use crate::SERVICE;
use crate::gateway::{ChargeStatus, Gateway, GatewayError, ListedCharge};
use crate::payment::Status;

#[derive(Debug, clap::Args)]
pub struct Options {
    /// Print JSON.
    #[arg(long)]
    json: bool,
    /// A finding must persist after waits of one, two and three times this delay, because work in
    /// flight looks like one.
    #[arg(long, env, default_value = "1s", value_parser = duration)]
    audit_recheck_delay: Duration,
}

#[derive(Debug, Default, Serialize)]
struct Report {
    /// The number of charges compared; `None` if the gateway does not list them.
    charges: Option<usize>,
    findings: Vec<Finding>,
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
struct Finding {
    kind: &'static str,
    /// The payment's id.
    id: Uuid,
    detail: String,
}

#[derive(Debug, thiserror::Error)]
enum AuditError {
    #[error("cannot read the database at DATABASE_URL")]
    Database(#[from] sqlx::Error),
    #[error("cannot list the charges at PAYMENT_GATEWAY_URL")]
    Gateway(#[from] GatewayError),
    #[error("cannot write the report")]
    Output(#[from] std::io::Error),
}

/// Prints the report. The exit code is 1 if it has a finding, or if no charge could be compared.
pub async fn run(
    database_url: &str,
    gateway: &dyn Gateway,
    options: &Options,
) -> Result<ExitCode, StartError> {
    let settings = ConnectionSettings::new("DATABASE_URL", database_url, SERVICE)?;
    let is_clean = audit(&settings, gateway, options)
        .await
        .unwrap_or_else(|error| {
            let _ = writeln!(std::io::stderr(), "{SERVICE}: {}", error_chain(&error));
            false
        });
    Ok(if is_clean {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

async fn audit(
    settings: &ConnectionSettings,
    gateway: &dyn Gateway,
    options: &Options,
) -> Result<bool, AuditError> {
    let mut db = with_db_timeout(settings.connect()).await?;
    let mut report = check(&mut db, gateway).await?;
    for round in 1..=3 {
        if report.findings.is_empty() {
            break;
        }
        tokio::time::sleep(round * options.audit_recheck_delay).await;
        let earlier: HashSet<_> = report
            .findings
            .iter()
            .map(|finding| (finding.kind, finding.id))
            .collect();
        report = check(&mut db, gateway).await?;
        report
            .findings
            .retain(|finding| earlier.contains(&(finding.kind, finding.id)));
    }
    report.findings.sort();
    print(&report, options.json)?;
    Ok(report.charges.is_some() && report.findings.is_empty())
}

async fn check(db: &mut PgConnection, gateway: &dyn Gateway) -> Result<Report, AuditError> {
    let mut report = Report::default();
    let query = sqlx::query!(
        r#"SELECT payment_id AS "id!", problem AS "detail!" FROM outboxctl_problems()"#
    );
    for row in with_db_timeout(query.fetch_all(&mut *db)).await? {
        report.findings.push(Finding {
            kind: "charge_not_refunded",
            id: row.id,
            detail: row.detail,
        });
    }
    // Read the gateway first: every charge that it lists already has an intent or a payment.
    if let Some(charges) = gateway.list().await? {
        report.charges = Some(charges.len());
        report
            .findings
            .extend(with_db_timeout(compare(db, charges)).await?);
    }
    Ok(report)
}

async fn compare(db: &mut PgConnection, charges: Vec<ListedCharge>) -> sqlx::Result<Vec<Finding>> {
    let in_flight =
        sqlx::query_scalar!("SELECT payment_id FROM charge_intents WHERE closed_at IS NULL")
            .fetch_all(&mut *db)
            .await?;
    let payments = sqlx::query!(
        r#"
        SELECT id, status AS "status: Status", amount, currency, charge_id AS "charge_id!",
               refund_requested_at IS NOT NULL AS "wants_refund!"
        FROM payments
        WHERE charge_id IS NOT NULL
        "#
    )
    .fetch_all(db)
    .await?;
    let mut payments: HashMap<&str, _> = payments
        .iter()
        .map(|payment| (&*payment.charge_id, payment))
        .collect();
    let mut findings = Vec::new();
    for ListedCharge {
        charge,
        payment_id,
        order_id,
        amount,
        currency,
    } in charges
    {
        if let Some(payment) = payments.remove(&*charge.id) {
            let has_same_total = payment.amount == amount && payment.currency == currency;
            if !has_same_total || !agree(payment.status, payment.wants_refund, &charge.status) {
                let detail = format!(
                    "the gateway has {:?}, {amount} {currency}, the payment is {:?}, {} {}",
                    charge.status, payment.status, payment.amount, payment.currency
                );
                findings.push(Finding {
                    kind: "charge_differs",
                    id: payment.id,
                    detail,
                });
            }
            continue;
        }
        // Nobody will confirm a created charge that has no intent.
        let is_live = charge.status.may_hold_money() && charge.status != ChargeStatus::Created;
        if is_live && !in_flight.contains(&payment_id) {
            let detail = format!(
                "charge {}: {amount} {currency} of order {order_id}",
                charge.id
            );
            findings.push(Finding {
                kind: "charge_without_payment",
                id: payment_id,
                detail,
            });
        }
    }
    // A gateway need not list a charge that took no money.
    for (charge_id, payment) in payments {
        if !matches!(payment.status, Status::Pending | Status::Declined) {
            let detail = format!("the gateway does not list charge {charge_id}");
            findings.push(Finding {
                kind: "payment_without_charge",
                id: payment.id,
                detail,
            });
        }
    }
    Ok(findings)
}

/// A payment that waits for its next look-up agrees with any charge. If that takes too long, it is
/// a finding of its own.
fn agree(payment: Status, wants_refund: bool, charge: &ChargeStatus) -> bool {
    match payment {
        Status::Pending | Status::RefundPending => true,
        Status::Captured => {
            wants_refund
                || matches!(
                    charge,
                    ChargeStatus::Captured | ChargeStatus::RefundFailed(_)
                )
        }
        Status::Declined | Status::Refunded => !charge.may_hold_money(),
    }
}

fn print(report: &Report, json: bool) -> std::io::Result<()> {
    let mut out = std::io::stdout().lock();
    if json {
        return writeln!(out, "{}", serde_json::to_string_pretty(report)?);
    }
    for Finding { kind, id, detail } in &report.findings {
        // The gateway's text must not control the terminal.
        writeln!(out, "{kind} {id}: {}", detail.escape_debug())?;
    }
    match report.charges {
        Some(charges) => writeln!(
            out,
            "charges compared: {charges}, findings: {}",
            report.findings.len()
        ),
        None => writeln!(
            out,
            "No charge was compared: the gateway is the sandbox, or does not list its charges."
        ),
    }
}
