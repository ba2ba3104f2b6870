//! The cost of `outbox_append` in the database, without the round trip and the commit of its
//! caller.

use std::time::Instant;

use sqlx::{AssertSqlSafe, PgPool};

use crate::Bench;
use crate::relay::Outbox;

const EVENTS: u64 = 50_000;

/// The baseline: an outbox in one table, with three indexes.
const PLAIN_OUTBOX: &str = "
    CREATE TABLE plain_outbox (
        id uuid PRIMARY KEY DEFAULT gen_random_uuid(), type text, key text, sequence bigint, event_type text, payload jsonb,
        created_at timestamptz DEFAULT clock_timestamp(), published_at timestamptz,
        UNIQUE (type, key, sequence)
    );
    CREATE INDEX ON plain_outbox (created_at) WHERE published_at IS NULL;
    UPDATE outbox_reconciled_epoch SET epoch = database_epoch()";

const ARGUMENTS: &str = r#"'order', gen_random_uuid(), 1, 'OrderCreated', '{"amount": 12500}'"#;

pub async fn sql_append(bench: &mut Bench) -> anyhow::Result<()> {
    let outbox = Outbox::new(bench, 0).await?;
    sqlx::raw_sql(PLAIN_OUTBOX).execute(&outbox.db).await?;
    let events = EVENTS / bench.smaller;
    let append = format!("PERFORM outbox_append({ARGUMENTS})");
    let insert = format!(
        "INSERT INTO plain_outbox (type, key, sequence, event_type, payload) VALUES ({ARGUMENTS})"
    );
    let (value, plain) = bench
        .alternate(
            async || microseconds_each(&outbox.db, &append, events).await,
            async || microseconds_each(&outbox.db, &insert, events).await,
        )
        .await?;
    // This row has no target, because the design sets its ratio: an event is a row in two tables.
    bench.row("one outbox_append", "µs", value).baseline(plain);
    Ok(())
}

async fn microseconds_each(db: &PgPool, statement: &str, times: u64) -> anyhow::Result<f64> {
    let block = format!("DO $$ BEGIN FOR n IN 1..{times} LOOP {statement}; END LOOP; END $$");
    let started_at = Instant::now();
    sqlx::raw_sql(AssertSqlSafe(block)).execute(db).await?;
    Ok(started_at.elapsed().as_secs_f64() * 1e6 / times as f64)
}
