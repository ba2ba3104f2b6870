//! `outboxctl audit`.

use std::time::Duration;

use outbox_core::Broker;
use service_kit::config::{RetentionArgs, duration};

use crate::admin::{self, Finding, Operator, OperatorError};
use crate::format::counted;
use crate::output::{Output, Row};

/// Compare the services, and exit with 1 if an event was lost or applied twice.
///
/// The audit reads the databases at DATABASE_URL, PEER_DATABASE_URL and all DATABASE_URL_*
/// variables. The exit code is also 1 if nothing was compared because a producer's database is
/// missing.
#[derive(clap::Args)]
pub struct AuditArgs {
    /// Report only published events that an inbox lacks and that nothing will deliver, and count
    /// the events that wait. Use this for an audit that runs on a schedule.
    #[arg(long)]
    losses: bool,
    /// Streams that the scheduled audit leaves out, separated by commas. Name a stream here if you
    /// cannot read the database at its other end, for example because another team owns it.
    #[arg(long, env, value_name = "STREAMS", value_delimiter = ',')]
    audit_skip_streams: Vec<String>,
    /// How long the audit waits before checking its findings again, so that events in flight are
    /// not reported. The second recheck waits twice as long, and the third three times as long.
    #[arg(long, env, default_value = "1s", value_parser = duration)]
    audit_recheck_delay: Duration,
    #[command(flatten)]
    retention: RetentionArgs,
}

impl AuditArgs {
    pub async fn run(
        self,
        services: Vec<Operator>,
        broker: &Broker,
    ) -> Result<Output, OperatorError> {
        if self.losses {
            let audit = admin::audit_losses(
                &services,
                &self.audit_skip_streams,
                self.audit_recheck_delay,
                broker,
            )
            .await?;
            return Ok(super::losses::output(&audit));
        }
        const MAX_ROWS: usize = 50;
        let audit = admin::audit(
            &services,
            self.retention.outbox_retention,
            self.audit_recheck_delay,
            broker,
        )
        .await?;
        let mut output = Output::new(&audit);
        audit
            .checked
            .iter()
            .for_each(|(name, count)| output.line(format!("{name}: {count}")));
        audit.notes.iter().for_each(|note| output.warning(note));
        let at_least = |findings: &[Finding]| {
            let is_cut = findings.iter().any(|it| audit.has_more_like(it));
            if is_cut { "at least " } else { "" }
        };
        for findings in audit.findings.chunk_by(|a, b| a.kind == b.kind) {
            output.line("");
            let count = at_least(findings).to_owned() + &findings.len().to_string();
            output.heading(format!("{}: {count}", findings[0].kind));
            output.table(
                &["id", "service"],
                findings.iter().take(MAX_ROWS).map(|finding| {
                    Row::new(&[&finding.id, &finding.service]).details([&finding.detail])
                }),
            );
            if findings.len() > MAX_ROWS {
                output.line("Add --json to see more findings.");
            }
        }
        for cause in &audit.likely_causes {
            output.line("");
            output.warning(cause);
        }
        let has_compared = audit.checked.values().any(|count| *count > 0);
        if !audit.findings.is_empty() {
            let count = counted(audit.findings.len() as i64, "finding");
            output.problem(format!("{}{count}", at_least(&audit.findings)));
        } else if !has_compared && !audit.missing_producers.is_empty() {
            output.problem(format!(
                "Nothing was compared. Set PEER_DATABASE_URL or a variable DATABASE_URL_* to the database that publishes {}.",
                Vec::from_iter(audit.missing_producers).join(", ")
            ));
        } else if !has_compared {
            output.warning("Nothing was compared: the services are empty.");
        } else if !audit.notes.is_empty() {
            output.warning("The audit found no problem, but could not compare everything.");
        } else {
            output.success("no event is lost, no effect is doubled");
        }
        Ok(output)
    }
}
