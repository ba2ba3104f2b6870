//! Aborts the service once for each time that a scenario passes a crash point.
//!
//! One crash for each point would not be enough. Suppose that a scenario creates a stock and then
//! reserves from it, and that only the second route commits before it appends its event. Both
//! requests pass `outbox.after_append`, but only a crash within the second request shows the bug.

use std::cell::Cell;
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;

use anyhow::{bail, ensure};
use futures::future::try_join_all;
use rustix::process::Signal;
use uuid::Uuid;

use super::Stack;
use super::failure::report;
use super::scenario::Scenario;

const CRASH_POINTS: [&str; 12] = [
    "outbox.after_append",
    "outbox.after_commit",
    "relay.after_claim",
    "relay.after_publish",
    "relay.after_ack",
    "relay.after_mark",
    "consumer.after_fetch",
    "consumer.after_call",
    "consumer.after_record",
    "consumer.after_effect",
    "consumer.after_commit",
    "consumer.after_acknowledge",
];

/// A background task that commits without a pause would otherwise keep the test running for ever.
const MAX_PASSES: u32 = 100;

/// Crashes the service at each pass of each point. Afterwards the service of each stack is running
/// again, with no crash point set.
pub(super) async fn crash_at_each_pass(
    scenario: &Scenario<impl AsyncFn(&Stack, Uuid)>,
    stacks: &[Stack],
) -> anyhow::Result<()> {
    // Some points are passed ten times and others never, so each stack takes the next point
    // whenever it has finished one.
    let taken = Cell::new(0);
    let next_point = || CRASH_POINTS.get(taken.replace(taken.get() + 1));
    let crashes = try_join_all(stacks.iter().map(async |stack| {
        stack.service.kill().await?;
        let mut crashes = 0;
        while let Some(point) = next_point() {
            crashes += crash_at(scenario, stack, point).await?;
        }
        stack.service.restart().await?;
        anyhow::Ok(crashes)
    }))
    .await?;
    ensure!(
        crashes.iter().sum::<u32>() > 0,
        "the scenario passes no crash point, so it proves nothing: let it change something"
    );
    Ok(())
}

/// Runs the scenario with a crash at the first pass of `point`, then at the second, and so on.
/// Returns the number of crashes.
async fn crash_at(
    scenario: &Scenario<impl AsyncFn(&Stack, Uuid)>,
    stack: &Stack,
    point: &str,
) -> anyhow::Result<u32> {
    for pass in 1..=MAX_PASSES {
        let mut has_crashed = false;
        let result = run_with_crash(scenario, stack, point, pass, &mut has_crashed).await;
        if let Err(error) = result {
            let when = if has_crashed {
                "after a crash"
            } else {
                "before the crash that was planned"
            };
            return Err(report(
                &format!("{when} at {point} (pass {pass})"),
                stack,
                &error,
            ));
        }
        if !has_crashed {
            return Ok(pass - 1);
        }
        println!("survived a crash at {point} (pass {pass})");
    }
    bail!("the service passes {point} without an end")
}

/// Leaves the service stopped. `has_crashed` stays false if the scenario passes the point less often
/// than `pass`, or fails before it gets there.
async fn run_with_crash(
    scenario: &Scenario<impl AsyncFn(&Stack, Uuid)>,
    stack: &Stack,
    point: &str,
    pass: u32,
    has_crashed: &mut bool,
) -> anyhow::Result<()> {
    let service = &stack.service;
    service.restart_with_crash_point(point, pass).await?;
    let mut run = std::pin::pin!(scenario.run(stack, 1));
    tokio::select! {
        exit = service.wait_for_exit() => {
            let exit = exit?;
            ensure!(is_crash(exit), "the service ended with {exit}");
            *has_crashed = true;
            service.restart().await?;
            run.await?;
            service.kill().await?;
        }
        // A crash after the last step leaves no work undone, so the run may not notice it.
        result = &mut run => {
            *has_crashed = is_crash(service.kill().await?);
            result?;
        }
    }
    stack.ensure_no_problem().await
}

fn is_crash(exit: ExitStatus) -> bool {
    exit.signal() == Some(Signal::ABORT.as_raw())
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
        assert_eq!(in_library, BTreeSet::from(CRASH_POINTS));
    }
}
