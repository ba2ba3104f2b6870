//! Rows for tests: counted, inspected, and inserted in bulk.

use sqlx::{AssertSqlSafe, PgConnection, PgPool};
use uuid::Uuid;

pub use crate::things::{count, run};

/// Bulk-inserts events of this `age`, one per aggregate. Ids ascend, as with
/// [`outbox_core::append`].
pub async fn insert_events(
    db: &mut PgConnection,
    count: i64,
    age: &str,
    columns: &str,
    values: &str,
) {
    let [event_ids, aggregate_ids] = [Uuid::new_v4(), Uuid::new_v4()].map(|id| {
        let prefix = &id.to_string()[..24];
        format!("('{prefix}' || lpad(to_hex(n), 12, '0'))::uuid")
    });
    let insert = format!(
        "WITH event AS (
             INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_sequence, event_type,
                                        event_version, payload, headers, created_at)
             SELECT {event_ids}, 'thing', {aggregate_ids}, 1, 'ThingHappened', 1, '{{\"amount\": 12500}}',
                    '{{\"correlationid\": \"a-test\"}}', now() - interval '{age}'
             FROM generate_series(1, {count}) AS n
             RETURNING event_id, aggregate_type, aggregate_id, aggregate_sequence, created_at
         )
         INSERT INTO outbox_deliveries (event_id, aggregate_type, aggregate_id, aggregate_sequence, created_at, {columns})
         SELECT event_id, aggregate_type, aggregate_id, aggregate_sequence, created_at, {values} FROM event"
    );
    sqlx::raw_sql(AssertSqlSafe(insert))
        .execute(db)
        .await
        .unwrap();
}

/// Inserts events that were published `age` ago.
pub async fn insert_published(db: &mut PgConnection, count: i64, age: &str) {
    insert_events(
        db,
        count,
        age,
        "published_at",
        &format!("now() - interval '{age}'"),
    )
    .await;
}

/// Inserts inbox rows that were processed `age` ago.
pub async fn insert_processed(db: &mut PgConnection, count: i64, age: &str) {
    let insert = "INSERT INTO processed_events (consumer, event_id, processed_at)
                  SELECT 'things', gen_random_uuid(), now() - $2::text::interval FROM generate_series(1, $1)";
    sqlx::query(insert)
        .bind(count)
        .bind(age)
        .execute(db)
        .await
        .unwrap();
}

/// Returns the columns of `table` in which every row has NULL or the column's default. A test that
/// compares such rows would not notice a statement that leaves one of those columns out.
pub async fn columns_without_a_value(db: &PgPool, table: &str) -> Vec<String> {
    let columns = "
        SELECT quote_ident(attname),
               format('(%s)::%s', coalesce(pg_get_expr(adbin, adrelid), 'NULL'), format_type(atttypid, atttypmod))
        FROM pg_attribute LEFT JOIN pg_attrdef ON (adrelid, adnum) = (attrelid, attnum)
        WHERE attrelid = $1::regclass AND attnum > 0 AND NOT attisdropped AND attgenerated = ''
        ORDER BY attname";
    let columns: Vec<(String, String)> = sqlx::query_as(columns)
        .bind(table)
        .fetch_all(db)
        .await
        .unwrap();
    let mut without_a_value = Vec::new();
    for (column, default) in columns {
        let values = format!("SELECT count(nullif({column}::text, {default}::text)) FROM {table}");
        let values: i64 = sqlx::query_scalar(AssertSqlSafe(values))
            .fetch_one(db)
            .await
            .unwrap();
        if values == 0 {
            without_a_value.push(column);
        }
    }
    without_a_value
}

/// Returns each row of the tables that are not the library's, as its table's name and its JSON, and
/// the type and key of each scheduled timeout, in sorted order. Times are left out, because they come from
/// the clock.
pub async fn rows_of_own_tables(db: &PgPool) -> Vec<String> {
    let queries = "
        SELECT format('SELECT concat(%L, to_jsonb(t) - %L::text[]) FROM %s t', attrelid::regclass || ' ',
                      coalesce(array_agg(attname) FILTER (WHERE atttypid = 'timestamptz'::regtype), '{}'), attrelid::regclass)
        FROM pg_attribute JOIN pg_class ON oid = attrelid
        WHERE relkind = 'r' AND relnamespace NOT IN ('pg_catalog'::regnamespace, 'information_schema'::regnamespace)
          AND relname NOT LIKE '\\_%migrations' AND relname <> ALL ($1)
        GROUP BY attrelid";
    let library = crate::things::database(crate::Postgres::shared().await.unwrap()).await;
    let tables = sqlx::query_scalar("SELECT tablename::text FROM pg_tables");
    let tables: Vec<String> = tables.fetch_all(&library).await.unwrap();
    let queries = sqlx::query_scalar(queries).bind(tables).fetch_all(db);
    let mut queries: Vec<String> = queries.await.unwrap();
    queries.push("SELECT concat_ws(' ', 'timeout', event_type, key) FROM inbox_timeouts".into());
    let all = AssertSqlSafe(queries.join(" UNION ALL ") + " ORDER BY 1");
    sqlx::query_scalar(all).fetch_all(db).await.unwrap()
}
