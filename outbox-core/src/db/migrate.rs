//! Runs migrations, also through a pooler in transaction mode.
//!
//! sqlx's migrator takes an advisory lock for its session. A pooler would run the unlock in another
//! session, and every later migrator would wait for ever. So each migration runs in a transaction
//! that holds the lock itself.

use std::borrow::Cow;
use std::time::Duration;

use sqlx::migrate::{Migrate, MigrateError, Migration, Migrator};
use sqlx::{AssertSqlSafe, Connection, PgConnection, PgPool};
use tokio::time::{Instant, sleep, timeout_at};

use crate::db::pooler::is_direct;
use crate::db::preflight::{SetupError, preflight};
use crate::db::{with_db_timeout, with_timeout};
use crate::util::error::error_chain;

/// Maximum duration of all migrations. Split one that takes longer.
const MIGRATION_TIMEOUT: Duration = Duration::from_secs(15 * 60);

const RETRY_DELAY: Duration = Duration::from_secs(1);

const SETTINGS: [&str; 3] = [
    "statement_timeout = '15min'",
    // A change of a table waits for its readers, and all later statements wait for the change. A
    // short timeout unblocks them. But the timeout must be above `deadlock_timeout`, by default one
    // second, because only then does PostgreSQL cancel an autovacuum that is in the way.
    "lock_timeout = '1500ms'",
    // This releases the locks if the network drops the connection.
    "idle_in_transaction_session_timeout = '1min'",
];

const LOCK: &str = "SELECT pg_advisory_xact_lock(hashtext('outbox-core migrations'))";

/// Checks the database, then creates or upgrades the library's tables. Any number of processes may
/// call it at once.
///
/// The tables go into the first schema of the pool's `search_path`. If you give them a schema of their
/// own, as this crate's README shows:
///
/// - `outboxctl` needs the option too. Do not export that URL, because your migrations could get it:
///   `outboxctl --database-url 'postgres://…/shipping?options[search_path]=outbox,public' status`.
/// - A pooler may not pass the option on. In that case, give the pool a second role with that
///   `search_path`.
///
/// service-kit runs your migrations on the library's pool. So with service-kit, keep all tables in one
/// schema, and rename yours if a name is taken.
///
/// # Errors
/// [`SetupError::Unsupported`] before any change, for example if the application has a table with
/// one of the library's names.
pub async fn migrate(db: &PgPool) -> Result<(), SetupError> {
    preflight(db, None).await?;
    run_library_migrations(db).await
}

/// Runs [`migrations`], and inserts the rows again that those migrations have inserted once.
///
/// Some tables must have exactly one row. A test's cleaner that truncates all tables removes those
/// rows too, and the outbox would then take events and never publish them.
pub async fn run_library_migrations(db: &PgPool) -> Result<(), SetupError> {
    run_migrations(db, &migrations()).await?;
    for table in SINGLE_ROW_TABLES {
        with_db_timeout(restore_single_row(db, table)).await?;
    }
    Ok(())
}

const SINGLE_ROW_TABLES: [&str; 3] = [
    "outbox_stream_epoch",
    "outbox_retention_watermark",
    "outbox_reconciled_epoch",
];

async fn restore_single_row(db: &PgPool, table: &str) -> sqlx::Result<()> {
    // Look first, so that an intact database needs no privilege to write.
    let has_row = AssertSqlSafe(format!("SELECT EXISTS (SELECT FROM {table})"));
    if sqlx::query_scalar(has_row).fetch_one(db).await? {
        return Ok(());
    }
    // The table is also empty while `pg_restore` is half done, and the real row would then become
    // a second one. `pg_restore` creates a primary key after its rows. So we name the key's
    // column, which makes the statement fail for as long as the key is missing.
    let insert = format!("INSERT INTO {table} DEFAULT VALUES ON CONFLICT (only_row) DO NOTHING");
    let inserted = sqlx::query(AssertSqlSafe(insert)).execute(db).await?;
    if inserted.rows_affected() > 0 {
        tracing::warn!(
            table,
            "a table of the library had lost its only row; migrate has put the row back"
        );
    }
    Ok(())
}

/// The migrations of the outbox and inbox tables. sqlx records them in a table of their own, so
/// that a service's migrations can have the same numbers.
pub fn migrations() -> Migrator {
    let mut migrator = sqlx::migrate!("./migrations");
    migrator.dangerous_set_table_name("_outbox_migrations");
    // A newer release may have migrated the database. Migrations are additive, so this release runs
    // on.
    migrator.set_ignore_missing(true);
    migrator
}

/// Runs those of `migrations` that have not run, and ignores the applied migrations of newer
/// releases.
///
/// # Errors
/// [`SetupError::Unsupported`] if an applied migration has changed, or if one is marked
/// `no-transaction` and `db` leads to a pooler. You also get that error if such a migration fails,
/// because somebody must remove what it has left behind before it may run again. Any other
/// migration gives that error if it is at fault itself, as a unique index on duplicates is.
pub async fn run_migrations(db: &PgPool, migrations: &Migrator) -> Result<(), SetupError> {
    let deadline = Instant::now() + MIGRATION_TIMEOUT;
    let run_all = async {
        // The pool does not get this connection back, because a migration may have changed its
        // settings.
        let mut connection = db.acquire().await?.detach();
        loop {
            match run_next(&mut connection, migrations, deadline).await {
                Ok(true) => {}
                Ok(false) => return Ok(connection.close().await?),
                Err(error) if is_lock_conflict(&error) => {
                    // This sends the rollback, which releases the locks.
                    connection.ping().await?;
                    tracing::info!(error = error_chain(&error), "a migration waits for a lock");
                    sleep(RETRY_DELAY).await;
                }
                Err(error) => return Err(error),
            }
        }
    };
    with_timeout(MIGRATION_TIMEOUT, run_all).await
}

/// Runs the first pending migration. Returns false if there is none.
async fn run_next(
    connection: &mut PgConnection,
    all: &Migrator,
    deadline: Instant,
) -> Result<bool, SetupError> {
    let mut tx = connection.begin().await?;
    sqlx::raw_sql(AssertSqlSafe(set_all(true) + LOCK))
        .execute(&mut *tx)
        .await?;
    let Some(next) = first_pending(&mut tx, all).await? else {
        tx.rollback().await?;
        return Ok(false);
    };

    if next.no_tx {
        tx.rollback().await?;
        run_without_transaction(connection, all, next, deadline).await?;
        return Ok(true);
    }
    // sqlx's migrator would try to create its table before each migration, and the application's log
    // would get a notice each time that the table exists.
    if !has_table(&mut tx, all).await? {
        tx.ensure_migrations_table(&all.table_name).await?;
    }
    let apply = async {
        tx.apply(&all.table_name, next).await?;
        // Only now, because the migration may have dropped or rebuilt such an index itself.
        refuse_invalid_index(&mut tx, next).await?;
        // A deferred constraint fails only here.
        Ok(tx.commit().await?)
    };
    match apply.await {
        Ok(()) => Ok(true),
        // A starting service would try again every second. Each try locks the table against the
        // release that is running, and may leave a dead copy of every row behind.
        Err(error) if would_fail_again(&error) => Err(SetupError::Unsupported(format!(
            "the migration {} has failed and was rolled back, so correct the migration or the existing rows: {}",
            name(next),
            error_chain(&error)
        ))),
        Err(error) => Err(error),
    }
}

/// Runs a migration that is marked `no-transaction`, unless another process runs it first.
///
/// Nothing rolls such a migration back, so we must neither cancel nor repeat it:
///
/// 1. `CREATE UNIQUE INDEX CONCURRENTLY IF NOT EXISTS` waits for a request's open transaction.
/// 2. A lock timeout cancels the statement, which leaves an invalid index behind.
/// 3. A retry finds that the index exists, and succeeds. The table goes on accepting duplicates.
async fn run_without_transaction(
    connection: &mut PgConnection,
    all: &Migrator,
    migration: &Migration,
    deadline: Instant,
) -> Result<(), SetupError> {
    if !is_direct(&mut *connection).await? {
        return Err(SetupError::Unsupported(format!(
            "the migration {} runs outside a transaction, which needs a direct connection and not a pooler",
            name(migration)
        )));
    }
    // A statement with `CONCURRENTLY` holds up no reads or writes while it waits.
    sqlx::raw_sql(AssertSqlSafe(set_all(false) + "SET lock_timeout = 0"))
        .execute(&mut *connection)
        .await?;
    // We poll, because the build of an index waits for all older statements. If one of those were
    // waiting for the builder's lock, as sqlx's migrator does, the two would deadlock.
    while !try_lock_session(connection).await? {
        tracing::info!(
            migration = name(migration),
            "a migration waits for another process"
        );
        sleep(RETRY_DELAY).await;
    }

    refuse_invalid_index(connection, migration).await?;

    // The build of an index also waits for a long `pg_dump` of any table, so it can be silent for
    // minutes.
    tracing::info!(
        migration = name(migration),
        "a migration begins outside a transaction, and may wait for older transactions to end"
    );
    let mut migrator = Migrator::with_migrations(vec![migration.clone()]);
    migrator.dangerous_set_table_name(all.table_name.clone());
    migrator.set_ignore_missing(true);
    migrator.set_locking(false);
    let cause = match timeout_at(deadline, migrator.run_direct(None, connection, false)).await {
        Ok(Ok(())) => return Ok(()),
        Ok(Err(error)) => error_chain(&error),
        Err(_elapsed) => format!("the migrations took more than {MIGRATION_TIMEOUT:?}"),
    };
    // A starting service would try again after any other kind of error, including a timeout.
    Err(SetupError::Unsupported(format!(
        "the migration {} has failed outside a transaction, so remove what it has left behind, such as an invalid \
         index, before you migrate again: {cause}",
        name(migration)
    )))
}

/// Fails if `migration` would skip an invalid index because of `IF NOT EXISTS`. A failed build leaves
/// such an index behind, so the next run would report success, and the table might accept duplicates.
async fn refuse_invalid_index(
    connection: &mut PgConnection,
    migration: &Migration,
) -> Result<(), SetupError> {
    let invalid: Option<String> = sqlx::query_scalar(SKIPPED_INVALID_INDEX)
        .bind(migration.sql.as_str())
        .fetch_optional(connection)
        .await?;
    match invalid {
        None => Ok(()),
        Some(index) => Err(SetupError::Unsupported(format!(
            "the migration {} would skip the invalid index {index}, so remove the cause of its failed build, run \
             DROP INDEX CONCURRENTLY {index}, and migrate again",
            name(migration)
        ))),
    }
}

/// $1 is the text of the migration. Any other invalid index is none of its business, and a migration
/// that drops or rebuilds one must be able to run.
const SKIPPED_INVALID_INDEX: &str = r#"
    SELECT indexrelid::regclass::text
    FROM regexp_matches(regexp_replace($1, '--[^\n]*', '', 'g'),
                        'INDEX\s+(?:CONCURRENTLY\s+)?IF\s+NOT\s+EXISTS\s+(?:"([^"]+)"|(\S+))', 'gi') AS spelling
    JOIN pg_class ON relname = coalesce(spelling[1], lower(spelling[2]))::name
    JOIN pg_index ON indexrelid = pg_class.oid
    -- The index of a partitioned table is invalid on purpose, until each partition has its own.
    WHERE NOT indisvalid AND relkind = 'i'"#;

/// Takes the lock for migrations without a transaction, until the connection closes. Returns false
/// if another process has that lock.
///
/// The lock differs from [`LOCK`], so that an instance of the previous release can still start while
/// an index takes minutes to build.
async fn try_lock_session(connection: &mut PgConnection) -> sqlx::Result<bool> {
    sqlx::query_scalar("SELECT pg_try_advisory_lock(hashtext('outbox-core no-transaction'))")
        .fetch_one(connection)
        .await
}

/// Returns the statements that give a migration its settings, for its transaction or its session.
fn set_all(is_local: bool) -> String {
    let command = if is_local { "SET LOCAL" } else { "SET" };
    let settings = SETTINGS.map(|setting| format!("{command} {setting}; "));
    // A migration has no tenant, so a policy would hide every row from its `UPDATE`, and the migration
    // would count as done. With `row_security` off, such a statement fails. A role that a policy lets see
    // all rows says so by setting the value itself.
    format!(
        "{}SELECT set_config(name, 'off', {is_local}) FROM pg_settings
         WHERE name = 'row_security' AND source NOT IN ('user', 'database user', 'client'); ",
        settings.concat()
    )
}

/// Fails with [`SetupError::Unsupported`] if two of `migrations` have the same number, or if the
/// database has other migrations under the same numbers. It writes nothing.
pub async fn check_migrations(db: &PgPool, migrations: &Migrator) -> Result<(), SetupError> {
    first_pending(&mut *db.acquire().await?, migrations).await?;
    Ok(())
}

/// Fails unless each of `migrations` has run.
pub async fn ensure_migrated(db: &PgPool, migrations: &Migrator) -> Result<(), SetupError> {
    match first_pending(&mut *db.acquire().await?, migrations).await? {
        Some(missing) => Err(SetupError::NotMigrated(name(missing))),
        None => Ok(()),
    }
}

/// Fails if two of `migrations` have the same number, or if the database has run a migration with
/// the number of one of them and another text.
async fn first_pending<'a>(
    connection: &mut PgConnection,
    migrations: &'a Migrator,
) -> Result<Option<&'a Migration>, SetupError> {
    // A reversible migration has two files under one number. Only `sqlx migrate revert` runs the second.
    let forward: Vec<&Migration> = migrations
        .iter()
        .filter(|migration| migration.migration_type.is_up_migration())
        .collect();
    ensure_numbers_differ(&forward)?;
    if !has_table(connection, migrations).await? {
        return Ok(forward.first().copied());
    }
    let applied = connection
        .list_applied_migrations(&migrations.table_name)
        .await?;
    let mut pending = None;
    for migration in forward {
        match applied
            .iter()
            .find(|applied| applied.version == migration.version)
        {
            None => pending = pending.or(Some(migration)),
            Some(applied) if applied.checksum == migration.checksum => {}
            Some(_) => {
                return Err(SetupError::Unsupported(format!(
                    "the database has other migrations than this program: {} in {} differs. If you have edited that file, \
                     undo the edit and put the change into a new migration. Otherwise the database has run the migration \
                     of another branch under that number, or belongs to another service",
                    name(migration),
                    migrations.table_name
                )));
            }
        }
    }
    Ok(pending)
}

/// Two branches can each add a migration 0002, and git merges them without a conflict. We would run
/// the first, and then take the second for an edited copy of it.
fn ensure_numbers_differ(sorted: &[&Migration]) -> Result<(), SetupError> {
    let file = |migration: &Migration| {
        let description = migration.description.replace(' ', "_");
        let ending = migration.migration_type.suffix();
        format!("{:04}_{description}{ending}", migration.version)
    };
    match sorted.array_windows().find(|[a, b]| a.version == b.version) {
        None => Ok(()),
        Some([a, b]) => Err(SetupError::Unsupported(format!(
            "the migrations {} and {} have the same number: give a new number to the one that you have not deployed",
            file(a),
            file(b)
        ))),
    }
}

/// Returns true if the table exists in which sqlx records `migrations`.
async fn has_table(connection: &mut PgConnection, migrations: &Migrator) -> sqlx::Result<bool> {
    // `to_regclass` alone answers from the session's cache, which still says "missing" if another
    // process has created the table while we waited for `LOCK`. We would then run the first
    // migration again. Reading `pg_class` makes PostgreSQL bring that cache up to date.
    sqlx::query_scalar("SELECT EXISTS (SELECT FROM pg_class WHERE oid = to_regclass($1))")
        .bind(&*migrations.table_name)
        .fetch_one(connection)
        .await
}

fn name(migration: &Migration) -> String {
    format!("{:04} ({})", migration.version, migration.description)
}

/// Returns true after a lock timeout, and if the migration was the victim of a deadlock.
fn is_lock_conflict(error: &SetupError) -> bool {
    matches!(sqlstate(error).as_deref(), Some("55P03" | "40P01"))
}

/// Returns true if PostgreSQL has refused a migration, and waiting cannot change that. The codes
/// are listed in <https://www.postgresql.org/docs/current/errcodes-appendix.html>.
///
/// `DbErrorClass` does not fit here. For example, a missing column is transient for a handler,
/// because a migration may add it, but nothing adds it for the migration itself.
fn would_fail_again(error: &SetupError) -> bool {
    const MAY_PASS: [&str; 9] = [
        "08",    // the connection has failed
        "25006", // the server is read-only, as during a failover
        "25P03", // this process has stood still for a minute
        "40",    // a deadlock
        "42501", // a privilege is missing, which an administrator may still grant
        "53",    // the server lacks a resource, such as disk space
        "55P03", // a lock timeout
        "57",    // the server stops, or the statement was cancelled
        "OB",    // the write barrier holds back an event that the migration appends
    ];
    sqlstate(error).is_some_and(|code| !MAY_PASS.iter().any(|start| code.starts_with(start)))
}

/// Returns `None` for an error that is not from PostgreSQL, such as a broken connection.
fn sqlstate(error: &SetupError) -> Option<Cow<'_, str>> {
    match error {
        SetupError::Database(cause)
        | SetupError::Migrate(
            MigrateError::Execute(cause) | MigrateError::ExecuteMigration(cause, _),
        ) => cause.as_database_error()?.code(),
        _ => None,
    }
}
