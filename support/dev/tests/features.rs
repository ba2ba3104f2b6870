//! The features that cargo resolves for each way to build the workspace.

use std::collections::BTreeSet;

use test_support::{cargo, workspace};

/// One line for each crate of a build, with its features.
async fn crates(selection: &str) -> BTreeSet<String> {
    let mut tree = cargo();
    tree.args(["tree", "--prefix=none", "--format={p} {f}"])
        .args(selection.split(' '));
    let output = tree.current_dir(workspace()).output().await.unwrap();
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    String::from_utf8(output.stdout)
        .unwrap()
        .lines()
        .map(|line| line.replace(" (*)", ""))
        .collect()
}

/// If this fails, run `cargo hakari generate`.
#[tokio::test]
#[ignore = "checks build time, not behaviour"]
async fn no_dependency_compiles_twice_for_cargo_dev_or_the_tests() {
    let root = workspace().display().to_string();
    for platform in [
        "aarch64-apple-darwin",
        "aarch64-unknown-linux-gnu",
        "x86_64-apple-darwin",
        "x86_64-unknown-linux-gnu",
    ] {
        let crates = async |selection| crates(&format!("{selection} --target={platform}")).await;
        let dev = crates("--package=demo --edges=no-dev").await;
        let programs = crates("--workspace --edges=no-dev").await;
        let tests = crates("--workspace").await;
        let rebuilt = dev.difference(&programs).chain(programs.difference(&tests));
        let rebuilt: Vec<_> = rebuilt.filter(|line| !line.contains(&root)).collect();
        assert!(rebuilt.is_empty(), "on {platform}: {rebuilt:#?}");
    }
}

#[tokio::test]
async fn only_tests_enable_crash_points() {
    let has_crash_points =
        |crates: BTreeSet<String>| crates.iter().any(|line| line.contains("crash-points"));
    assert!(!has_crash_points(
        crates("--workspace --edges=no-dev").await
    ));
    assert!(has_crash_points(
        crates("--workspace --edges=no-dev --features=test-support/crash-points").await
    ));
}

#[tokio::test]
async fn a_service_gets_cdc_only_if_it_asks_for_it() {
    let features = async |selection: &str| {
        let crates = crates(&format!("{selection} --edges=no-dev")).await;
        let library = crates.iter().find(|line| line.starts_with("outbox-core "));
        let (_, features) = library.unwrap().rsplit_once(')').unwrap();
        features.trim().to_owned()
    };
    assert_eq!(features("--package=template-service").await, "");
    assert_eq!(
        features("--package=service-kit --features=cdc").await,
        "cdc"
    );
    assert_eq!(features("--package=outboxctl").await, "");
}
