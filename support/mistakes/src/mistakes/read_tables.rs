//! Reads the changes of the other service's table from the write-ahead log, which needs no event
//! and no outbox.

use anyhow::{Context, Result};
use tokio::time::sleep;

use crate::plain::POLL_INTERVAL;
use crate::process::Process;
use crate::shop::charge;

pub async fn consume(process: &Process) -> Result<()> {
    let mut log = process.db.acquire().await?.detach();
    let listen =
        "SELECT pg_create_logical_replication_slot(current_database(), 'test_decoding', true)";
    sqlx::query(listen).execute(&mut log).await?;
    loop {
        // This function also consumes the changes, and the temporary slot ends with the connection.
        // So a change that fails below is never read again.
        let changes =
            "SELECT data FROM pg_logical_slot_get_changes(current_database(), NULL, NULL)";
        let changes: Vec<String> = sqlx::query_scalar(changes).fetch_all(&mut log).await?;
        for row in changes
            .iter()
            .filter_map(|change| change.strip_prefix("table public.changes: INSERT:"))
        {
            let order = column(row, "order_id")?.parse()?;
            let status = column(row, "status")?;
            let mut tx = process.db.begin().await?;
            charge(&mut tx, order, status).await?;
            tx.commit().await?;
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// The value in ` order_id[bigint]:3 status[text]:'placed'`.
fn column<'a>(row: &'a str, name: &str) -> Result<&'a str> {
    let (_, rest) = row
        .split_once(&format!(" {name}["))
        .with_context(|| format!("no column {name}"))?;
    let (_, value) = rest.split_once("]:").context("no value")?;
    Ok(value
        .split(' ')
        .next()
        .unwrap_or_default()
        .trim_matches('\''))
}
