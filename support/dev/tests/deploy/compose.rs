//! What `.ci/docker` cannot find out by running the compose files.

use test_support::workspace;

#[test]
fn every_bind_mount_has_a_label_for_selinux() -> anyhow::Result<()> {
    for path in [
        "docker-compose.yml",
        "deploy/compose.observability.yml",
        "support/dev/skeleton/docker-compose.yml",
        "support/devkit/src/compose.rs",
    ] {
        let text = std::fs::read_to_string(workspace().join(path))?;
        let mounts: Vec<&str> = text.lines().filter(|line| line.contains("- ./")).collect();
        assert!(!mounts.is_empty(), "{path} has no bind mount");
        for mount in mounts {
            assert!(mount.contains(":ro,z"), "{path}: {mount}");
        }
    }
    Ok(())
}
