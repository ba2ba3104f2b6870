//! Retries and discards of many events at once.

use serde_json::json;
use test_support::sql::query_value;
use test_support::things::run;
use test_support::{await_count, await_rows};

use crate::ui_support::{insert_dead_letters, insert_parked, ledger};

#[tokio::test]
async fn a_bulk_discard_is_one_action_whose_payloads_an_erasure_removes_one_by_one() {
    let (outbox, ctl) = ledger().await;
    insert_dead_letters(&outbox.db, 1, 3).await;
    let discard = ["dead-letters", "discard", "--error", "is down"];
    ctl.dry_run_then_apply(&discard).await;

    let [(_, command, count, has_ended, details)] = &ctl.actions().await[..] else {
        panic!("{:?}", ctl.actions().await);
    };
    assert_eq!(
        (&**command, *count, *has_ended),
        ("dead-letters discard", 3, true)
    );
    assert_eq!(details["request"]["error"], "is down");

    let kept = "SELECT aggregate_id FROM operator_actions, jsonb_populate_recordset(NULL::dead_letters, details -> 'events')
                WHERE convert_from(payload, 'UTF8') = '\"secret of ' || aggregate_id || '\"' ORDER BY 1";
    await_rows(&outbox.db, kept, &["0001", "0002", "0003"]).await;
    // The first is in the action's own row, and the second is in a part.
    for (key, left) in [("0001", &["0002", "0003"][..]), ("0002", &["0003"])] {
        let published = format!(
            "SELECT outbox_append('thing', '{key}', 1, 'OrderCreated', '{{}}');
             UPDATE outbox_deliveries SET published_at = now()"
        );
        run(&outbox.db, &published).await;
        let erased = ctl.json(&["erase", "thing", key, "--yes"]).await;
        assert_eq!(erased["result"]["operator_actions"], 1);
        await_rows(&outbox.db, kept, left).await;
    }
}

#[tokio::test]
async fn a_discard_within_one_aggregate_reads_a_constant_number_of_rows_for_each_event() {
    const EVENTS: u32 = 500;
    let (outbox, ctl) = ledger().await;
    insert_parked(&outbox.db, "0001", 2, EVENTS + 1).await;

    let discarded = ctl.json(&["parked", "discard", "--all", "--yes"]).await;
    assert_eq!(
        discarded["result"]["skipped"],
        json!([["thing/0001", 1, 1]])
    );
    let last = "SELECT last_sequence FROM inbox_sequences";
    await_count(&outbox.db, last, i64::from(EVENTS) + 1).await;
    let kept = "SELECT sum(jsonb_array_length(details -> 'events')) FROM operator_actions";
    await_count(&outbox.db, kept, EVENTS.into()).await;

    // The statistics arrive when the connections of outboxctl end.
    let deleted = "SELECT n_tup_del FROM pg_stat_user_tables WHERE relname = 'parked_events'";
    await_count(&outbox.db, deleted, EVENTS.into()).await;
    let read: i64 = query_value(&outbox.db, "SELECT (sum(idx_tup_read) + max(seq_tup_read))::bigint
         FROM pg_stat_user_indexes JOIN pg_stat_user_tables USING (relname) WHERE relname = 'parked_events'").await;
    assert!(read < 30 * i64::from(EVENTS), "{read}");
}

#[tokio::test]
async fn a_discard_stops_at_an_event_that_a_consumer_is_handling() {
    let (outbox, ctl) = ledger().await;
    insert_parked(&outbox.db, "0001", 1, 2).await;
    let claim = "UPDATE parked_events SET reason = 'retry', lease_id = gen_random_uuid(), next_attempt_at = now() + interval '1 hour'
                 WHERE aggregate_sequence = 1";
    run(&outbox.db, claim).await;
    // A retry must leave the lease alone.
    ctl.json(&["parked", "retry", "--all", "--yes"]).await;

    let discard = ["parked", "discard", "--all", "--json", "--yes"];
    for arguments in [&discard[..4], &discard] {
        let output = ctl.run(arguments).await;
        let result = &output.json()["result"];
        assert_eq!((output.code, &result["resolved"]), (1, &json!([])));
        let reason = |index: usize| result["refused"][index][1].to_string();
        assert!(reason(0).contains("handling the event"), "{result}");
        assert!(reason(1).contains("an earlier event"), "{result}");
    }

    let expire = "UPDATE parked_events SET next_attempt_at = now() WHERE lease_id IS NOT NULL";
    run(&outbox.db, expire).await;
    ctl.json(&["parked", "discard", "--all", "--yes"]).await;
    await_count(&outbox.db, "SELECT count(*) FROM parked_events", 0).await;
}

#[tokio::test]
async fn a_discard_prints_only_the_first_hundred_refusals() {
    let (outbox, ctl) = ledger().await;
    insert_parked(&outbox.db, "0001", 1, 151).await;
    let claim = "UPDATE parked_events SET reason = 'retry', lease_id = gen_random_uuid(), next_attempt_at = now() + interval '1 hour'
                 WHERE aggregate_sequence = 1";
    run(&outbox.db, claim).await;

    let output = ctl.run(&["parked", "discard", "--all"]).await;
    assert_eq!(output.code, 1);
    assert_eq!(output.out.matches(" in ledger: ").count(), 100);
    assert!(output.out.contains("and 51 more"), "{output:?}");
}

#[cfg(target_os = "linux")]
#[tokio::test]
#[ignore = "long drill"]
async fn a_dry_run_does_not_keep_the_payloads_in_memory() {
    use tokio::io::AsyncReadExt;

    let (outbox, ctl) = ledger().await;
    insert_dead_letters(&outbox.db, 1, 300).await;
    let enlarge = "UPDATE dead_letters SET payload = convert_to(repeat('1', 1000000), 'UTF8')";
    run(&outbox.db, enlarge).await;

    let mut command = ctl
        .command(&["dead-letters", "retry", "--all", "--json"])
        .await;
    let mut program = command
        .stdout(std::process::Stdio::piped())
        .spawn()
        .unwrap();
    // The output does not fit into the pipe, so the process waits with its work done.
    let mut output = program.stdout.take().unwrap();
    assert_eq!(output.read_u8().await.unwrap(), b'{');
    let status =
        std::fs::read_to_string(format!("/proc/{}/status", program.id().unwrap())).unwrap();
    let peak = status
        .lines()
        .find_map(|line| line.strip_prefix("VmHWM:")?.trim().strip_suffix(" kB"));
    let peak_mb = peak.unwrap().parse::<u64>().unwrap() / 1_000;
    assert!(peak_mb < 150, "{peak_mb} MB for 300 MB of payloads");
}

#[tokio::test]
async fn large_messages_pass_into_the_audit_log_one_by_one() {
    let (outbox, ctl) = ledger().await;
    insert_parked(&outbox.db, "0001", 1, 3).await;
    let enlarge =
        "UPDATE parked_events SET payload = convert_to(to_json(repeat('x', 600000))::text, 'UTF8')";
    run(&outbox.db, enlarge).await;

    ctl.json(&["parked", "discard", "--all", "--yes"]).await;
    let parts = "SELECT jsonb_array_length(details -> 'events') FROM operator_actions";
    await_rows(&outbox.db, parts, &["1", "1", "1"]).await;
}
