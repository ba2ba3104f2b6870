//! `cargo dev new`: generates a service from `template-service`.

mod arguments;
mod files;
mod scope;

use std::process::Stdio;

use anyhow::{Context, anyhow, bail, ensure};
use test_support::terminal::{BOLD, CYAN, GREEN, PLAIN, print_line, step};
use test_support::{ShutdownSignal, cargo, service_folder, workspace};

pub use self::arguments::NewService;
use self::files::files;
use self::scope::{PROMETHEUS_TARGETS, producer};
use crate::compose;
use crate::template::Scope;

const OVERLAY: &str = "deploy/production/kustomization.yaml";

/// Generates and builds the service. A failed build undoes the changes.
pub async fn new_service(new: &NewService) -> anyhow::Result<()> {
    let service = format!("{}-service", new.name);
    ensure!(
        !workspace().join(service_folder(&service)).exists(),
        "{service} exists"
    );
    for event in &new.publishes {
        ensure!(
            !workspace().join(golden(event)).exists(),
            "another service publishes {event}"
        );
    }
    // A stream has one producer.
    let stream = new.stream();
    if !new.publishes.is_empty()
        && let Some(owner) = producer(&stream)?
    {
        bail!(
            "{} owns the stream {stream}: choose another one with --stream",
            owner.stream.service()
        );
    }
    let scope = new.scope(&service)?;
    let mut files = files(&scope)?;
    files.extend(new.missing_examples()?);
    if !workspace().join(PROMETHEUS_TARGETS).exists() {
        // Only the library's compose file has a Prometheus.
        files.retain(|(path, _)| !path.starts_with(PROMETHEUS_TARGETS));
    }
    let edits = edits(&service, &scope)?;
    let mut stop = ShutdownSignal::listen()?;
    for (path, text) in &files {
        let path = workspace().join(path);
        std::fs::create_dir_all(path.parent().context("the path has no parent")?)?;
        std::fs::write(path, text)?;
    }
    for edit in &edits {
        std::fs::write(workspace().join(edit.path), &edit.after)?;
    }
    let built = tokio::select! {
        built = build(&service) => built,
        () = stop.signalled() => Err(anyhow!("stopped")),
    };
    if let Err(error) = built {
        // Some files may not exist.
        let description = format!("docs/contracts/{service}.asyncapi.json");
        for path in files.iter().map(|(path, _)| path).chain([&description]) {
            let _ = std::fs::remove_file(workspace().join(path));
        }
        for folder in [service.clone(), format!("migrations/{service}")] {
            let _ = std::fs::remove_dir_all(workspace().join(folder));
        }
        for edit in &edits {
            std::fs::write(workspace().join(edit.path), &edit.before)?;
        }
        bail!(
            "{error}, so {service} is removed again. If the compiler refuses a name, begin the event with another word"
        );
    }
    report(&service, files.len(), &edits);
    Ok(())
}

/// A change of an existing file.
struct Edit {
    path: &'static str,
    before: String,
    after: String,
}

/// Adds the service to the files that list all services.
fn edits(service: &str, scope: &Scope) -> anyhow::Result<Vec<Edit>> {
    let edit = |path, change: &dyn Fn(&str) -> anyhow::Result<String>| {
        let before = std::fs::read_to_string(workspace().join(path)).context(path)?;
        let after = change(&before).context(path)?;
        anyhow::Ok(Edit {
            path,
            before,
            after,
        })
    };
    let member = format!("\n    \"{service}\",");
    let mut edits = vec![
        edit("Cargo.toml", &|text| {
            insert_after(text, "\nmembers = [", &member)
        })?,
        // The first build changes this file, so a failed build must restore it too.
        edit("Cargo.lock", &|text| Ok(text.to_owned()))?,
        edit("docker-compose.yml", &|text| {
            compose::add_service(text, scope)
        })?,
    ];
    // A team that does not use Kubernetes may have deleted the overlay.
    if workspace().join(OVERLAY).exists() {
        let resource = format!("\n  - ../../{service}/deploy/kubernetes");
        edits.push(edit(OVERLAY, &|text| {
            insert_after(text, "# One line for each service:", &resource)
        })?);
    }
    Ok(edits)
}

fn insert_after(text: &str, place: &str, insertion: &str) -> anyhow::Result<String> {
    ensure!(
        text.contains(place),
        "the file needs `{}`, which marks where a service goes",
        place.trim()
    );
    Ok(text.replacen(place, &format!("{place}{insertion}"), 1))
}

async fn build(service: &str) -> anyhow::Result<()> {
    // Renaming changes line lengths and import order.
    run(&["fmt", "--package", service]).await?;
    // The first build writes the new package into Cargo.lock, and this test writes the AsyncAPI
    // document. With the package `dev`, the dependencies get the features that they already have,
    // so they do not compile again.
    let describe = [
        "test",
        "--quiet",
        "--package",
        service,
        "--package=dev",
        "--lib",
    ];
    step(
        &format!("building {service} for the first time"),
        run(&describe),
    )
    .await
}

async fn run(arguments: &[&str]) -> anyhow::Result<()> {
    let mut cargo = cargo();
    cargo
        .args(arguments)
        .current_dir(workspace())
        .env("UPDATE_EXPECT", "1")
        .stdout(Stdio::null());
    let status = cargo.status().await?;
    ensure!(status.success(), "cargo {} failed", arguments[0]);
    Ok(())
}

fn report(service: &str, new_files: usize, edits: &[Edit]) {
    print_line!("\n{GREEN}✓{PLAIN} {BOLD}{service}{PLAIN}: {new_files} new files, and changes in");
    let paths: Vec<&str> = edits.iter().map(|edit| edit.path).collect();
    print_line!("  {}\n", paths.join(", "));
    print_line!("Test its guarantees on real servers, and run it beside the other services:");
    print_line!("  {CYAN}cargo test --workspace{PLAIN}");
    print_line!("  {CYAN}cargo dev{PLAIN}");
}

fn golden(event: &str) -> String {
    format!("docs/contracts/{event}.v1.json")
}
