//! Each `schema.sql` defines the same as its migrations.
//!
//! People write those files, because a dump has no comments. So the test runs a file and its
//! migrations in turn, and compares what PostgreSQL's catalogs then contain.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Context;
use sqlx::migrate::Migrator;
use sqlx::{AssertSqlSafe, PgPool};
use test_support::sql::run;
use test_support::{new_database, workspace};

#[tokio::test]
async fn each_schema_file_defines_the_same_as_its_migrations() -> anyhow::Result<()> {
    let db = PgPool::connect(&new_database("schema").await?).await?;
    let mut problems = Vec::new();
    for (file, folder) in [
        ("outbox-core/schema.sql", "outbox-core/migrations"),
        ("order-service/schema.sql", "migrations/order-service"),
        ("payment-service/schema.sql", "migrations/payment-service"),
    ] {
        let migrations = Migrator::new(workspace().join(folder)).await?;
        let migrations: Vec<&str> = migrations.iter().map(|one| one.sql.as_str()).collect();
        let migrations = migrations.join("\n");
        let schema = std::fs::read_to_string(workspace().join(file))?;
        for difference in differences(&db, &migrations, &schema).await.context(file)? {
            problems.push(format!("{file}: {difference}"));
        }
        // A service's migrations run after the library's, and may use its tables and functions.
        if folder == "outbox-core/migrations" {
            run(&db, &migrations).await;
        }
    }
    assert!(problems.is_empty(), "\n{}", problems.join("\n"));
    Ok(())
}

const ROOMS: &str = r#"
    CREATE TABLE rooms (
        id int, name text COLLATE "C" NOT NULL DEFAULT 'new', floor int,
        CONSTRAINT rooms_have_an_id CHECK (id > 0)
    ) WITH (fillfactor = 80, toast.autovacuum_enabled = true);
    ALTER TABLE rooms ALTER name SET STORAGE MAIN;
    CREATE INDEX rooms_by_name ON rooms (name);
    CREATE VIEW first_rooms WITH (security_invoker) AS SELECT id FROM rooms WHERE id < 10;
    CREATE FUNCTION keep() RETURNS trigger LANGUAGE plpgsql SET jit = off AS $$
    BEGIN
        RETURN NEW;
    END $$;
    CREATE TRIGGER keep BEFORE UPDATE ON rooms FOR EACH ROW EXECUTE FUNCTION keep();"#;

#[tokio::test]
async fn each_kind_of_difference_is_named() -> anyhow::Result<()> {
    let db = PgPool::connect(&new_database("schema").await?).await?;
    for (old, new, expected) in [
        (" floor int,", "", "column rooms.floor is missing"),
        (
            "floor int",
            "floor int, beds int",
            "column rooms.beds is not in the migrations",
        ),
        ("floor int", "floor bigint", "column rooms.floor differs"),
        (" NOT NULL", "", "column rooms.name differs"),
        ("'new'", "'old'", "column rooms.name differs"),
        (r#" COLLATE "C""#, "", "column rooms.name differs"),
        ("STORAGE MAIN", "STORAGE PLAIN", "column rooms.name differs"),
        ("fillfactor = 80", "fillfactor = 90", "table rooms differs"),
        ("enabled = true", "enabled = false", "table rooms differs"),
        (
            "CREATE TABLE",
            "CREATE UNLOGGED TABLE",
            "table rooms differs",
        ),
        (
            "id > 0",
            "id > 1",
            "constraint rooms.rooms_have_an_id differs",
        ),
        (
            "CREATE INDEX",
            "CREATE UNIQUE INDEX",
            "index rooms_by_name differs",
        ),
        ("id < 10", "id < 20", "view first_rooms differs"),
        (" WITH (security_invoker)", "", "view first_rooms differs"),
        (" SET jit = off", "", "function keep() differs"),
        (
            "BEFORE UPDATE",
            "BEFORE INSERT",
            "trigger rooms.keep differs",
        ),
        (
            "RETURN NEW",
            "RETURN OLD",
            "function keep() differs\n    migrations: RETURN NEW;\n    schema.sql: RETURN OLD;",
        ),
    ] {
        let found = differences(&db, ROOMS, &ROOMS.replace(old, new)).await?;
        assert!(
            found.len() == 1 && found[0].starts_with(expected),
            "{old:?} replaced by {new:?}: {found:?}"
        );
    }

    // A file may put the columns into the order that reads best.
    let reordered = ROOMS
        .replace(" floor int,", "")
        .replace("id int,", "floor int, id int,");
    assert_eq!(differences(&db, ROOMS, &reordered).await?, [""; 0]);
    Ok(())
}

/// Returns one message for each object that `schema` does not define as the `migrations` do.
async fn differences(db: &PgPool, migrations: &str, schema: &str) -> sqlx::Result<Vec<String>> {
    let expected = definitions(db, migrations).await?;
    let actual = definitions(db, schema).await?;
    let objects: BTreeSet<&String> = expected.keys().chain(actual.keys()).collect();
    let mut differences = Vec::new();
    for object in objects {
        match (expected.get(object), actual.get(object)) {
            (Some(expected), Some(actual)) if expected == actual => {}
            (Some(expected), Some(actual)) => {
                let (expected, actual) = first_different_lines(expected, actual);
                differences.push(format!(
                    "{object} differs\n    migrations: {expected}\n    schema.sql: {actual}"
                ));
            }
            (Some(_), None) => differences.push(format!("{object} is missing")),
            (None, _) => differences.push(format!("{object} is not in the migrations")),
        }
    }
    Ok(differences)
}

/// A function can have a hundred lines, so a message shows only the first line that differs.
fn first_different_lines<'a>(left: &'a str, right: &'a str) -> (&'a str, &'a str) {
    std::iter::zip(left.lines(), right.lines())
        .find(|(left, right)| left != right)
        .map_or((left, right), |(left, right)| (left.trim(), right.trim()))
}

/// Runs `sql`, and returns the definition of each object by its name. The database stays unchanged.
async fn definitions(db: &PgPool, sql: &str) -> sqlx::Result<BTreeMap<String, String>> {
    let mut tx = db.begin().await?;
    sqlx::raw_sql(AssertSqlSafe(sql)).execute(&mut *tx).await?;
    let rows: Vec<(String, String)> = sqlx::query_as(DEFINITIONS).fetch_all(&mut *tx).await?;
    tx.rollback().await?;
    Ok(rows.into_iter().collect())
}

/// A function's body is text to PostgreSQL, so its comments and its spaces must match too.
const DEFINITIONS: &str = "
WITH relations AS (
    SELECT * FROM pg_class WHERE relnamespace = 'public'::regnamespace
)
SELECT format('table %s', relname),
       format('persistence %s, replica identity %s, row security %s, options %s, TOAST options %s',
              relpersistence, relreplident, relrowsecurity, ARRAY(SELECT unnest(reloptions) ORDER BY 1),
              ARRAY(SELECT unnest(toast.reloptions) FROM pg_class toast WHERE toast.oid = relations.reltoastrelid ORDER BY 1))
FROM relations WHERE relkind IN ('r', 'p')
UNION ALL
SELECT format('column %s.%s', relname, attname),
       concat_ws(', ', format_type(atttypid, atttypmod), 'collation ' || nullif(attcollation, 0)::regcollation,
                 CASE WHEN attnotnull THEN 'not null' END, 'default ' || pg_get_expr(adbin, adrelid),
                 'identity ' || nullif(attidentity::text, ''), 'generated ' || nullif(attgenerated::text, ''),
                 'storage ' || attstorage::text, 'compression ' || nullif(attcompression::text, ''))
FROM relations
JOIN pg_attribute ON attrelid = relations.oid
LEFT JOIN pg_attrdef ON (adrelid, adnum) = (attrelid, attnum)
WHERE relkind IN ('r', 'p') AND attnum > 0 AND NOT attisdropped
UNION ALL
-- From PostgreSQL 18 on, NOT NULL is a constraint too. Its column reports it already.
SELECT format('constraint %s.%s', relname, conname), pg_get_constraintdef(pg_constraint.oid)
FROM relations JOIN pg_constraint ON conrelid = relations.oid WHERE contype <> 'n'
UNION ALL
SELECT format('index %s', relname), pg_get_indexdef(oid) FROM relations WHERE relkind IN ('i', 'I')
UNION ALL
SELECT format('view %s', relname), format(E'options %s\\n%s', ARRAY(SELECT unnest(reloptions) ORDER BY 1), pg_get_viewdef(oid))
FROM relations WHERE relkind IN ('v', 'm')
UNION ALL
SELECT format('trigger %s.%s', relname, tgname), format('%s, enabled %s', pg_get_triggerdef(pg_trigger.oid), tgenabled)
FROM relations JOIN pg_trigger ON tgrelid = relations.oid WHERE NOT tgisinternal
UNION ALL
SELECT format('function %s', oid::regprocedure), pg_get_functiondef(oid)
FROM pg_proc WHERE pronamespace = 'public'::regnamespace";
