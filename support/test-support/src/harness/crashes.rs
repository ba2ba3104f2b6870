//! Aborts the service once for each time that a scenario passes a crash point.
//!
//! One crash for each point would not be enough. Suppose that a scenario creates a stock and then
//! reserves from it, and that only the second route commits before it appends its event. Both
//! requests pass `outbox.after_append`, but only a crash within the second request shows the bug.

use std::cell::Cell;
use std::collections::HashMap;
use std::io::ErrorKind;
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;

use anyhow::ensure;
use futures::future::try_join_all;
use rustix::process::Signal;
use uuid::Uuid;

use super::Stack;
use super::failure::report;
use super::scenario::Scenario;

/// A background task that commits without a pause would otherwise keep the test running for hours.
const MAX_PASSES: u32 = 100;

/// A place at which to abort the service.
pub(super) struct Crash {
    point: String,
    /// 2 for the second time that the service reaches the point.
    pass: u32,
}

/// Returns one crash for each time that the service has passed a crash point so far. Call this after
/// the scenario's first run.
pub(super) fn plan(stack: &Stack) -> anyhow::Result<Vec<Crash>> {
    let log = match std::fs::read_to_string(&stack.crash_point_log) {
        Err(error) if error.kind() == ErrorKind::NotFound => String::new(),
        log => log?,
    };
    let mut passes = HashMap::new();
    let mut crashes = Vec::new();
    for point in log.lines() {
        let pass = passes.entry(point).or_insert(0);
        *pass += 1;
        ensure!(
            *pass <= MAX_PASSES,
            "the service passes {point} without an end"
        );
        crashes.push(Crash {
            point: point.to_owned(),
            pass: *pass,
        });
    }
    Ok(crashes)
}

/// Runs the scenario once for each of `crashes`. Afterwards the service of each stack is running
/// again, with no crash point set.
pub(super) async fn run_each(
    scenario: &Scenario<impl AsyncFn(&Stack, Uuid)>,
    stacks: &[Stack],
    crashes: &[Crash],
) -> anyhow::Result<()> {
    // Each stack takes the next crash whenever it has finished one.
    let taken = Cell::new(0);
    let next_crash = || crashes.get(taken.replace(taken.get() + 1));
    let has_any_crashed = Cell::new(false);
    try_join_all(stacks.iter().map(async |stack| {
        stack.service.kill().await?;
        while let Some(Crash { point, pass }) = next_crash() {
            let mut has_crashed = false;
            let result = run_with_crash(scenario, stack, point, *pass, &mut has_crashed).await;
            let when = if has_crashed {
                "after a crash"
            } else {
                "before the planned crash"
            };
            let circumstances = format!("{when} at {point} (pass {pass})");
            result.map_err(|error| report(&circumstances, stack, &error))?;
            if has_crashed {
                println!("survived a crash at {point} (pass {pass})");
                has_any_crashed.set(true);
            }
        }
        stack.service.restart().await
    }))
    .await?;
    ensure!(
        has_any_crashed.get(),
        "the scenario passes no crash point, so it proves nothing: let it change something"
    );
    Ok(())
}

/// Leaves the service stopped. `has_crashed` stays false if this run passes the point less often
/// than the first run did, or fails before it gets there.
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
