//! The memory and CPU time of a process, from Linux's `/proc`. Elsewhere they are NaN.

use std::fmt::Display;
use std::process::{Output, Stdio};
use std::time::{Duration, Instant};

use anyhow::Context;
use tokio::process::Command;
use tokio::time::timeout;

/// What a command has taken.
pub struct Usage {
    pub seconds: f64,
    /// The peak of its memory.
    pub megabytes: f64,
}

pub async fn run_to_end(mut command: Command) -> anyhow::Result<(Output, Usage)> {
    let started_at = Instant::now();
    let child = command.stdout(Stdio::piped()).spawn()?;
    let pid = child.id().context("the command has no process id")?;
    let mut output = Box::pin(child.wait_with_output());
    // The kernel reports the peak only while the process lives.
    let mut megabytes = f64::NAN;
    let output = loop {
        match timeout(Duration::from_millis(2), &mut output).await {
            Ok(output) => break output?,
            Err(_) => megabytes = megabytes.max(peak_megabytes(pid)),
        }
    };
    let seconds = started_at.elapsed().as_secs_f64();
    Ok((output, Usage { seconds, megabytes }))
}

/// The highest resident memory since the start.
pub fn peak_megabytes(pid: impl Display) -> f64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
    line.and_then(|line| line.split_whitespace().next()?.parse::<f64>().ok())
        .unwrap_or(f64::NAN)
        / 1024.0
}

/// The kernel counts in hundredths of a second.
pub fn cpu_seconds(pid: impl Display) -> f64 {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    let after_name = stat.rsplit(')').next().unwrap_or_default().to_owned();
    let fields: Vec<f64> = after_name
        .split_whitespace()
        .filter_map(|field| field.parse().ok())
        .collect();
    // The state, which is no number, is left out: user and system time are then the 11th and 12th.
    fields
        .get(10..12)
        .map_or(f64::NAN, |times| times.iter().sum::<f64>() / 100.0)
}

/// Returns the number of cores, and the time since the boot in which they were idle, waited for a disk, or
/// were taken away by the host. The kernel measures those times exactly, but only samples the others.
pub fn unused_cpu_seconds() -> (f64, f64) {
    let stat = std::fs::read_to_string("/proc/stat").unwrap_or_default();
    let cores = stat.lines().filter(|line| line.starts_with("cpu")).skip(1);
    let fields = stat.split_whitespace().skip(1);
    let times: Vec<f64> = fields.map_while(|field| field.parse().ok()).collect();
    let unused = match times[..] {
        [_, _, _, idle, iowait, _, _, steal, ..] => (idle + iowait + steal) / 100.0,
        _ => f64::NAN,
    };
    (cores.count() as f64, unused)
}
