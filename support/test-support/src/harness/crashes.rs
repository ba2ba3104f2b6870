//! Aborts the service at each crash point that applies to it.

use std::os::unix::process::ExitStatusExt;

use anyhow::{Context, ensure};
use rustix::process::Signal;
use tokio::time::timeout;

use super::workload::Workload;
use super::{Stack, WAIT_TIMEOUT};

const PUBLISHING: [&str; 5] = [
    "outbox.after_append",
    "relay.after_claim",
    "relay.after_publish",
    "relay.after_ack",
    "relay.after_mark",
];

const CONSUMING: [&str; 6] = [
    "consumer.after_fetch",
    "consumer.after_call",
    "consumer.after_record",
    "consumer.after_effect",
    "consumer.after_commit",
    "consumer.after_acknowledge",
];

/// The service aborts when it passes a point for the second time, so that the first pass can be the
/// recovery from the previous crash.
const FATAL_HIT: u32 = 2;

pub(super) async fn check_each_point(stack: &Stack, workload: Workload<'_>) -> anyhow::Result<()> {
    let has_stream = stack.status().await?.stream.is_some();
    if has_stream || workload.events.is_empty() {
        // The commit of a handler passes `outbox.after_append` too. With events in the load, that
        // crash might never interrupt a request.
        let mut publishing = workload;
        if !workload.requests.is_empty() {
            publishing.events = &[];
        }
        let crashes = crash_at_each(stack, &PUBLISHING);
        publishing.run_and_check(stack, crashes).await?;
    }
    if !workload.events.is_empty() {
        let consuming = Workload {
            requests: &[],
            ..workload
        };
        let crashes = crash_at_each(stack, &CONSUMING);
        consuming.run_and_check(stack, crashes).await?;
    }
    Ok(())
}

/// Leaves the service running without a crash point.
async fn crash_at_each(stack: &Stack, points: &[&str]) -> anyhow::Result<()> {
    let service = &stack.service;
    service.kill().await?;
    for point in points {
        service.restart_with_crash_point(point, FATAL_HIT).await?;
        let exit = timeout(WAIT_TIMEOUT, service.wait_for_exit())
            .await
            .with_context(|| format!("no request or event brings the service to {point}"))??;
        ensure!(
            exit.signal() == Some(Signal::ABORT.as_raw()),
            "the service ended with {exit} before it reached {point}"
        );
        println!("crashed at {point}");
    }
    service.restart().await
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn every_crash_point_of_the_library_is_listed_except_those_of_cdc() {
        let found = std::process::Command::new("grep")
            .args(["-rhoE", r#"crash_point!\("[^"]+"#, "outbox-core/src"])
            .current_dir(crate::workspace())
            .output()
            .unwrap();
        let found = String::from_utf8(found.stdout).unwrap();
        let in_library: BTreeSet<&str> = found
            .lines()
            .filter_map(|line| line.strip_prefix("crash_point!(\""))
            .filter(|point| !point.starts_with("wal."))
            .collect();
        let listed: BTreeSet<&str> = PUBLISHING.into_iter().chain(CONSUMING).collect();
        assert_eq!(in_library, listed);
    }
}
