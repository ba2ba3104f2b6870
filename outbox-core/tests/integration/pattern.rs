//! The SQL of `examples/pattern.rs`, on an outbox that has a history. The test takes the statements
//! from the file's text, so that the example needs no code for its test.

use sqlx::{PgPool, Row};
use test_support::sql::{query_values, run_with};
use test_support::things::run;

/// Returns the example's string literal that contains `text`.
fn statement_with(text: &str) -> &'static str {
    include_str!("../../examples/pattern.rs")
        .split('"')
        .find(|literal| literal.contains(text))
        .expect("the example has this statement")
}

#[tokio::test]
async fn a_poll_returns_events_in_the_order_of_writing_and_reads_no_history() {
    let url = test_support::new_database("pattern").await.unwrap();
    let db = PgPool::connect(&url).await.unwrap();
    run(&db, statement_with("CREATE TABLE outbox")).await;
    let history = "
        INSERT INTO outbox (payload, published) SELECT 'old', true FROM generate_series(1, 10000);
        ANALYZE outbox";
    run(&db, history).await;
    let written: Vec<String> = (1..=20).map(|number| format!("event {number}")).collect();
    for payload in &written {
        run_with(&db, statement_with("INSERT INTO outbox"), payload).await;
    }
    let poll = statement_with("FROM outbox WHERE NOT published");

    let rows = sqlx::query(poll).fetch_all(&db).await.unwrap();
    let plan: Vec<String> = query_values(&db, &format!("EXPLAIN {poll}")).await;

    let polled: Vec<String> = rows.iter().map(|row| row.get("payload")).collect();
    assert_eq!(polled, written);
    assert!(plan.concat().contains("outbox_unpublished"), "{plan:#?}");
}
