//! The report of a nemesis run.

use std::collections::BTreeMap;
use std::fmt::{self, Display, Formatter};
use std::path::PathBuf;
use std::time::Duration;

use test_support::short_path;

/// Limits the output: one bug can affect every order.
const MAX_FINDINGS: usize = 20;

/// Statistics and findings of a run.
#[derive(Debug)]
pub struct Report {
    /// The schedule's seed.
    pub seed: u64,
    /// Duration of fault injection.
    pub length: Duration,
    /// Orders that returned 201.
    pub orders: usize,
    /// Cancellations that returned 200.
    pub cancellations: usize,
    /// Response counts by status; `none` for transport errors.
    pub responses: BTreeMap<String, usize>,
    /// Faults by their kind.
    pub faults: BTreeMap<String, usize>,
    /// Events in both outboxes.
    pub events: usize,
    /// Duplicate messages in both streams.
    pub republished: usize,
    /// The number of redeliveries.
    pub redelivered: u64,
    /// Repeated gateway calls, and look-ups.
    pub gateway_retries: usize,
    /// Time from the last fault to full recovery.
    pub recovery_time: Duration,
    /// Violations of the guarantees.
    pub findings: Vec<String>,
    /// The folder with logs and the fault journal.
    pub logs: PathBuf,
}

/// `one 1, other 2`
pub(crate) fn format_counts(counts: &BTreeMap<String, usize>) -> String {
    let each: Vec<String> = counts
        .iter()
        .map(|(name, count)| format!("{name} {count}"))
        .collect();
    each.join(", ")
}

impl Display for Report {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        writeln!(f, "seed           {}", self.seed)?;
        writeln!(
            f,
            "faults         {} in {} s",
            self.faults.values().sum::<usize>(),
            self.length.as_secs()
        )?;
        for (kind, count) in &self.faults {
            writeln!(f, "  {count:>11}  {kind}")?;
        }
        writeln!(
            f,
            "orders         {} placed, {} of them cancelled",
            self.orders, self.cancellations
        )?;
        writeln!(f, "responses      {}", format_counts(&self.responses))?;
        writeln!(f, "events         {}", self.events)?;
        writeln!(f, "duplicates     {} republished,", self.republished)?;
        writeln!(f, "               {} redelivered,", self.redelivered)?;
        writeln!(f, "               {} gateway retries", self.gateway_retries)?;
        if self.findings.is_empty() {
            return write!(
                f,
                "result         healed after {:.1} s; lost 0, doubled 0",
                self.recovery_time.as_secs_f32()
            );
        }
        writeln!(f, "result         {} findings", self.findings.len())?;
        writeln!(f, "logs           {}", short_path(&self.logs))?;
        for finding in self.findings.iter().take(MAX_FINDINGS) {
            writeln!(f, "  {finding}")?;
        }
        if self.findings.len() > MAX_FINDINGS {
            writeln!(f, "  and so on; all of them are in the log of the nemesis")?;
        }
        write!(
            f,
            "again with     cargo dev chaos --seed {} --for {}s",
            self.seed,
            self.length.as_secs()
        )
    }
}
