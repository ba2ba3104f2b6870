//! Generates `schema.sql`, and checks it against the migrations.
//!
//! The file is made from the text of the migrations, and not from a database, because PostgreSQL
//! does not store their `--` comments.

use expect_test::expect_file;
use sqlx::migrate::Migration;
use sqlx::{AssertSqlSafe, PgPool};
use test_support::new_database;

const HEADER: &str = "\
-- The current tables and functions of outbox-core, for you to read. To create them, call
-- `outbox_core::migrate`, and do not run this file.
--
-- Each function appears once, with its newest definition, and each ALTER follows the table or
-- function that it changes. The file is generated from the migrations, so after you have added one,
-- run: UPDATE_EXPECT=1 cargo test --workspace schema::
";

/// A released migration has this comment in place of an explanation.
const SEE_EARLIER_DEFINITION: &str = "-- The inbox's migration explains these two functions.\n";

/// A statement with the comment above it. A comment that stands alone has no `sql`.
#[derive(Default)]
struct Statement {
    comment: String,
    sql: String,
}

impl Statement {
    /// The table or function that the statement creates or alters.
    fn object(&self) -> Option<&str> {
        let mut words = self.sql.lines().next()?.split([' ', '(']);
        words.find(|word| ["TABLE", "FUNCTION"].contains(word))?;
        words.next()
    }
}

fn statements(migration: &Migration) -> Vec<Statement> {
    let mut statements = Vec::new();
    let mut next = Statement::default();
    for line in migration.sql.as_str().split_inclusive('\n') {
        if next.sql.is_empty() && line.starts_with("--") {
            next.comment += line;
        } else if next.sql.is_empty() && line == "\n" {
            if !next.comment.is_empty() {
                statements.push(std::mem::take(&mut next));
            }
        } else {
            next.sql += line;
            let is_in_body = next.sql.matches("$$").count() % 2 == 1;
            if line.ends_with(";\n") && !is_in_body {
                statements.push(std::mem::take(&mut next));
            }
        }
    }
    statements
}

fn apply(schema: &mut Vec<Statement>, mut new: Statement) {
    let words: Vec<&str> = new.sql.split_whitespace().collect();
    match words[..] {
        ["CREATE", "OR", "REPLACE", "FUNCTION", ..] => {
            let old = schema.iter().find(|old| old.object() == new.object());
            if new.comment.is_empty() || new.comment == SEE_EARLIER_DEFINITION {
                new.comment = old.unwrap().comment.clone();
            }
            schema.retain(|old| old.object() != new.object());
            new.sql = new.sql.replacen(" OR REPLACE", "", 1);
            schema.push(new);
        }
        ["ALTER", "TABLE" | "FUNCTION", ..] => {
            let last = schema.iter().rposition(|old| old.object() == new.object());
            schema.insert(last.unwrap() + 1, new);
        }
        // These correct the rows of an earlier release.
        ["UPDATE" | "DELETE", ..] => {}
        ["CREATE" | "INSERT" | "DO", ..] | [] => schema.push(new),
        _ => panic!("add a rule for this statement: {}", new.sql),
    }
}

fn generate() -> String {
    let mut schema = Vec::new();
    for statement in sqlx::migrate!().iter().flat_map(statements) {
        apply(&mut schema, statement);
    }
    let mut text = HEADER.to_owned();
    for Statement { comment, sql } in schema {
        // A comment that stands alone introduces a new subject.
        if sql.is_empty() {
            text += &format!("\n{}", "-".repeat(100));
        }
        text += &format!("\n{comment}{sql}");
    }
    text
}

#[test]
fn the_schema_file_is_current() {
    expect_file![concat!(env!("CARGO_MANIFEST_DIR"), "/schema.sql")].assert_eq(&generate());
}

#[tokio::test]
async fn the_schema_file_defines_the_same_as_the_migrations() {
    let migrations: String = sqlx::migrate!()
        .iter()
        .map(|migration| migration.sql.as_str())
        .collect();
    assert_eq!(definitions(generate()).await, definitions(migrations).await);
}

/// Runs `sql` in an empty database, and returns what PostgreSQL's catalogs then contain.
async fn definitions(sql: String) -> Vec<String> {
    let url = new_database("schema").await.unwrap();
    let db = PgPool::connect(&url).await.unwrap();
    sqlx::raw_sql(AssertSqlSafe(sql))
        .execute(&db)
        .await
        .unwrap();
    sqlx::query_scalar(DEFINITIONS)
        .fetch_all(&db)
        .await
        .unwrap()
}

const DEFINITIONS: &str = "
    SELECT (table_name, column_name, data_type, is_nullable, column_default)::text
    FROM information_schema.columns WHERE table_schema = 'public'
    UNION ALL SELECT indexdef FROM pg_indexes WHERE schemaname = 'public'
    UNION ALL SELECT pg_get_constraintdef(oid) FROM pg_constraint WHERE connamespace = 'public'::regnamespace
    UNION ALL SELECT pg_get_functiondef(oid) FROM pg_proc WHERE pronamespace = 'public'::regnamespace
    UNION ALL SELECT pg_get_triggerdef(oid) FROM pg_trigger WHERE NOT tgisinternal
    ORDER BY 1";
