//! The memory and CPU time of a process, from Linux's `/proc`. Elsewhere they are NaN.

use std::fmt::Display;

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
