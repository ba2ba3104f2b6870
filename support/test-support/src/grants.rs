//! The privileges that we ship for the roles of a service's database.

use anyhow::ensure;
use tokio::process::Command;

use crate::programs::workspace;

/// Runs grants.sql as the migration's Job does, as the role in `database_url`. The other roles must
/// exist, and psql must be installed.
pub async fn run_grants(database_url: &str) -> anyhow::Result<()> {
    let output = Command::new("sh")
        .current_dir(workspace().join("deploy/kubernetes"))
        .args(["psql.sh", "--file=grants.sql"])
        .env("DATABASE_URL", database_url)
        .output()
        .await?;
    ensure!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(())
}
