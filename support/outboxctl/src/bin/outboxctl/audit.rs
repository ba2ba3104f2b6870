//! `audit`: compares two services.

use std::fmt::Write;

use outbox_core::Broker;
use outboxctl::{Audit, Finding, Operator, OperatorError};

use crate::answer::Answer;
use crate::args::AuditArgs;
use crate::table::Table;
use crate::text::{bad, counted, good, heading, warning};

/// How many findings of a kind the text shows; JSON has all of them.
const SHOWN: usize = 50;

pub(crate) async fn audit(
    operator: &Operator,
    peer: &Operator,
    broker: &Broker,
    args: &AuditArgs,
) -> Result<Answer, OperatorError> {
    let outbox_retention = args.retention.outbox_retention;
    let audit = outboxctl::audit([operator, peer], outbox_retention, args.audit_recheck_delay, broker).await?;
    let has_problem = !audit.findings.is_empty();
    Ok(Answer::new(&audit, describe(&audit)).with_problem(has_problem))
}

fn describe(audit: &Audit) -> String {
    let mut text = String::new();
    for (what, how_many) in &audit.checked {
        let _ = writeln!(text, "{what}: {how_many}");
    }
    text.extend(audit.notes.iter().map(warning));
    if audit.findings.is_empty() {
        return text + &describe_success(audit);
    }
    // The findings are sorted by kind.
    for findings in audit.findings.chunk_by(|a, b| a.kind == b.kind) {
        text += &describe_kind(findings);
    }
    text + "\n" + &bad(counted(audit.findings.len() as i64, "finding"))
}

/// Claims no more than the audit has compared.
fn describe_success(audit: &Audit) -> String {
    if audit.checked.values().all(|count| *count == 0) {
        warning("Nothing was compared: both services are empty.")
    } else if !audit.notes.is_empty() {
        warning("Nothing is wrong in what was compared, but not everything was.")
    } else {
        good("no event is lost, no effect is doubled")
    }
}

fn describe_kind(findings: &[Finding]) -> String {
    let kind = findings.first().map(|finding| finding.kind.to_string()).unwrap_or_default();
    let mut table = Table::new(["id", "service"]);
    for finding in findings.iter().take(SHOWN) {
        table.row([(&finding.id).into(), (&finding.service).into()]);
        table.detail(&finding.detail);
    }
    let mut text = format!("\n{}{table}", heading(format!("{kind}: {}", findings.len())));
    if findings.len() > SHOWN {
        let _ = writeln!(text, "and {} more: --json prints all", findings.len() - SHOWN);
    }
    text
}
