//! What a command reads and prints does not grow with the tables.

use test_support::outboxctl::{Ctl, published_outbox};
use test_support::sql::query_value;
use test_support::things::run;
use test_support::{assert_contains, await_rows};

/// Fills each table that a look-up reads with `rows` aggregates, whose keys are 1, 2, 3 and so on.
/// Every second event is unpublished.
async fn fill(ctl: &Ctl, kind: &str, rows: u32) {
    let insert = format!(
        "CREATE VIEW things AS
             SELECT md5('{kind}' || n)::uuid AS id, '{kind}' AS type, n::text AS key, n FROM generate_series(1, {rows}) n;
         INSERT INTO outbox_events SELECT id, type, key, 1, 'Made', 1, '{{}}' FROM things;
         INSERT INTO outbox_deliveries SELECT id, type, key, 1, now(), CASE WHEN n % 2 = 0 THEN now() END FROM things;
         INSERT INTO processed_events SELECT 'email', id, now(), '/things', type, key, 1 FROM things;
         INSERT INTO inbox_sequences SELECT 'email', '/things', type, key, 1 FROM things;
         INSERT INTO parked_events (consumer, event_id, source, aggregate_type, aggregate_id, aggregate_sequence, event_type,
                                    subject, headers, payload, reason)
             SELECT 'ledger', id, '/things', type, key, 1, 'Made', 'x', '{{}}', '', 'gap' FROM things;
         INSERT INTO dead_letters
             SELECT gen_random_uuid(), 'search', id, '/things', type, key, 1, 'Made', NULL, n, 'x', '{{}}', '', 'bad' FROM things;
         INSERT INTO inbox_timeouts
             SELECT 'Expired', key, gen_random_uuid(), now() + '1 day', jsonb_build_object('ce-aggregatetype', type), '' FROM things;
         INSERT INTO operator_actions (action_id, operator, command, details)
             SELECT id, 'alice', 'requeue', jsonb_build_object('event_ids', ARRAY[id]) FROM things;
         -- Otherwise this connection may report its own reads later, when they would count as a command's.
         SELECT pg_stat_force_next_flush()"
    );
    run(&ctl.db, &insert).await;
    run(&ctl.db, "VACUUM ANALYZE").await;
}

/// A connection reports its statistics at the latest when it ends.
async fn rows_read(ctl: &Ctl) -> i64 {
    let connections = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND application_name = 'outboxctl'";
    await_rows(&ctl.db, connections, &["0"]).await;
    let sum = "SELECT ((SELECT sum(seq_tup_read) FROM pg_stat_user_tables) + (SELECT sum(idx_tup_read) FROM pg_stat_user_indexes))::bigint";
    query_value(&ctl.db, sum).await
}

#[tokio::test]
async fn the_look_up_of_one_aggregate_reads_no_whole_table() {
    const ROWS: u32 = 3_000;
    let (_outbox, ctl) = published_outbox(0).await;
    fill(&ctl, "thing", ROWS).await;
    let (_other_outbox, peer) = published_outbox(0).await;
    fill(&peer, "other", ROWS).await;
    run(&peer.db, "UPDATE outbox_source SET source = '/others'").await;
    let ctl = ctl.with_peer(&peer.url());

    let mut before = rows_read(&ctl).await + rows_read(&peer).await;
    for command in [
        "show thing/42",
        "show 43",
        "list --aggregate thing/42",
        "list --aggregate 43",
        "replay --aggregate thing/42",
        "requeue --aggregate thing/43",
        "parked list --aggregate thing/42",
        "dead-letters list --aggregate 42",
        "timeouts list --aggregate thing/42",
    ] {
        ctl.json(&Vec::from_iter(command.split(' '))).await;
        let after = rows_read(&ctl).await + rows_read(&peer).await;
        let read = after - before;
        assert!(
            (1..i64::from(ROWS) / 4).contains(&read),
            "{command} has read {read} rows"
        );
        before = after;
    }
}

#[tokio::test]
async fn a_list_has_a_default_limit_and_says_when_there_is_more() {
    let (_outbox, ctl) = published_outbox(0).await;
    fill(&ctl, "thing", 51).await;
    for command in ["list", "parked list", "dead-letters list", "timeouts list"] {
        let list = Vec::from_iter(command.split(' '));
        let text = ctl.run(&list).await.out;
        assert!(text.contains("There are more"), "{command}: {text}");

        for (limit, rows) in [(&[][..], 50), (&["--limit", "51"], 51)] {
            let output = ctl.run(&[&list, limit, &["--json"]].concat()).await;
            assert_eq!(output.json().as_array().unwrap().len(), rows, "{command}");
            assert_eq!(output.err.contains("There are more"), rows < 51);
            assert_eq!(output.code, 0);
        }
    }
}

#[tokio::test]
async fn a_dry_run_counts_every_row_and_prints_the_first_hundred() {
    let (_outbox, ctl) = published_outbox(0).await;
    fill(&ctl, "thing", 102).await;
    for command in ["parked retry --all", "timeouts cancel --type Expired"] {
        let text = ctl.run(&Vec::from_iter(command.split(' '))).await.out;
        assert_contains(&text, &[" 102 ", "and 2 more"]);
    }
}
