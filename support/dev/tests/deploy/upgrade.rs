//! A database with the baseline schema, with events in flight.

use sqlx::migrate::{Migration, MigrationType, Migrator};
use sqlx::{PgPool, SqlSafeStr};
use test_support::sql::query_values;
use test_support::{Nats, Service, TEMPLATE, await_rows, eventually, new_database, workspace};
use uuid::Uuid;

use super::{WAIT_TIMEOUT, publish_sample_taken};

/// The first bytes of the checksums of outbox-core's released migrations, which must never change.
const RELEASED: [&str; 25] = [
    "6c7ac72d", "a9cbd680", "a88a2971", "73598821", "3705db01", // 0.1.0
    "500d35f3", "e8cc934f", "a5fa3eca", "353d704d", "d75aca18", // 0.2.0
    "01bfe9a8", "02e31786", // 0.3.0
    "7f114c67", // 0.4.0
    "aceffc5e", "d30795b6", "64a07442", "5308e23e", // 0.6.0
    "5b06299d", "9b401a75", "c1d52390", "4bd3c049", // 0.6.0
    "e6c0768e", "eb453f00", // 0.7.0
    "cfd1d279", // 0.8.0
    "53adb704", // 0.9.0
];

/// The same for the two services.
const RELEASED_ORDERS: [&str; 10] = [
    "f947222b", "20bf7114", "4d7485ca", "25265e0c", "c1add802", "a94dc828", "b63a1eb7", "a8c1cb0e",
    "343c541c", "fe8e57f1",
];
const RELEASED_PAYMENTS: [&str; 16] = [
    "86b5eec4", "c6389610", "46878752", "2978736c", "eb3f40f6", "c1e3d617", "ce48abaa", "23ee3fbc",
    "bcce434c", "5e2107f2", "737454b6", "ab76f13e", "eeffc873", "eab69b57", "d4e549bd", "323c983d",
];

/// How many migrations the first release had. Every later migration may only add to the schema.
const BASELINE: usize = 5;

/// A parcel has three events: one is new, one is held by a relay that died, and one has failed
/// once. One sample took effect.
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
    let mut old = Migrator::with_migrations(
        outbox_core::db::migrations()
            .iter()
            .take(BASELINE)
            .cloned()
            .collect(),
    );
    old.dangerous_set_table_name("_outbox_migrations");
    old.run(&db).await?;
    let [parcel, event, old_sample, new_sample] = std::array::from_fn(|_| Uuid::now_v7());
    sqlx::query(IN_FLIGHT)
        .bind(parcel)
        .bind(event)
        .bind(old_sample)
        .execute(&db)
        .await?;

    let _service = Service::start(
        TEMPLATE,
        &[("DATABASE_URL", &url), ("NATS_URL", nats.url())],
    )
    .await?;

    publish_sample_taken(&nats, event, old_sample).await?;
    publish_sample_taken(&nats, Uuid::now_v7(), new_sample).await?;
    let published =
        "SELECT aggregate_id::uuid, aggregate_sequence FROM outbox_deliveries WHERE published_at IS NOT NULL
                     ORDER BY aggregate_id, aggregate_sequence";
    let expected = [(parcel, 1), (parcel, 2), (parcel, 3), (new_sample, 1)];
    eventually(
        WAIT_TIMEOUT,
        "the old events and that of the new sample are published",
        async || {
            let published: Vec<(Uuid, i64)> = sqlx::query_as(published)
                .fetch_all(&db)
                .await
                .map_err(|e| e.to_string())?;
            (published == expected).ok_or(format!("{published:?}"))
        },
    )
    .await;
    let mut stream = nats.jetstream().await?.get_stream("PARCELS").await?;
    assert_eq!(stream.info().await?.state.messages, 4);
    let parcels: Vec<Uuid> = query_values(&db, "SELECT id FROM parcels").await;
    assert_eq!(parcels, [new_sample]);
    Ok(())
}

#[tokio::test]
async fn a_released_migration_never_changes() -> anyhow::Result<()> {
    for (folder, released) in [
        ("outbox-core/migrations", &RELEASED[..]),
        ("migrations/order-service", &RELEASED_ORDERS),
        ("migrations/payment-service", &RELEASED_PAYMENTS),
    ] {
        let migrations = Migrator::new(workspace().join(folder)).await?;
        let checksums: Vec<String> = migrations
            .iter()
            .take(released.len())
            .map(short_checksum)
            .collect();
        assert_eq!(
            checksums, released,
            "add a migration to {folder} instead of changing or removing one"
        );
    }
    Ok(())
}

fn short_checksum(migration: &Migration) -> String {
    let bytes = migration.checksum[..4].iter();
    bytes.map(|byte| format!("{byte:02x}")).collect()
}

#[test]
fn migrations_after_the_baseline_only_add() {
    for (index, migration) in outbox_core::db::migrations().iter().enumerate() {
        let sql = migration.sql.as_str().to_uppercase();
        let removes = ["DROP TABLE", "DROP COLUMN", "RENAME"]
            .iter()
            .any(|word| sql.contains(word));
        assert!(index < BASELINE || !removes, "{sql}");
    }
}

#[tokio::test]
async fn only_the_up_file_of_a_reversible_migration_runs() -> anyhow::Result<()> {
    let folder = test_support::private_folder("migrations")?;
    for (name, sql) in [
        ("1_rooms.up.sql", "CREATE TABLE rooms ()"),
        ("1_rooms.down.sql", "DROP TABLE rooms"),
        ("2_price.up.sql", "ALTER TABLE rooms ADD price bigint"),
        ("2_price.down.sql", "ALTER TABLE rooms DROP price"),
    ] {
        std::fs::write(folder.path().join(name), sql)?;
    }
    let migrations = Migrator::new(folder.path()).await?;
    let db = PgPool::connect(&new_database("reversible").await?).await?;
    for _ in ["first start", "second start"] {
        outbox_core::db::run_migrations(&db, &migrations).await?;
        outbox_core::db::ensure_migrated(&db, &migrations).await?;
    }
    await_rows(&db, "SELECT count(price) FROM rooms", &["0"]).await;
    Ok(())
}

#[tokio::test]
async fn a_database_with_other_migrations_gets_one_clear_error_and_stays_untouched()
-> anyhow::Result<()> {
    let library = [
        (TEMPLATE, &[][..], 2),
        (TEMPLATE, &["migrate"], 2),
        ("outbox-relay", &["--maintenance=off"], 2),
        ("outboxctl", &["status"], 1),
    ];
    for (table, programs) in [
        ("_outbox_migrations", &library[..]),
        ("_sqlx_migrations", &library[..2]),
    ] {
        let url = new_database("other").await?;
        let db = PgPool::connect(&url).await?;
        let other = Migration::new(
            1,
            "other".into(),
            MigrationType::Simple,
            "CREATE TABLE other ()".into_sql_str(),
            false,
        );
        let mut migrator = Migrator::with_migrations(vec![other]);
        migrator.dangerous_set_table_name(table);
        migrator.run(&db).await?;
        for &(name, arguments, code) in programs {
            let mut command = tokio::process::Command::new(test_support::program(name).await?);
            command.env("DATABASE_URL", &url).env("RUST_LOG", "off");
            command
                .env("HTTP_ADDR", "127.0.0.1:0")
                .env("ADMIN_ADDR", "127.0.0.1:0");
            let output = tokio::time::timeout(
                WAIT_TIMEOUT,
                command.args(arguments).kill_on_drop(true).output(),
            )
            .await??;
            let error = String::from_utf8(output.stderr)?;
            assert!(
                error.lines().count() == 1
                    && error.contains("has other migrations")
                    && error.contains("undo the edit"),
                "{name}: {error}"
            );
            assert_eq!(output.status.code(), Some(code), "{name}");
        }
        await_rows(
            &db,
            "SELECT tablename FROM pg_tables WHERE schemaname = 'public' ORDER BY 1",
            &[table, "other"],
        )
        .await;
    }
    Ok(())
}
