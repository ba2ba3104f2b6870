//! An application's migrations, on a database that is in use.

use std::assert_matches;
use std::time::Duration;

use futures::future::try_join_all;
use outbox_core::SetupError;
use outbox_core::db::{check_migrations, run_migrations};
use sqlx::migrate::{Migration, MigrationType, Migrator};
use sqlx::postgres::PgPoolOptions;
use sqlx::{Executor, SqlSafeStr};
use test_support::things::{WAIT_TIMEOUT, database, run};
use test_support::{Postgres, await_rows};
use tokio::time::timeout;

fn migrator(sql: &'static str) -> Migrator {
    let no_tx = sql.starts_with("-- no-transaction");
    let sql = sql.into_sql_str();
    let migration = Migration::new(1, "note".into(), MigrationType::Simple, sql, no_tx);
    Migrator::with_migrations(vec![migration])
}

const WAITING_SESSIONS: &str = "
    SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'";

/// With these costs, the table's autovacuum takes many minutes, like that of a large table.
const SLOW_TO_VACUUM: &str = "
    CREATE TABLE orders (id int)
        WITH (fillfactor = 10, autovacuum_vacuum_cost_delay = 100, autovacuum_vacuum_cost_limit = 1);
    INSERT INTO orders SELECT generate_series(1, 100000);
    SELECT pg_stat_force_next_flush()";

#[tokio::test]
#[ignore = "long drill"]
async fn a_migration_gets_its_lock_beside_an_autovacuum() {
    let postgres = Postgres::start_with(&["autovacuum_naptime=1"])
        .await
        .unwrap();
    let db = database(&postgres).await;
    run(&db, SLOW_TO_VACUUM).await;
    let vacuums = "SELECT count(*) FROM pg_stat_progress_vacuum WHERE relid = 'orders'::regclass";
    await_rows(&db, vacuums, &["1"]).await;
    let migrator = migrator("ALTER TABLE orders ADD note text");

    let result = timeout(WAIT_TIMEOUT, run_migrations(&db, &migrator)).await;

    result.expect("the migration gets its lock").unwrap();
    await_rows(&db, "SELECT count(note) FROM orders", &["0"]).await;
}

#[tokio::test]
async fn a_migration_that_deadlocks_with_a_request_tries_again() {
    let db = database(Postgres::shared().await.unwrap()).await;
    run(&db, "CREATE TABLE orders (); CREATE TABLE keys ()").await;
    let mut request = db.begin().await.unwrap();
    // The victim is the transaction that looks for a deadlock first.
    let read_keys = "SET LOCAL deadlock_timeout = '1min'; TABLE keys";
    request.execute(read_keys).await.unwrap();
    let migrator = migrator("ALTER TABLE orders ADD note text; ALTER TABLE keys ADD note text");

    let (result, ()) = tokio::join!(run_migrations(&db, &migrator), async {
        await_rows(&db, WAITING_SESSIONS, &["1"]).await;
        request.execute("TABLE orders").await.unwrap();
        request.commit().await.unwrap();
    });

    result.unwrap();
    await_rows(&db, "SELECT count(note) FROM keys", &["0"]).await;
}

/// A service ends its start after `SetupError::Unsupported`, and tries again after any other error.
#[tokio::test]
async fn a_migration_fails_for_good_unless_waiting_can_help() {
    let db = database(Postgres::shared().await.unwrap()).await;
    let orders = "CREATE TABLE orders (id int PRIMARY KEY, note text, parent int REFERENCES orders INITIALLY DEFERRED);
                  INSERT INTO orders VALUES (1, 'same'), (2, 'same')";
    run(&db, orders).await;
    for (sql, is_final) in [
        ("CREATE UNIQUE INDEX ON orders (note)", true),
        ("ALTER TABLE orders ALTER parent SET NOT NULL", true),
        ("UPDATE orders SET parent = note::int", true),
        ("UPDATE orders SET parent = 3", true),
        ("UPDATE orders SET parent = 1; TRUNCATE orders", true),
        ("UPDATE orders SET colour = 'red'", true),
        ("DO $$ BEGIN RAISE 'our own check'; END $$", true),
        ("SELECT pg_terminate_backend(pg_backend_pid())", false),
        ("SET TRANSACTION READ ONLY; DELETE FROM orders", false),
        ("SET LOCAL ROLE pg_monitor; DELETE FROM orders", false),
        ("DO $$ BEGIN RAISE disk_full; END $$", false),
    ] {
        let error = run_migrations(&db, &migrator(sql)).await.unwrap_err();

        let is_unsupported = matches!(error, SetupError::Unsupported(_));
        assert_eq!(is_unsupported, is_final, "{sql}: {error:?}");
    }
}

#[tokio::test]
async fn two_migrations_with_one_number_are_named_before_any_migration_runs() {
    let db = database(Postgres::shared().await.unwrap()).await;
    let folder = test_support::private_folder("migrations").unwrap();
    for (file, sql) in [
        ("0001_orders.sql", "CREATE TABLE orders ()"),
        ("0002_add_note.sql", "ALTER TABLE orders ADD note text"),
        ("0002_add_size.sql", "ALTER TABLE orders ADD size int"),
    ] {
        std::fs::write(folder.path().join(file), sql).unwrap();
    }
    let migrator = Migrator::new(folder.path()).await.unwrap();

    let checked = check_migrations(&db, &migrator).await;
    let migrated = run_migrations(&db, &migrator).await;

    for result in [checked, migrated] {
        let Err(SetupError::Unsupported(reason)) = result else {
            panic!("{result:?}");
        };
        assert!(reason.contains("0002_add_note.sql"), "{reason}");
        assert!(reason.contains("0002_add_size.sql"), "{reason}");
    }
    await_rows(&db, "SELECT to_regclass('orders') IS NULL", &["t"]).await;
}

#[tokio::test]
async fn processes_that_start_at_once_run_the_first_migration_once() {
    let db = database(Postgres::shared().await.unwrap()).await;
    let migrator = migrator("CREATE TABLE orders ()");
    // Holding the migrations' lock lines the processes up.
    let mut holder = db.begin().await.unwrap();
    let lock = "SELECT pg_advisory_xact_lock(hashtext('outbox-core migrations'))";
    holder.execute(lock).await.unwrap();
    let processes = (0..3).map(async |_| {
        // As in a service, the session that migrates has seen before that no migration has run.
        let session = PgPoolOptions::new()
            .max_connections(1)
            .connect_lazy_with(db.connect_options().as_ref().clone());
        check_migrations(&session, &migrator).await?;
        run_migrations(&session, &migrator).await
    });

    let (result, ()) = tokio::join!(try_join_all(processes), async {
        let several_wait = format!("SELECT ({WAITING_SESSIONS}) > 1");
        await_rows(&db, &several_wait, &["t"]).await;
        holder.commit().await.unwrap();
    });

    result.unwrap();
    await_rows(&db, "SELECT version FROM _sqlx_migrations", &["1"]).await;
}

const BUILD_INDEX: &str = "-- no-transaction
    CREATE UNIQUE INDEX CONCURRENTLY IF NOT EXISTS orders_id ON orders (id)";

const INDEX_IS_VALID: &str = "SELECT indisvalid FROM pg_index WHERE indrelid = 'orders'::regclass";

#[tokio::test]
async fn three_processes_build_a_valid_index_beside_a_long_transaction() {
    let db = database(Postgres::shared().await.unwrap()).await;
    run(&db, "CREATE TABLE orders (id int)").await;
    let mut request = db.begin().await.unwrap();
    request
        .execute("INSERT INTO orders VALUES (1)")
        .await
        .unwrap();
    let migrator = migrator(BUILD_INDEX);
    let processes = (0..3).map(|_| run_migrations(&db, &migrator));

    let (result, ()) = tokio::join!(try_join_all(processes), async {
        // Three seconds are twice the lock timeout of other migrations.
        let has_waited_long = format!(
            "{WAITING_SESSIONS} AND query LIKE '-- no-transaction%' AND now() - query_start > '3s'"
        );
        await_rows(&db, &has_waited_long, &["1"]).await;
        let previous_release = timeout(WAIT_TIMEOUT, outbox_core::migrate(&db)).await;
        previous_release
            .expect("a release without the index can start")
            .unwrap();
        request.commit().await.unwrap();
    });

    result.unwrap();
    await_rows(&db, INDEX_IS_VALID, &["t"]).await;
}

#[tokio::test]
async fn if_not_exists_does_not_accept_an_invalid_index() {
    for sql in [
        BUILD_INDEX,
        "CREATE INDEX IF NOT EXISTS other ON keys (id); create unique index if not exists Orders_Id on orders (id)",
    ] {
        let db = database(Postgres::shared().await.unwrap()).await;
        let duplicates = "CREATE TABLE orders (id int); CREATE TABLE keys (id int); INSERT INTO orders VALUES (1), (1)";
        run(&db, duplicates).await;
        run_migrations(&db, &migrator(BUILD_INDEX))
            .await
            .unwrap_err();
        run(&db, "DELETE FROM orders").await;
        await_rows(&db, INDEX_IS_VALID, &["f"]).await;

        let error = run_migrations(&db, &migrator(sql)).await.unwrap_err();

        assert_matches!(error, SetupError::Unsupported(_));
        let advice = "DROP INDEX CONCURRENTLY orders_id";
        assert!(error.to_string().contains(advice), "{error}");
        await_rows(&db, "SELECT version FROM _sqlx_migrations", &[]).await;

        run(&db, advice).await;
        run_migrations(&db, &migrator(sql)).await.unwrap();
        await_rows(&db, INDEX_IS_VALID, &["t"]).await;
    }
}

#[tokio::test]
async fn a_migration_changes_the_rows_of_all_tenants_or_fails() {
    let db = database(Postgres::shared().await.unwrap()).await;
    let tenants = "
        CREATE TABLE orders AS SELECT 'acme' AS tenant, '' AS note FROM generate_series(1, 3);
        ALTER TABLE orders ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY, OWNER TO pg_monitor;
        CREATE POLICY own_tenant ON orders USING (tenant = current_setting('app.tenant', true))";
    run(&db, tenants).await;
    let under_the_policy = "SET LOCAL ROLE pg_monitor; UPDATE orders SET note = 'new'; RESET ROLE";

    let error = run_migrations(&db, &migrator(under_the_policy)).await;

    let error = format!("{:?}", error.unwrap_err());
    assert!(error.contains("row-level security"), "{error}");
    let without_force = "SET LOCAL ROLE pg_monitor; ALTER TABLE orders NO FORCE ROW LEVEL SECURITY;
                         UPDATE orders SET note = 'new'; RESET ROLE";
    run_migrations(&db, &migrator(without_force)).await.unwrap();
    await_rows(&db, "SELECT note FROM orders", &["new"; 3]).await;

    let all_tenants = "TRUNCATE _sqlx_migrations; UPDATE orders SET note = '';
                       ALTER TABLE orders FORCE ROW LEVEL SECURITY;
                       CREATE POLICY all_tenants ON orders USING (current_user = 'pg_monitor')";
    run(&db, all_tenants).await;
    let options = db.connect_options().as_ref().clone();
    let exempt = PgPoolOptions::new().connect_lazy_with(options.options([("row_security", "on")]));
    run_migrations(&exempt, &migrator(under_the_policy))
        .await
        .unwrap();
    await_rows(&db, "SELECT note FROM orders", &["new"; 3]).await;
}

#[tokio::test]
async fn an_invalid_index_stops_no_other_migration() {
    for sql in [
        "-- no-transaction
         CREATE INDEX CONCURRENTLY IF NOT EXISTS orders_id_2 ON orders (id)",
        "-- no-transaction
         -- Undoes CREATE UNIQUE INDEX CONCURRENTLY IF NOT EXISTS orders_id ON orders (id)
         DROP INDEX CONCURRENTLY IF EXISTS orders_id",
        "DROP INDEX orders_id; CREATE INDEX IF NOT EXISTS orders_id ON orders (id)",
    ] {
        let db = database(Postgres::shared().await.unwrap()).await;
        let duplicates = "CREATE TABLE orders (id int); INSERT INTO orders VALUES (1), (1)";
        run(&db, duplicates).await;
        db.execute(BUILD_INDEX).await.unwrap_err();

        run_migrations(&db, &migrator(sql)).await.unwrap();
    }
}

#[tokio::test]
async fn a_migration_without_a_transaction_is_not_repeated_after_a_deadlock() {
    let db = database(Postgres::shared().await.unwrap()).await;
    run(&db, "CREATE SEQUENCE runs").await;
    let migrator = migrator(
        "-- no-transaction
         DO $$ BEGIN IF nextval('runs') = 1 THEN RAISE deadlock_detected; END IF; END $$",
    );

    let error = run_migrations(&db, &migrator).await.unwrap_err();

    assert_matches!(error, SetupError::Unsupported(_));
    assert!(error.to_string().contains("deadlock_detected"), "{error}");
    await_rows(&db, "SELECT last_value FROM runs", &["1"]).await;
    await_rows(&db, "SELECT version FROM _sqlx_migrations", &[]).await;
}

#[tokio::test]
async fn a_migration_without_a_transaction_that_runs_out_of_time_fails_for_good() {
    let db = database(Postgres::shared().await.unwrap()).await;
    run(&db, "CREATE TABLE orders (id int)").await;
    let mut request = db.begin().await.unwrap();
    request
        .execute("INSERT INTO orders VALUES (1)")
        .await
        .unwrap();
    let migrator = migrator(BUILD_INDEX);

    let (result, ()) = tokio::join!(run_migrations(&db, &migrator), async {
        await_rows(&db, INDEX_IS_VALID, &["f"]).await;
        tokio::time::pause();
        tokio::time::advance(Duration::from_mins(16)).await;
        tokio::time::resume();
    });

    assert_matches!(result, Err(SetupError::Unsupported(_)));
}
