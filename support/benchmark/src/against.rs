//! Compares with an earlier revision. The two alternate, so that noise affects both.

use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::{Context, ensure};
use serde::Serialize;
use test_support::target_folder;
use test_support::workspace;
use tokio::process::Command;

use super::{Options, Part, Row, release};
use test_support::terminal::{BOLD, DIM, PLAIN, print_line, step, step_with_progress};

const ROUNDS: u32 = 2;

/// One figure of both revisions.
#[derive(Debug, Serialize)]
struct Comparison {
    part: String,
    metric: String,
    unit: String,
    then: f64,
    now: f64,
}

/// Measures `revision` and this checkout part by part, and shows both.
pub async fn compare(revision: &str, options: &Options) -> anyhow::Result<()> {
    let earlier = check_out(revision).await?;
    let parts = options.parts();
    let mut comparisons = Vec::new();
    for (done, part) in parts.iter().enumerate() {
        let run_rounds = async {
            let mut rounds = Vec::new();
            for _ in 0..ROUNDS {
                rounds.push((measure(&earlier, *part, options).await?, measure(&workspace(), *part, options).await?));
            }
            anyhow::Ok(rounds)
        };
        comparisons.extend(compare_means(&step_with_progress(parts.len(), done, &part.name(), run_rounds).await?));
    }
    if options.json {
        print_line!("{}", serde_json::to_string_pretty(&comparisons)?);
    } else {
        show(revision, &comparisons);
    }
    Ok(())
}

/// Extracts and builds `revision` in its own directory.
async fn check_out(revision: &str) -> anyhow::Result<PathBuf> {
    let mut parse = Command::new("git");
    parse.args(["rev-parse", "--verify", "--end-of-options", &format!("{revision}^{{commit}}")]);
    let commit = output(parse.current_dir(workspace())).await.context("git does not know this revision")?;
    let folder = target_folder()?.join("against").join(commit.trim());
    if !folder.join("Cargo.toml").exists() {
        std::fs::create_dir_all(&folder)?;
        let archive = folder.join("files.tar");
        let mut pack = Command::new("git");
        pack.args(["archive", "--output"]).arg(&archive).arg(commit.trim());
        output(pack.current_dir(workspace())).await?;
        output(Command::new("tar").arg("-xf").arg(&archive).current_dir(&folder)).await?;
        std::fs::remove_file(archive)?;
    }
    let mut build = test_support::cargo();
    build.args(["build", "--quiet", "--release", "--workspace", "--bins"]).current_dir(&folder);
    step(&format!("{revision} is built"), output(build.env_remove("CARGO_TARGET_DIR"))).await?;
    Ok(folder)
}

/// Runs one part of the benchmark in `folder`.
async fn measure(folder: &Path, part: Part, options: &Options) -> anyhow::Result<Vec<Row>> {
    let mut run = release(folder);
    run.arg(part.name()).args(["--json", "--smaller", &options.smaller().to_string()]);
    run.args(["--rate", &options.rate.to_string()]).env_remove("CARGO_TARGET_DIR");
    let printed = output(run.stderr(Stdio::null())).await?;
    // An earlier release printed its progress before the figures.
    let figures = printed.find("[\n").map_or(&*printed, |begin| &printed[begin..]);
    serde_json::from_str(figures).with_context(|| format!("the figures of {}", part.name()))
}

async fn output(command: &mut Command) -> anyhow::Result<String> {
    let output = command.kill_on_drop(true).output().await?;
    let program = command.as_std().get_program().display();
    ensure!(output.status.success(), "{program} failed: {}", String::from_utf8_lossy(&output.stderr).trim());
    Ok(String::from_utf8(output.stdout)?)
}

/// The mean of each figure that both revisions have.
fn compare_means(rounds: &[(Vec<Row>, Vec<Row>)]) -> Vec<Comparison> {
    let value = |rows: &[Row], metric: &str| rows.iter().find(|row| row.metric == metric).map(|row| row.value);
    let mean = |values: Option<Vec<f64>>| values.map(|values| values.iter().sum::<f64>() / values.len() as f64);
    let Some((_, rows)) = rounds.first() else { return Vec::new() };
    let mut comparisons: Vec<Comparison> = Vec::new();
    for Row { part, metric, unit, .. } in rows {
        let then = mean(rounds.iter().map(|(then, _)| value(then, metric)).collect());
        let now = mean(rounds.iter().map(|(_, now)| value(now, metric)).collect());
        let is_new = comparisons.iter().all(|pair| pair.metric != *metric);
        if let (true, Some(then), Some(now)) = (is_new, then, now) {
            comparisons.push(Comparison { part: part.clone(), metric: metric.clone(), unit: unit.clone(), then, now });
        }
    }
    comparisons
}

fn show(revision: &str, comparisons: &[Comparison]) {
    let short: String = revision.chars().take(10).collect();
    print_line!("{BOLD}{:<34}{short:>11}{:>11}  {:<8}{:>7}{PLAIN}", "part and metric", "now", "unit", "ratio");
    let mut shown_part = "";
    for Comparison { part, metric, unit, then, now } in comparisons {
        if part != shown_part {
            print_line!("{BOLD}{part}{PLAIN}");
            shown_part = part;
        }
        let digits = if *now < 100.0 { 2 } else { 0 };
        let ratio = now / then;
        print_line!("  {metric:<32}{then:>11.digits$}{now:>11.digits$}  {DIM}{unit:<8}{PLAIN}{ratio:>7.2}");
    }
}
