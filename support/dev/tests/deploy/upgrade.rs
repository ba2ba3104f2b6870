//! A database with the baseline schema, with events in flight.

use sqlx::PgPool;
use sqlx::migrate::Migrator;
use test_support::{Nats, Service, TEMPLATE, await_rows, eventually, new_database};
use uuid::Uuid;

use super::{WAIT_TIMEOUT, publish_sample_taken};

/// The first bytes of the checksums of the baseline migrations, which must never change.
const BASELINE: [&str; 4] = ["32be6919", "41022850", "42694c5e", "b5b2c4db"];

/// A parcel has three events: one is new, one is held by a relay that died, and one has failed once. One sample took effect.
const IN_FLIGHT: &str = "
WITH event AS (
    INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_sequence, event_type, event_version,
                               payload, headers)
    SELECT gen_random_uuid(), 'parcel', $1, sequence, 'ParcelPacked', 1, '{}', '{\"correlationid\": \"old\"}'
    FROM generate_series(1, 3) AS sequence
    RETURNING *
), inbox AS (
    INSERT INTO processed_events (consumer, event_id) VALUES ('template-service', $2)
), last_applied AS (
    INSERT INTO inbox_sequences (consumer, source, aggregate_type, aggregate_id, last_sequence)
    VALUES ('template-service', '/sample-service', 'sample', $3, 1)
)
INSERT INTO outbox_deliveries (event_id, aggregate_type, aggregate_id, aggregate_sequence, created_at, attempts,
                               locked_by, lease_id, lock_until)
SELECT event_id, aggregate_type, aggregate_id, aggregate_sequence, created_at,
       CASE aggregate_sequence WHEN 3 THEN 1 ELSE 0 END,
       CASE aggregate_sequence WHEN 2 THEN 'a dead relay' END,
       CASE aggregate_sequence WHEN 2 THEN gen_random_uuid() END,
       CASE aggregate_sequence WHEN 2 THEN now() END
FROM event";

#[tokio::test]
async fn an_upgrade_publishes_what_was_in_flight_and_repeats_no_effect() -> anyhow::Result<()> {
    let url = new_database("old").await?;
    let nats = Nats::start().await?;
    let db = PgPool::connect(&url).await?;
    let mut old = Migrator::with_migrations(outbox_core::migrations().iter().take(BASELINE.len()).cloned().collect());
    old.dangerous_set_table_name("_outbox_migrations");
    old.run(&db).await?;
    let [parcel, event, old_sample, new_sample] = std::array::from_fn(|_| Uuid::now_v7());
    sqlx::query(IN_FLIGHT).bind(parcel).bind(event).bind(old_sample).execute(&db).await?;

    let _service = Service::start(TEMPLATE, &[("DATABASE_URL", &url), ("NATS_URL", nats.url())]).await?;

    publish_sample_taken(&nats, event, old_sample).await?;
    publish_sample_taken(&nats, Uuid::now_v7(), new_sample).await?;
    let published =
        "SELECT aggregate_id::uuid, aggregate_sequence FROM outbox_deliveries WHERE published_at IS NOT NULL
                     ORDER BY aggregate_id, aggregate_sequence";
    let expected = [(parcel, 1), (parcel, 2), (parcel, 3), (new_sample, 1)];
    eventually(WAIT_TIMEOUT, "the old events and that of the new sample are published", async || {
        let published: Vec<(Uuid, i64)> = sqlx::query_as(published).fetch_all(&db).await.map_err(|e| e.to_string())?;
        if published == expected { Ok(()) } else { Err(format!("{published:?}")) }
    })
    .await;
    let mut stream = nats.jetstream().await?.get_stream("PARCELS").await?;
    assert_eq!(stream.info().await?.state.messages, 4);
    let parcels: Vec<Uuid> = sqlx::query_scalar("SELECT id FROM parcels").fetch_all(&db).await?;
    assert_eq!(parcels, [new_sample]);

    // An instance of the old release still runs, and appends.
    let [late, event, sample] = std::array::from_fn(|_| Uuid::now_v7());
    sqlx::query(IN_FLIGHT).bind(late).bind(event).bind(sample).execute(&db).await?;
    let published = format!("SELECT count(published_at) FROM outbox_deliveries WHERE aggregate_id = '{late}'");
    await_rows(&db, &published, &["3"]).await;
    Ok(())
}

#[test]
fn migrations_after_the_baseline_only_add() {
    for (index, migration) in outbox_core::migrations().iter().enumerate() {
        let checksum: String = migration.checksum[..4].iter().map(|byte| format!("{byte:02x}")).collect();
        let sql = migration.sql.as_str().to_uppercase();
        match BASELINE.get(index) {
            Some(expected) => {
                assert_eq!(checksum, *expected, "add a migration instead of changing {}", migration.description)
            }
            None => assert!(!["DROP TABLE", "DROP COLUMN", "RENAME"].iter().any(|word| sql.contains(word)), "{sql}"),
        }
    }
}
