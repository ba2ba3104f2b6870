//! Longer lock timeouts, for tests that assert the outcome of an event's first attempt.

use sqlx::PgPool;
use test_support::things::run;

/// Gives a transaction a lock timeout of ten seconds whenever it inserts into one of `tables`.
///
/// Even events that share no row can wait for each other's locks:
///
/// 1. One event adds a page to a table, and holds the table's extension lock during that write.
/// 2. The disk stalls, so another event waits for that lock until its lock timeout.
/// 3. The consumer rightly parks that event or asks for a redelivery, but the test expects `Applied`.
///
/// Name `inbox_sequences` for the inbox's statements, which begin with an insert into that table.
/// The consumer then sets another timeout for the handler, so name the handler's table too.
pub async fn lengthen_lock_timeouts(db: &PgPool, tables: &[&str]) {
    let function = "
        CREATE OR REPLACE FUNCTION lengthen_lock_timeout() RETURNS trigger LANGUAGE plpgsql AS
            $$ BEGIN SET LOCAL lock_timeout = '10s'; RETURN NULL; END $$";
    run(db, function).await;
    for table in tables {
        let trigger = format!(
            "CREATE TRIGGER lengthen_lock_timeout BEFORE INSERT ON {table}
             FOR EACH STATEMENT EXECUTE FUNCTION lengthen_lock_timeout()"
        );
        run(db, &trigger).await;
    }
}
