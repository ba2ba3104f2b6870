//! Runs the audits of outboxctl on a pair.

use std::time::Duration;

use anyhow::{Context, ensure};
use test_support::{isolated_command, program, workspace};
use tokio::process::Command;
use tokio::time::timeout;

const TIMEOUT: Duration = Duration::from_secs(60);

const CRON_JOB: &str = "deploy/kubernetes/outbox-audit.yaml";

/// outboxctl with the databases of two services.
pub struct Auditor {
    settings: [(&'static str, String); 3],
}

/// What the scheduled audit has found.
#[derive(Debug)]
pub enum Verdict {
    /// It has exited with 0.
    NoLoss,
    /// It has exited with 1, and has named a repair in this output.
    Loss(String),
}

impl Auditor {
    /// For the service at `database_url`.
    pub fn new(database_url: &str, peer_url: &str, nats_url: &str) -> Self {
        Self {
            settings: [
                ("DATABASE_URL", database_url.to_owned()),
                ("PEER_DATABASE_URL", peer_url.to_owned()),
                ("NATS_URL", nats_url.to_owned()),
            ],
        }
    }

    /// Runs the full audit and the scheduled one, and fails on any finding.
    pub async fn ensure_no_finding(&self) -> anyhow::Result<()> {
        let (code, report) = self.run(&["audit"]).await?;
        ensure!(code == Some(0), "outboxctl audit: {report}");
        self.ensure_no_loss().await
    }

    /// Fails unless the scheduled audit exits with 0.
    pub async fn ensure_no_loss(&self) -> anyhow::Result<()> {
        match self.run_scheduled().await? {
            Verdict::NoLoss => Ok(()),
            Verdict::Loss(report) => anyhow::bail!("the scheduled audit: {report}"),
        }
    }

    /// Runs the command of the CronJob. Fails if the audit could not compare.
    pub async fn run_scheduled(&self) -> anyhow::Result<Verdict> {
        let cron_job = std::fs::read_to_string(workspace().join(CRON_JOB))?;
        let arguments = cron_job
            .lines()
            .find_map(|line| {
                line.trim()
                    .strip_prefix("command: [outboxctl, ")?
                    .strip_suffix(']')
            })
            .context("the CronJob does not run outboxctl")?;
        match self.run(&Vec::from_iter(arguments.split(", "))).await? {
            (Some(0), _) => Ok(Verdict::NoLoss),
            (Some(1), report) if report.contains("outboxctl replay") => Ok(Verdict::Loss(report)),
            (_, report) => anyhow::bail!("the scheduled audit has failed: {report}"),
        }
    }

    /// Returns the exit code and all output of one command.
    pub async fn run(&self, arguments: &[&str]) -> anyhow::Result<(Option<i32>, String)> {
        let mut command = Command::from(isolated_command(program("outboxctl").await?));
        command
            .args(arguments)
            .envs(self.settings.clone())
            .kill_on_drop(true);
        let output = timeout(TIMEOUT, command.output())
            .await
            .context("outboxctl does not end")??;
        let report = [output.stdout, output.stderr].concat();
        Ok((
            output.status.code(),
            String::from_utf8_lossy(&report).into_owned(),
        ))
    }
}
